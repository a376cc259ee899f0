"""What all operators share: each is one of torch's modules with a choice of algorithms.

An operator is a subclass of the module that it replaces, with the same parameters and ``state_dict``. All that it adds
has a default in the class, so a module becomes an operator when its ``__class__`` is set, and keeps its hooks and its
place in an optimizer. Torch computes every call that no algorithm takes: other devices and dtypes, autocast, tracing.
"""

from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping
from typing import Any, ClassVar

import torch
from torch import Tensor, nn

from manyhands._internal.registry import Reference
from manyhands._internal.torch_compat.contexts import saved_tensors_hooks
from manyhands.engine.kernels.bindings.kernels import can_compute
from manyhands.errors import BadInput, UnknownName

#: Algorithms of every operator: torch's own, and the one that `Operator.suggest_algorithm` names.
TORCH, AUTO = "torch", "auto"


def can_replace_torch(*tensors: Tensor | None) -> bool:
    """Return whether an algorithm that saves other tensors than torch may compute a call on ``tensors``.

    Not under a checkpoint's hooks: a mode that watches only the forward pass would leave just that one to torch.
    """
    return can_compute(*tensors) and not (torch.is_grad_enabled() and saved_tensors_hooks())


class Operator(nn.Module, ABC):
    """Base of the drop-in modules, e.g. ``class Conv2d(Operator, nn.Conv2d)``.

    The methods that take ``*inputs`` get the arguments of ``forward``, by position.
    """

    paper: ClassVar[Reference]
    #: The module of torch's that it stands for.
    replaces: ClassVar[type[nn.Module]]
    #: The names of its own algorithms.
    algorithms: ClassVar[Collection[str]]
    #: Those among them that differ from torch by more than rounding. They are for inference, and only if asked for.
    approximate: ClassVar[Collection[str]] = ()

    algorithm: str = AUTO

    def __init__(self, *args: Any, algorithm: str = AUTO, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.set_algorithm(algorithm)

    @abstractmethod
    def supports(self, algorithm: str, *inputs: Any) -> bool:
        """Return whether ``algorithm`` can compute the layer on ``inputs``. False for invalid inputs: torch reports
        them.
        """

    @abstractmethod
    def workspace_B(self, algorithm: str, *inputs: Any) -> int:
        """Return an algorithm's peak temporary memory for supported inputs, excluding operands, results and gradients.

        It includes backward if gradients are enabled.
        """

    @abstractmethod
    def suggest_algorithm(self, *inputs: Any) -> str:
        """Return the exact algorithm that is likely to be fastest, by sizes alone; `TORCH` unless the gain is clear."""

    def traffic_B(self, algorithm: str, cache_B: int, *inputs: Any) -> tuple[float, float | None] | None:
        """Return the bytes moved between cache and memory in forward, as (lower bound, this algorithm); None if
        unknown.
        """
        return None

    @classmethod
    def check_name(cls, algorithm: str) -> None:
        """Raise `UnknownName` unless ``algorithm`` names an algorithm of this operator."""
        if algorithm not in (names := (AUTO, TORCH, *cls.algorithms)):
            raise UnknownName(f"algorithm of {cls.__name__}", str(algorithm), names)

    def set_algorithm(self, algorithm: str) -> None:
        """Select the algorithm for all later calls of this layer."""
        self.check_name(algorithm)
        self.algorithm = algorithm

    def choose_algorithm(self, *inputs: Any) -> str:
        """Return the algorithm to run on ``inputs``: the selected or suggested one if it supports them, else
        torch's.
        """
        algorithm = self.suggest_algorithm(*inputs) if self.algorithm == AUTO else self.algorithm
        return algorithm if algorithm == TORCH or self.supports(algorithm, *inputs) else TORCH

    def get_workspaces(self, *inputs: Any) -> Mapping[str, int]:
        """Return the temporary memory in bytes of each algorithm, other than torch's, that supports ``inputs``."""
        return {name: self.workspace_B(name, *inputs) for name in self.algorithms if self.supports(name, *inputs)}

    def __prepare_scriptable__(self) -> None:
        raise BadInput(
            f"TorchScript cannot compile {self}, which is not torch's. Call mh.operators.restore(model) first."
        )

    def extra_repr(self) -> str:
        return f"{super().extra_repr()}, algorithm={self.algorithm}"
