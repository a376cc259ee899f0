"""What an algorithm of convolution has to provide."""

from __future__ import annotations

import functools
from abc import ABC, abstractmethod
from typing import ClassVar, NamedTuple

from torch import Tensor

from manyhands._internal.registry import Reference
from manyhands.operators.convolution import algorithms
from manyhands.operators.convolution.problem import Pass, Problem


class Tensors(NamedTuple):
    """The operands of a pass, dense in the layouts that the problem names.

    The pass overwrites one of the first three: the outputs, or the gradient that stands in place of the inputs or of
    the weights. In backward, ``output`` is the gradient of the outputs.
    """

    input: Tensor
    weight: Tensor
    output: Tensor
    bias: Tensor | None = None


class Algorithm(ABC):
    """One way to compute the three passes. It has no state."""

    name: ClassVar[str]
    paper: ClassVar[Reference]

    def takes(self, problem: Problem) -> bool:
        """Whether it can compute this problem."""
        return True

    @abstractmethod
    def compute_(self, problem: Problem, which: Pass, tensors: Tensors) -> None:
        """Write the result of one pass."""

    @abstractmethod
    def workspace_B(self, problem: Problem, which: Pass) -> int:
        """The most memory that `compute_` holds at once."""

    @abstractmethod
    def traffic(self, problem: Problem, cache: int) -> float:
        """How many numbers miss a cache of ``cache`` numbers in forward, on one thread; see `traffic`."""


@functools.cache
def named(name: str) -> Algorithm:
    """The algorithm that the catalogue lists under this name."""
    algorithm: Algorithm = algorithms.load(name)()
    return algorithm
