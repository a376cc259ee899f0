"""How vectors of several ranks are summed: always in rank order, whichever rank adds.

Transports that reduce by themselves (shared, threads, simulated) all use these functions, so their results are equal
bit for bit and do not change from run to run. Gloo, NCCL and MPI sum in an order of their own and agree only up to
rounding.
"""

import functools
import math
from collections.abc import Sequence

import torch
from torch import Tensor

from manyhands.errors import Vetoed

#: Slice bounds are multiples of this many elements: two AVX-512 registers of bfloat16. So an elementwise kernel treats
#: every element the same way (vector body or scalar tail) whichever slice it is in, and no two ranks' slices share
#: a cache line.
SLICE_QUANTUM = 64


@functools.lru_cache(maxsize=1024)
def compute_slice_bounds(numel: int, size: int) -> tuple[tuple[int, int], ...]:
    """Split ``numel`` elements into ``size`` contiguous slices ``[lo, hi)``; the last ones may be shorter or empty."""
    chunk = -(-numel // (size * SLICE_QUANTUM)) * SLICE_QUANTUM
    return tuple((min(r * chunk, numel), min((r + 1) * chunk, numel)) for r in range(size))


def check_veto(weights: Sequence[float | None]) -> None:
    """Raise `Vetoed` for the first rank whose averaging weight is not finite, by which a rank cancels a reduction."""
    for rank, weight in enumerate(weights):
        if weight is not None and not math.isfinite(weight):
            raise Vetoed(rank)


def normalize_weights(weights: Sequence[float | None]) -> list[float] | None:
    """Scale the ranks' averaging weights to add up to 1; return None if no rank has a weight, and zeros if all are 0.

    Raises `Vetoed` as `check_veto` does.
    """
    first = weights[0]
    are_equal = weights.count(first) == len(weights)
    if first is None and are_equal:
        return None
    if first and math.isfinite(first) and are_equal:
        return [1.0 / len(weights)] * len(weights)  # the usual case, and exact
    total = float(sum(w or 0.0 for w in weights))
    if not math.isfinite(total):
        check_veto(weights)
    return [(w or 0.0) / total if total else 0.0 for w in weights]


def reduce_into(out: Tensor, parts: Sequence[Tensor], factors: Sequence[float] | None = None) -> None:
    """Sum the tensors in rank order, each scaled by its factor if given, into ``out``, which may be one of them.

    Half precision is accumulated in float32 and rounded once. A part with factor 0 is not read: a rank without samples
    may hold anything. A single part with factor 1 stays the same bit for bit.
    """
    if factors is None:
        _add_into(out, parts)
    elif _are_equal_powers_of_two(factors) and out.dtype not in _HALF:
        # Scaling by a power of two commutes with rounding (except at the ends of the exponent range), so scale only the
        # sum.
        _add_into(out, parts)
        if factors[0] != 1.0:
            out.mul_(_get_scalar_tensor(factors[0], out.dtype, out.device))
    else:
        _add_scaled_into(out, [(p, f) for p, f in zip(parts, factors, strict=True) if f != 0.0])


_HALF = (torch.float16, torch.bfloat16)


@functools.lru_cache(maxsize=256)
def _get_scalar_tensor(value: float, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return a cached 0-dim tensor: making one from a number takes torch 1 µs, longer than scaling a short slice."""
    return torch.tensor(value, dtype=dtype, device=device)


def _are_equal_powers_of_two(factors: Sequence[float]) -> bool:
    first = factors[0]
    return math.frexp(first)[0] == 0.5 and factors.count(first) == len(factors)


def _add_into(out: Tensor, parts: Sequence[Tensor]) -> None:
    if len(parts) == 2 and out.dtype not in _HALF:
        torch.add(parts[0], parts[1], out=out)
    else:
        _add_scaled_into(out, [(p, 1.0) for p in parts])


def _add_scaled_into(out: Tensor, chosen: list[tuple[Tensor, float]]) -> None:
    if not chosen:
        out.zero_()
        return
    if out.dtype in _HALF and len(chosen) > 1:
        wide = chosen[0][0].to(torch.float32, copy=True).mul_(chosen[0][1])
        for part, factor in chosen[1:]:
            wide.add_(part.to(torch.float32), alpha=factor)
        out.copy_(wide)
        return
    aliased = next((i for i, (p, _) in enumerate(chosen) if p.data_ptr() == out.data_ptr()), 0)
    if aliased > 1:
        # ``out`` is a later summand: keep a copy until it is added.
        chosen[aliased] = (chosen[aliased][0].clone(), chosen[aliased][1])
    (first, f0), rest = chosen[0], chosen[1:]
    if not rest:
        if f0 != 1.0:
            torch.mul(first, f0, out=out)
        elif first.data_ptr() != out.data_ptr():
            out.copy_(first)
        return
    (second, f1), rest = rest[0], rest[1:]
    if f0 == 1.0:
        torch.add(first, second, alpha=_cast_factor(f1, out), out=out)
    else:
        # f0·first must be rounded before the addition in every case, so that the result does not depend on which
        # summand ``out`` happens to be.
        scaled = torch.mul(first, f0) if second.data_ptr() == out.data_ptr() else torch.mul(first, f0, out=out)
        torch.add(scaled, second, alpha=_cast_factor(f1, out), out=out)
    for part, factor in rest:
        out.add_(part, alpha=_cast_factor(factor, out))


def _cast_factor(factor: float, like: Tensor) -> float | int:
    return factor if like.dtype.is_floating_point else int(factor)
