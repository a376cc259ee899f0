"""Coordinate-wise median (Yin, Chen, Ramchandran & Bartlett 2018, arXiv:1803.01498, definition 1).

    x[i] = median(x_1[i], …, x_n[i])      of an even number, the mean of the two in the middle

Each coordinate is decided separately, so the result need not be any worker's vector. It lies between the smallest and
the largest honest value as long as more than half of the vectors are honest.

Tolerates ⌊(n−1)/2⌋ of n arbitrary vectors; needs no f. Payload per rank and step: (P−1) · n elements.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from manyhands._internal.registry import Reference
from manyhands.parallel.strategies.robust.aggregation import Aggregation

#: The most vectors that are sorted this way. Its cost grows with n², that of a sort per coordinate with n·log n; at
#: this size it still wins, with 16 ms against 82 ms.
MAX_TRANSPOSITION_VECTORS = 64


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


# -- ordering ----------------------------------------------------------------------------------------------------------
# Sorts vectors coordinate by coordinate, for the rules that treat each coordinate separately.
#
# It uses odd-even transposition (Habermann 1972; Knuth, The Art of Computer Programming 3, 5.3.4): n rounds in which
# neighbors swap if they are in the wrong order. All coordinates do so at once, by one minimum and one maximum of whole
# vectors, which is fast for few vectors: for 5 vectors of 28,938 numbers (1 thread, torch 2.13) 0.08 ms against 1.24 ms
# for ``sort(dim=0)``; for 8 of a million, 18 ms against 111.


def sort_coordinates(rows: Tensor) -> list[Tensor]:
    """Sort ``rows`` (n, numel) coordinate by coordinate: the first vector has the smallest value of each, and so on."""
    if len(rows) > MAX_TRANSPOSITION_VECTORS:
        return list(rows.sort(dim=0).values)
    vectors = list(rows)
    for round_index in range(len(vectors)):
        for i in range(round_index % 2, len(vectors) - 1, 2):
            low, high = vectors[i], vectors[i + 1]
            vectors[i], vectors[i + 1] = torch.minimum(low, high), torch.maximum(low, high)
    return vectors
