"""Krum and Multi-Krum (Blanchard, El Mhamdi, Guerraoui & Stainer 2017, NeurIPS, arXiv:1703.02757).

    s(p) = Σ_{q ∈ N(p)} ‖x_p − x_q‖²      N(p): the n − f − 2 vectors nearest to x_p, itself not counted
    krum         x = the x_p of smallest s(p)
    multi_krum   x = the mean of the m vectors of smallest s(p)

The vector with the nearest neighbors wins. An arbitrary one that lies far away has at most f − 1 others of its kind
near it, so its score must include distances to honest vectors. Ties go to the lower rank. Krum's result is one worker's
own vector, with one worker's noise; multi_krum reduces the noise by averaging. With m > n − f an arbitrary vector is
always among the chosen.

Tolerates f of n ≥ 2f + 3. Cost: n²/2 distances of whole vectors on every worker.
Payload per rank and step: (P−1) · n elements.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from manyhands._internal.registry import Reference
from manyhands.parallel.strategies.common.option_checks import check_integer_option
from manyhands.parallel.strategies.robust.aggregation import BoundedFaultAggregation


def compute_squared_distances(parts: Sequence[Tensor]) -> Tensor:
    """Compute the pairwise squared distances between n workers' vectors, as an ``(n, n)`` float64 CPU matrix with an
    infinite diagonal.

    It uses differences, not ‖x‖² + ‖y‖² − 2x·y, because that loses small distances to cancellation.
    """
    n = parts[0].shape[0]
    distances = torch.full((n, n), math.inf, dtype=torch.float64)
    for p in range(n):
        for q in range(p):
            distances[p, q] = distances[q, p] = sum(
                torch.linalg.vector_norm(rows[p] - rows[q], dtype=torch.float64).square().item() for rows in parts
            )
    return distances


def compute_scores(distances: Tensor, f: int) -> Tensor:
    """Compute the Krum score of each of n vectors from their squared distances; n ≥ f + 3."""
    neighbours = distances.shape[0] - f - 2
    return distances.sort(dim=1).values[:, :neighbours].sum(dim=1)


def select_best_ranks(parts: Sequence[Tensor], f: int, m: int) -> list[int]:
    """Return the indices of the ``m`` vectors with the lowest Krum scores, best first; the lower index wins ties."""
    ranks: list[int] = torch.argsort(compute_scores(compute_squared_distances(parts), f), stable=True)[:m].tolist()
    return ranks


@dataclass(frozen=True)
class Krum(BoundedFaultAggregation):
    """The vector that lies closest to its n − f − 2 nearest neighbors; tolerates f of at least 2f + 3 workers."""

    name: ClassVar[str] = "krum"
    paper: ClassVar[Reference] = Reference(
        "Blanchard, El Mhamdi, Guerraoui & Stainer",
        "Machine learning with adversaries: Byzantine tolerant gradient descent",
        2017,
        "NeurIPS, arXiv:1703.02757",
        survey="VI-A",
    )
    requirement: ClassVar[str] = "n ≥ 2f + 3"

    @property
    def min_vectors(self) -> int:
        """The minimum number of vectors that Krum needs to tolerate f faulty ones: 2f + 3, by the paper's theorem."""
        return 2 * self.f + 3

    def combine(self, parts: Sequence[Tensor]) -> list[Tensor]:
        (best,) = select_best_ranks(parts, self.f, 1)
        return [rows[best] for rows in parts]


@dataclass(frozen=True)
class MultiKrum(Krum):
    """The mean of the ``m`` vectors with the smallest Krum score (None: n − f); tolerates f of at least 2f + 3
    workers.
    """

    name: ClassVar[str] = "multi_krum"
    requirement: ClassVar[str] = "n ≥ 2f + 3 and n ≥ m + f"

    m: int | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.m is not None:
            check_integer_option("m", self.m, 1, "the vectors to average, or None for n − f")

    @property
    def min_vectors(self) -> int:
        """The minimum number of vectors: 2f + 3 to tolerate f faulty ones, and enough that the m averaged can be
        honest.
        """
        return max(super().min_vectors, (self.m or 0) + self.f)

    def combine(self, parts: Sequence[Tensor]) -> list[Tensor]:
        best = select_best_ranks(parts, self.f, self.m or parts[0].shape[0] - self.f)
        return [rows[best].mean(dim=0) for rows in parts]
