"""Measure how often sparse samples share coordinates (Niu, Recht, Ré & Wright 2011, HOGWILD!, section 3).

E are the samples and V the coordinates. Sample e uses those in its support S(e), here a row of ``indices`` ``(samples,
width)``. Rows with smaller support are padded by repeating an index, which then counts once.

    Ω = max_e |S(e)|                                   coordinates that one sample uses
    Δ = max_v |{e : v ∈ S(e)}| / |E|                   fraction of samples that use one coordinate
    ρ = max_e |{e' : S(e') ∩ S(e) ≠ ∅}| / |E|          fraction of samples that conflict with one, itself included

If Ω, Δ and ρ are small, updates without locks rarely conflict. Always Δ ≤ ρ ≤ Ω·Δ.
"""

from __future__ import annotations

import torch
from torch import Tensor


def compute_omega(indices: Tensor) -> int:
    """Compute HOGWILD!'s Ω: the largest number of distinct coordinates that any one sparse sample uses."""
    return int(_mask_first_occurrences(indices.sort(dim=1).values).sum(dim=1).max())


def compute_delta(indices: Tensor) -> float:
    """Compute HOGWILD!'s Δ: the largest fraction of the sparse samples that use the same coordinate."""
    return int(_find_distinct_pairs(indices)[1].bincount().max()) / len(indices)


def compute_rho(indices: Tensor) -> float:
    """Compute HOGWILD!'s ρ: the largest fraction of samples that share a coordinate with any one sample. This takes
    about 20 µs per sample, and more on denser data.
    """
    samples, coordinates = _find_distinct_pairs(indices)
    samples_by_coordinate = samples[coordinates.argsort(stable=True)].tensor_split(
        coordinates.bincount().cumsum(0)[:-1].cpu()
    )
    conflicts = (torch.unique(torch.cat([samples_by_coordinate[v] for v in row])).numel() for row in indices.tolist())
    return float(max(conflicts)) / len(indices)


def _find_distinct_pairs(indices: Tensor) -> tuple[Tensor, Tensor]:
    """Return each (sample, coordinate) pair once, as two vectors."""
    ordered = indices.sort(dim=1).values
    firsts = _mask_first_occurrences(ordered)
    return firsts.nonzero()[:, 0], ordered[firsts]


def _mask_first_occurrences(ordered: Tensor) -> Tensor:
    """Return a mask of the first occurrence of each number in sorted rows."""
    firsts = torch.ones_like(ordered, dtype=torch.bool)
    firsts[:, 1:] = ordered[:, 1:] != ordered[:, :-1]
    return firsts
