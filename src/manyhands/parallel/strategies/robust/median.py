"""Coordinate-wise median (Yin, Chen, Ramchandran & Bartlett 2018, arXiv:1803.01498, definition 1).

    x[i] = median(x_1[i], …, x_n[i])      of an even number, the mean of the two in the middle

Each coordinate is decided separately, so the result need not be any worker's vector. It lies between the smallest and
the largest honest value as long as more than half of the vectors are honest.

Tolerates ⌊(n−1)/2⌋ of n arbitrary vectors; needs no f. Payload per rank and step: (P−1) · n elements.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from manyhands._internal.registry import Reference
from manyhands.parallel.strategies.robust.aggregation import Aggregation
from manyhands.parallel.strategies.robust.ordering import sort_coordinates


def median(rows: Tensor) -> Tensor:
    """Return the median of each column of an ``(n, numel)`` matrix."""
    n, vectors = len(rows), sort_coordinates(rows)
    low, high = vectors[(n - 1) // 2], vectors[n // 2]
    return low if n % 2 else (low + high) / 2


@dataclass(frozen=True)
class Median(Aggregation):
    """The median of each coordinate; tolerates fewer than half of the workers."""

    name: ClassVar[str] = "median"
    paper: ClassVar[Reference] = Reference(
        "Yin, Chen, Ramchandran & Bartlett",
        "Byzantine-robust distributed learning: towards optimal statistical rates",
        2018,
        "ICML, arXiv:1803.01498",
        survey="VI-A",
    )

    def count_tolerated(self, vectors: int) -> int:
        """Return the largest number that is less than half of ``vectors``."""
        return max(0, vectors - 1) // 2

    def combine(self, parts: Sequence[Tensor]) -> list[Tensor]:
        return [median(rows) for rows in parts]
