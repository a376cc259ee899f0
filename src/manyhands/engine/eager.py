"""Plain torch: forward records a graph, backward walks it. Works for every model."""

from typing import Any, ClassVar

from torch import nn

from manyhands.engine.engine import Engine, Program


class EagerEngine(Engine):
    """Works for every model; the other engines are checked against it."""

    name: ClassVar[str] = "eager"

    def find_obstacle(self, model: nn.Module, loss: Any, inputs: Any = None) -> str:
        return ""

    def start(self, model: nn.Module, loss: Any) -> Program:
        return Program(model)
