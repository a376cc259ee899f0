"""Engines that stand in for others where only the choice between them is tested."""

from typing import Any, ClassVar

from torch import nn

from manyhands.engines.engine import Engine, Program


class Alike(Engine):
    """Torch as it is, by another name."""

    name: ClassVar[str] = "alike"

    def refusal(self, model: nn.Module, loss: Any, inputs: Any = None) -> str:
        """Nothing, but for a model without layers."""
        return "" if list(model.children()) else "it has no layers."

    def start(self, model: nn.Module, loss: Any) -> Program:
        """The model itself."""
        return Program(model)


class Refusing(Alike):
    """Computes nothing."""

    def refusal(self, model: nn.Module, loss: Any, inputs: Any = None) -> str:
        """Always."""
        return "it computes nothing."


class Calling(Alike):
    """Calls the model to know."""

    def refusal(self, model: nn.Module, loss: Any, inputs: Any = None) -> str:
        """Nothing."""
        model(inputs)
        return ""
