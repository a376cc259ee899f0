"""The interface of a convolution algorithm."""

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
    """A stateless way to compute the forward pass, the input gradient and the weight gradient."""

    name: ClassVar[str]
    paper: ClassVar[Reference]

    def takes(self, problem: Problem) -> bool:
        """Return whether this algorithm can compute ``problem``."""
        return True

    @abstractmethod
    def compute_(self, problem: Problem, which: Pass, tensors: Tensors) -> None:
        """Write the result of one pass."""

    @abstractmethod
    def workspace_B(self, problem: Problem, which: Pass) -> int:
        """Return the peak temporary memory of `compute_`."""

    @abstractmethod
    def traffic(self, problem: Problem, cache: int) -> float:
        """Estimate the floats that miss a cache of ``cache`` floats in the forward pass, on one thread."""


@functools.cache
def named(name: str) -> Algorithm:
    """Return the algorithm registered under ``name``."""
    algorithm: Algorithm = algorithms.load(name)()
    return algorithm
