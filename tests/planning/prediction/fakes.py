"""Fake engines, for tests of the choice between engines."""

from typing import Any, ClassVar

from torch import nn

from manyhands.engine.engine import Engine, Program


class Alike(Engine):
    """An engine that runs the model eagerly under another name."""

    name: ClassVar[str] = "alike"

    def find_obstacle(self, model: nn.Module, loss: Any, inputs: Any = None) -> str:
        """Accept every model that has layers."""
        return "" if list(model.children()) else "it has no layers."

    def start(self, model: nn.Module, loss: Any) -> Program:
        """Return the model itself."""
        return Program(model)


class Refusing(Alike):
    """An engine that rejects every model."""

    def find_obstacle(self, model: nn.Module, loss: Any, inputs: Any = None) -> str:
        """Reject the model."""
        return "it computes nothing."


class Calling(Alike):
    """An engine that calls the model to check whether it is supported."""

    def find_obstacle(self, model: nn.Module, loss: Any, inputs: Any = None) -> str:
        """Call the model, then accept it."""
        model(inputs)
        return ""
