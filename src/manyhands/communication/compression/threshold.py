"""Chooses a threshold from the values themselves, for schemes that send ±τ wherever |x| ≥ τ.

    gain(τ) = ‖x‖² − ‖x − C(x)‖² = Σ (2 |x_i| τ − τ²)      over all i with |x_i| ≥ τ

The τ with the largest gain leaves the least error. It scales with x, so it needs no unit. It is chosen among four
values per power of two, for which one histogram gives exact counts and sums.

`compute_density` lowers the fraction of values sent as the run gets longer. The residual then stays small beside all
that has been learned so far, in a short run as in a long one.
"""

from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from manyhands._internal.number_checks import is_positive
from manyhands.communication.compression.common.state import VectorLayout
from manyhands.errors import DamagedPayload

#: The bytes of a threshold at the head of a payload.
HEADER_B = 8
#: Bits of the mantissa that distinguish candidate thresholds.
MANTISSA_BITS = 2
#: The density begins at `MAX_DENSITY`, and falls as `DENSITY_DECAY_SCALE` / step. Both are fitted to five small tasks
#: of the tests.
MAX_DENSITY = 1 / 8
DENSITY_DECAY_SCALE = 8


def compute_density(step: int, least: float) -> float:
    """Return the fraction of gradient values to send at a training step; it decays from `MAX_DENSITY` to ``least``."""
    return max(least, min(MAX_DENSITY, DENSITY_DECAY_SCALE / (step + 1)))


def choose_threshold(x: NDArray[Any], share: float = 1.0) -> float:
    """Choose the threshold that minimizes the compression error while sending at most the fraction ``share`` of the
    values; return 0 if all values are zero.

    More values reach it only if they are all nearly equal to the largest. Values that are not finite do not count, so
    that a run which diverges ends at its next loss, and not at a payload that seems damaged.

    >>> choose_threshold(np.array([4.0, -4.0, 0.1, 0.1])), choose_threshold(np.array([4.0, -3.0, 3.0, 3.0]), share=0.25)
    (4.0, 4.0)
    """
    magnitudes = np.abs(x)
    whole = np.dtype(f"i{x.itemsize}")
    shift = np.finfo(x.dtype).nmant - MANTISSA_BITS
    bins = magnitudes.view(whole) >> shift  # the bits of positive floats ascend as their values do
    counts = np.bincount(bins)
    sums = np.bincount(bins, magnitudes)
    infinite_bin = np.array(np.inf, x.dtype).view(whole) >> shift  # those of NaN follow it
    used = np.flatnonzero(counts[1:infinite_bin])[::-1] + 1
    if not used.size:
        return 0.0
    candidates = (used.astype(whole) << shift).view(x.dtype).astype(np.float64)
    sent, unit = np.cumsum(counts[used]), candidates[0]  # in that unit no square overflows
    gains = candidates / unit * (2 * np.cumsum(sums[used] / unit) - sent * (candidates / unit))
    allowed = max(int(np.searchsorted(sent, share * x.size, side="right")), 1)
    return float(candidates[np.argmax(gains[:allowed])])


def read_threshold(payload: Tensor, layout: VectorLayout, name: str) -> float:
    """Read the threshold, or its negative, from a payload's header."""
    if payload.numel() < HEADER_B:
        raise DamagedPayload(f"{name}: the payload has {payload.numel()} bytes; the threshold alone needs {HEADER_B}")
    head = float(payload.numpy()[:HEADER_B].view(np.float64)[0])
    if not is_positive(abs(head)) or abs(head) > float(np.finfo(layout.scalar).max):
        raise DamagedPayload(f"{name}: the payload has a threshold of {abs(head)}; it must be finite and above 0")
    return head
