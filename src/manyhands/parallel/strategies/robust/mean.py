"""The arithmetic mean: exact and cheapest, but any single worker can spoil it.

    x = (1/n) Σ_p x_p

One arbitrary vector of n can move the result anywhere: the breakdown point is 0. It is the baseline for the other
rules. For the mean `synchronous` does not gather rows, but reduces, and weights workers by their samples.

Tolerates no arbitrary vector. Traffic where vectors are gathered: (P−1) · n elements; reduced: 2(P−1)/P · n.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from manyhands._internal.registry import Reference
from manyhands.parallel.strategies.robust.aggregation import Aggregation
from manyhands.parallel.strategies.robust.krum import Krum


@dataclass(frozen=True)
class Mean(Aggregation):
    """The arithmetic mean; tolerates no arbitrary vector."""

    name: ClassVar[str] = "mean"
    paper: ClassVar[Reference] = Krum.paper  # Lemma 1: linear rules tolerate none

    def count_tolerated(self, vectors: int) -> int:
        """Return 0: the mean tolerates no arbitrary vector."""
        return 0

    def combine(self, parts: Sequence[Tensor]) -> list[Tensor]:
        return [rows.mean(dim=0) for rows in parts]
