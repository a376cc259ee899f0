"""Coordinate-wise trimmed mean (Yin, Chen, Ramchandran & Bartlett 2018, arXiv:1803.01498, definition 2).

    x[i] = mean of x_1[i], …, x_n[i] without the f largest and the f smallest      (the paper's β is f/n)

It averages n − 2f numbers where the median keeps one or two, so it wastes fewer of the workers' samples, but it needs
to know f. f = 0 is the mean of all, with equal weights.

Tolerates f of n ≥ 2f + 1. Payload per rank and step: (P−1) · n elements.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from manyhands._internal.registry import Reference
from manyhands.parallel.strategies.robust.aggregation import BoundedFaultAggregation
from manyhands.parallel.strategies.robust.median import Median, sort_coordinates


def trimmed_mean(rows: Tensor, f: int) -> Tensor:
    """Return the mean of each column of an ``(n, numel)`` matrix without its f largest and f smallest; n > 2f."""
    return torch.stack(sort_coordinates(rows)[f : len(rows) - f]).mean(dim=0)


@dataclass(frozen=True)
class TrimmedMean(BoundedFaultAggregation):
    """The mean of each coordinate without the f largest and f smallest; tolerates f of at least 2f + 1 workers."""

    name: ClassVar[str] = "trimmed_mean"
    paper: ClassVar[Reference] = Median.paper
    requirement: ClassVar[str] = "n ≥ 2f + 1"

    @property
    def min_vectors(self) -> int:
        """The minimum number of vectors: 2f + 1, so that one value is left after trimming f from each end."""
        return 2 * self.f + 1

    def combine(self, parts: Sequence[Tensor]) -> list[Tensor]:
        return [trimmed_mean(rows, self.f) for rows in parts]
