"""Sparse vectors: finding the largest entries, index-value pairs as bytes, and the base class `Sparsifier`.

An entry is 4 bytes of index and 4 (or 8) of value; all indices come first, in ascending order.
"""

from __future__ import annotations

import math
from abc import abstractmethod
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from manyhands.communication.compression.common.bits import as_payload, split_into_chunks
from manyhands.communication.compression.common.layout import VectorLayout
from manyhands.communication.compression.common.one_shot import OneShot, SparseEntries, check_finite, check_length
from manyhands.communication.compression.common.state import CompressorState
from manyhands.errors import DamagedPayload

#: Indices have 31 bits.
MAX_NUMEL = 2**31 - 1
#: How many values are sampled to estimate the k-th largest.
SAMPLE_NUMEL = 16_384


class Sparsifier(OneShot):
    """Base class of compressors that send only selected entries of a gradient and treat the others as zero."""

    max_numel = MAX_NUMEL

    @abstractmethod
    def entries(self, payload: Tensor, state: CompressorState) -> SparseEntries | None:
        """Decode a payload into indices and values; only a subclass that overrides `add_` may return None."""

    def add_(self, out: Tensor, payload: Tensor, state: CompressorState, sign: int = 1) -> None:
        received = self.entries(payload, state)
        assert received is not None
        out.numpy()[received.indices] += received.values if sign > 0 else -received.values


def count_entries(ratio: float, numel: int) -> int:
    """Return the number of entries in the fraction ``ratio`` of ``numel`` values; at least one."""
    return min(numel, max(1, math.ceil(ratio * numel))) if numel else 0


def check_ratio(ratio: object, name: str = "ratio") -> None:
    """Raise ValueError unless ``ratio`` is a number above 0 and at most 1."""
    if isinstance(ratio, bool) or not isinstance(ratio, int | float) or not 0 < ratio <= 1:
        raise ValueError(f"{name}={ratio!r}: the share of the values to send must be above 0 and at most 1")


def find_above_threshold(x: NDArray[Any], threshold: float) -> NDArray[np.int64]:
    """Return the positions where |x| ≥ threshold, ascending."""
    positions = []
    parts = split_into_chunks(x.size)
    flags = np.empty((2, parts[0].stop if parts else 0), bool)
    for part in parts:
        above, below = flags[:, : part.stop - part.start]
        np.greater_equal(x[part], threshold, out=above)
        np.less_equal(x[part], -threshold, out=below)
        indices = np.flatnonzero(np.logical_or(above, below, out=above))
        indices += part.start
        positions.append(indices)
    return np.concatenate(positions) if positions else np.zeros(0, np.int64)


def find_top_k(x: NDArray[Any], k: int) -> NDArray[np.int64]:
    """Return the positions of the k largest |x|, ascending.

    A sample gives a lower bound for the k-th largest, and only values above the bound are sorted. If too few are, all
    values are sorted, so the result is always exact.
    """
    n = x.size
    if k >= n:
        return np.arange(n)
    candidates = None
    if n > 2 * SAMPLE_NUMEL and 8 * k < n:
        sample = np.abs(x[:: n // SAMPLE_NUMEL])
        expected = k * sample.size / n
        rank = min(sample.size, math.ceil(expected + 4 * math.sqrt(expected) + 4))  # four standard deviations
        bound = np.partition(sample, sample.size - rank)[sample.size - rank]
        if bound > 0:
            candidates = find_above_threshold(x, bound)
    if candidates is None or candidates.size < k:
        candidates = np.arange(n)
    magnitudes = np.abs(x[candidates])
    chosen = np.argpartition(magnitudes, magnitudes.size - k)[magnitudes.size - k :]
    return np.sort(candidates[chosen])


def pack(indices: NDArray[np.int64], values: NDArray[Any]) -> Tensor:
    """Encode indices and values as a payload."""
    return as_payload(indices.astype(np.int32), values)


def unpack(payload: Tensor, layout: VectorLayout, name: str) -> SparseEntries:
    """Decode a payload made by `pack` into indices and values; raise `DamagedPayload` if either is invalid."""
    coded = payload.numpy()
    k = coded.size // (4 + layout.itemsize)
    check_length(coded, k * (4 + layout.itemsize), name)
    indices = coded[: 4 * k].view(np.int32)
    check_indices(indices, layout.numel, name)
    values = coded[4 * k :].view(layout.scalar)
    check_finite(values, name)
    return SparseEntries(indices, values)


def check_indices(indices: NDArray[Any], numel: int, name: str) -> None:
    """Raise `DamagedPayload` for indices that are outside the vector or not ascending."""
    if not indices.size:
        return
    if indices[0] < 0 or indices[-1] >= numel or not bool((indices[1:] > indices[:-1]).all()):
        raise DamagedPayload(f"{name}: the payload's indices must ascend and lie between 0 and {numel - 1}")
