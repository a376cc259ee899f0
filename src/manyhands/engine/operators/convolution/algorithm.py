"""The interface of a convolution algorithm."""

import functools
from abc import ABC, abstractmethod
from typing import ClassVar, NamedTuple

from torch import Tensor

from manyhands._internal.registry import Reference
from manyhands.engine.operators.convolution import algorithms
from manyhands.engine.operators.convolution.problem import ConvPass, ConvProblem


class ConvOperands(NamedTuple):
    """The tensors of a forward or backward convolution, contiguous in the memory formats of its `ConvProblem`.

    The pass overwrites one of the first three: the outputs, or the gradient that stands in place of the inputs or of
    the weights. In backward, ``output`` is the gradient of the outputs.
    """

    input: Tensor
    weight: Tensor
    output: Tensor
    bias: Tensor | None = None


class ConvAlgorithm(ABC):
    """A stateless way to compute the forward pass, the input gradient and the weight gradient."""

    name: ClassVar[str]
    paper: ClassVar[Reference]

    def supports(self, problem: ConvProblem) -> bool:
        """Return whether this algorithm can compute ``problem``."""
        return True

    @abstractmethod
    def compute_(self, problem: ConvProblem, which: ConvPass, tensors: ConvOperands) -> None:
        """Compute the output, the input gradient or the weight gradient, overwriting that tensor in ``tensors``."""

    @abstractmethod
    def workspace_B(self, problem: ConvProblem, which: ConvPass) -> int:
        """Return the peak temporary memory of `compute_`."""

    @abstractmethod
    def estimate_traffic(self, problem: ConvProblem, cache: int) -> float:
        """Estimate the floats moved to and from memory in a single-threaded forward pass; ``cache`` is in floats."""


@functools.cache
def get_conv_algorithm(name: str) -> ConvAlgorithm:
    """Return the algorithm registered under ``name``."""
    algorithm: ConvAlgorithm = algorithms.load(name)()
    return algorithm
