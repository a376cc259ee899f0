"""Sparse vectors: finding the largest entries, index-value pairs as bytes, and the base class `Sparsifier`.

An entry is 4 bytes of index and 4 (or 8) of value; all indices come first, in ascending order.
"""

import math
from abc import abstractmethod
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from manyhands.communication.communicator import Communicator
from manyhands.communication.compression.common.bits import as_payload, split_into_chunks
from manyhands.communication.compression.common.one_shot import (
    OneShot,
    SparseEntries,
    check_finite,
    check_length,
    gather_payloads,
)
from manyhands.communication.compression.common.state import CompressorState, VectorLayout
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
    return np.asarray(np.sort(candidates[chosen]))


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


# -- table rows --------------------------------------------------------------------------------------------------------
# Sparse-row gradients: only those rows of a table (an embedding) are sent that a batch has looked up.
#
#     ḡ[r] = (1/P) Σ_p g_p[r]   for every row r that some worker has looked up; all others have no gradient
#
# Payload: 4 + w · itemsize bytes per row of w values, gathered: (P−1)/P of all workers' rows. The workers first gather
# their numbers of rows, 8 bytes per worker. So the cost of a step depends on the batch and not on the table.
# Guarantee: exact; every worker ends with the same bits.
#
# S. Kim, G.-I. Yu, H. Park, S. Cho, E. Jeong, H. Ha, S. Lee, J. S. Jeong & B.-G. Chun (2019), Parallax: sparsity-aware
# data parallel training of deep neural networks, EuroSys, arXiv:1808.02621 (all-gather of sparse gradients).


def average_sparse_rows(
    rows: Tensor, values: Tensor, width: int, comm: Communicator, counts: Sequence[int]
) -> tuple[Tensor, Tensor]:
    """Average a row-sparse gradient over all ranks; return the sorted row indices and flat mean values. Collective.

    ``rows`` are this rank's row numbers, ``values`` their values, and ``counts`` is the number of rows of each rank.
    """
    row_B = 4 + width * values.element_size()
    payload = torch.cat([rows.to(torch.int32).view(torch.uint8), values.contiguous().view(torch.uint8)])
    gathered = gather_payloads(payload, [row_B * count for count in counts], comm)
    numbers = list[Tensor]()
    parts = list[Tensor]()
    for part, count in zip(gathered, counts, strict=True):
        # Copies, because a part may begin at an address that is not aligned for its dtype.
        numbers.append(part[: 4 * count].clone().view(torch.int32).long())
        parts.append(part[4 * count :].clone().view(values.dtype).view(count, width))
    all_numbers = torch.cat(numbers)
    if len(all_numbers) and int(all_numbers.min()) < 0:
        raise DamagedPayload(f"a payload has the row number {int(all_numbers.min())}; they start at 0")
    distinct, place = torch.unique(all_numbers, return_inverse=True)
    mean = values.new_zeros(len(distinct), width).index_add_(0, place, torch.cat(parts))
    return distinct, mean.mul_(1 / comm.size).view(-1)
