"""Computes the duration of an operation from the timestamps of all ranks, counted from the arrival of the last rank.

    t = median over ranks of (leaving − last arrival)

A rank's own time in a collective would include waiting for its peers, which is not a cost of the operation. Stamps are
``time.perf_counter``, which on Linux is one clock for all processes of a host.
"""

import math

import numpy as np
from numpy.typing import NDArray

Timestamps = NDArray[np.float64]


def time_since_last_arrival(arrived: Timestamps, left: Timestamps) -> Timestamps:
    """Compute each benchmark round's duration from the last rank's arrival, given timestamps of shape (ranks, rounds).

    It is 0 for a rank that needs no other and leaves before the last arrival.
    """
    times_s: Timestamps = np.median(np.maximum(left - arrived.max(axis=0), 0.0), axis=0)
    return times_s


def time_pairwise_messages(arrived: Timestamps, left: Timestamps) -> Timestamps:
    """Compute the duration of messages from rank 2k to 2k + 1, from when both have arrived until the receiver is done.

    It is the median over the pairs.
    """
    both_arrived = np.maximum(arrived[0::2], arrived[1::2])
    times_s: Timestamps = np.median(np.maximum(left[1::2] - both_arrived, 0.0), axis=0)
    return times_s


def time_local_operation(arrived: Timestamps, left: Timestamps) -> Timestamps:
    """Compute the duration of an operation that a rank performs alone; ranks with NaN timestamps did not take part."""
    times_s: Timestamps = np.nanmedian(left - arrived, axis=0)
    return times_s


def time_lock_handover(left: Timestamps, got: Timestamps) -> Timestamps:
    """Compute the time from a lock's release until a waiting rank holds it; ``got`` is NaN for ranks that did not wait.

    It is the median over the waiting ranks of a round, and nan if there are none.
    """
    since = np.where(left[:, None] <= got[None], got[None] - left[:, None], np.inf).min(axis=0)
    since[~np.isfinite(since)] = np.nan
    times_s = np.full(left.shape[1], np.nan)
    has_waiting = np.isfinite(since).any(axis=0)
    times_s[has_waiting] = np.nanmedian(since[:, has_waiting], axis=0)
    return times_s


def compute_median_and_spread(seconds: Timestamps) -> tuple[float, float]:
    """Return the median and its relative standard error, estimated from the quartiles to be robust to outliers.

    The median of n normal values varies by 1.25 σ / √n, and their quartiles are 1.35 σ apart. Values that are nan are
    ignored.
    """
    seconds = seconds[np.isfinite(seconds)]
    if not len(seconds):
        return 0.0, 0.0
    low, median_s, high = np.quantile(seconds, (0.25, 0.5, 0.75))
    if not median_s:
        return 0.0, 0.0
    return float(median_s), float((high - low) / 1.35 * 1.25 / math.sqrt(len(seconds)) / median_s)
