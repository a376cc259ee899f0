"""The data movement of each collective, for ranks whose tensors all live in one process.

These pure functions take the ranks' tensors, in rank order, and fill them. Nothing here waits or knows about ranks: in
`in_process`, the last rank to arrive calls one of these functions for all. Sums use `reduction`, so they are bit-equal
with every other transport that reduces by itself. Tensors on the meta device have no values and stay unchanged.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence

import torch
from torch import Tensor

from manyhands.communication.reduction import compute_slice_bounds, normalize_weights, reduce_into

#: From this many ranks on, the whole vector is reduced or gathered once and then copied: P calls instead of P².
MIN_RANKS_FOR_SINGLE_PASS = 4


def all_reduce(parts: Sequence[Tensor], weights: Sequence[float | None]) -> None:
    """Set every rank's tensor to the sum (or weighted mean) of all, computed in the first tensor and then copied."""
    factors = normalize_weights(weights)
    if parts[0].is_meta:
        return
    _reduce(parts[0], parts, factors)
    for part in parts[1:]:
        _copy(part, parts[0])


def reduce_scatter(parts: Sequence[Tensor], weights: Sequence[float | None]) -> None:
    """Set slice p of rank p's tensor to that slice's sum (or weighted mean) over all ranks; keep the rest as it is."""
    factors = normalize_weights(weights)
    if parts[0].is_meta:
        return
    bounds = compute_slice_bounds(parts[0].numel(), len(parts))
    if len(parts) < MIN_RANKS_FOR_SINGLE_PASS:
        for part, (lo, hi) in zip(parts, bounds, strict=True):
            _reduce(part[lo:hi], [p[lo:hi] for p in parts], factors)
        return
    total = torch.empty_like(parts[0])
    reduce_into(total, parts, factors)
    for part, (lo, hi) in zip(parts, bounds, strict=True):
        part[lo:hi] = total[lo:hi]


def all_gather(parts: Sequence[Tensor], bounds: Sequence[tuple[int, int]]) -> None:
    """Copy the slice ``bounds[p]`` of each rank p's tensor into all ranks' tensors; leave other elements unchanged."""
    if parts[0].is_meta or all(_is_same_memory(part, parts[0]) for part in parts):
        return
    if len(parts) >= MIN_RANKS_FOR_SINGLE_PASS and all(a[1] == b[0] for a, b in itertools.pairwise(bounds)):
        first, last = bounds[0][0], bounds[-1][1]
        whole = torch.cat([part[lo:hi] for part, (lo, hi) in zip(parts, bounds, strict=True)])
        for part in parts:
            part[first:last] = whole
        return
    for source, (lo, hi) in zip(parts, bounds, strict=True):
        for part in parts:
            _copy(part[lo:hi], source[lo:hi])


def all_to_all(parts: Sequence[Tensor]) -> list[Tensor]:
    """Return each rank's all-to-all result: chunk p of rank q's result is chunk q of rank p's input tensor."""
    if parts[0].is_meta:
        return list(parts)
    shape = len(parts), parts[0].numel() // len(parts)
    results = [torch.empty_like(part) for part in parts]
    for q, result in enumerate(results):
        for chunk, part in zip(result.view(shape), parts, strict=True):
            chunk.copy_(part.view(shape)[q])
    return results


def broadcast(parts: Sequence[Tensor], root: int) -> None:
    """Copy the root rank's tensor into every rank's tensor."""
    if parts[0].is_meta:
        return
    for part in parts:
        _copy(part, parts[root])


def _reduce(out: Tensor, parts: Sequence[Tensor], factors: Sequence[float] | None) -> None:
    # Several ranks may pass the same common memory; a running sum would then read itself.
    if sum(_is_same_memory(out, part) for part in parts) > 1:
        scratch = torch.empty_like(out)
        reduce_into(scratch, parts, factors)
        out.copy_(scratch)
    else:
        reduce_into(out, parts, factors)


def _copy(to: Tensor, frm: Tensor) -> None:
    if not _is_same_memory(to, frm):
        to.copy_(frm)


def _is_same_memory(a: Tensor, b: Tensor) -> bool:
    return a.data_ptr() == b.data_ptr()
