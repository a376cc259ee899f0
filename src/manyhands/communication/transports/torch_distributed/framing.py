"""Compute a weighted mean with one all-reduce, on backends that can only sum, by appending the weight to the tensor.

    frame_p = (w_p·x_p, w_p, n_p, n_p·p)    n_p = 1 if w_p ≠ 0 else 0
    Σ_p frame_p = (Σ w·x, Σ w, n, …)        mean = Σ w·x / Σ w

If only one rank has weight (a last batch smaller than the number of workers), its x is the mean, bit for bit, while
(7·x)/7 need not equal x. In that case n = 1, Σ n_p·p is that rank, and its x must be broadcast.
"""

from __future__ import annotations

import math

import torch
from torch import Tensor

from manyhands.errors import Vetoed

_TAIL = 3


def frame(x: Tensor, weight: float, rank: int) -> Tensor:
    """Build this rank's all-reduce input for a weighted mean: ``weight * x``, followed by the weight and two values
    that identify contributing ranks. ``x`` is float32 or wider, and is ignored if the weight is 0.
    """
    framed = torch.empty(x.numel() + _TAIL, dtype=x.dtype, device=x.device)
    if weight:
        torch.mul(x, weight, out=framed[:-_TAIL])
    else:
        framed[:-_TAIL].zero_()
    framed[-_TAIL:] = torch.tensor([weight, bool(weight), rank * bool(weight)], dtype=x.dtype)
    return framed


def unframe(framed: Tensor, x: Tensor) -> int | None:
    """Write the weighted mean from an all-reduced `frame` buffer into ``x``. If only one rank had a non-zero weight,
    return that rank instead and leave ``x`` unchanged.
    """
    total, count, only = framed[-_TAIL:].tolist()
    if not math.isfinite(total):
        raise Vetoed
    if count == 1:
        return int(only)
    if total:
        torch.div(framed[:-_TAIL], total, out=x)
    else:
        x.zero_()
    return None
