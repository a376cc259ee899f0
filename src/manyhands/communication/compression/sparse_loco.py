"""SparseLoCo's compressor: the largest values of each block in 2 bits, with an error that fades (Sarfi et al. 2025).

    e ← β e + x;   C(e)_i = sign(e_i) · level(|e_i|)  if |e_i| is among the k largest of its block, else 0;
    e ← e − C(e)                                      β = ``decay``, k = ⌈``ratio`` · the block's length⌉

It is meant for the changes of parameters under `diloco`, where e takes the place of the outer momentum:
``diloco(lr=1.0, momentum=0.0, compress='sparse_loco')``. The defaults are those of the authors' largest run.

A block is ``block`` consecutive values of one tensor; the authors take tiles of 64 × 64 from matrices. Each block has
two levels, the mean magnitudes of its chosen values below and above their common mean; the authors have four bin means
for each tensor. As in the paper, the payloads are averaged over all workers; the authors' code divides each value by
the number of workers that sent one there.

Payload: for each entry 2 bits and at most 2 + log₂(n/k) bits of position (Elias-Fano), and two numbers for each block.
With the defaults that is 11 bits for one value in 64, a 186th of float32.
Guarantee: a contraction, ‖x − C(x)‖² ≤ (1 − 1/block) ‖x‖². With ``decay=1``, sent values and residual add up to the
vectors.

A. Sarfi, B. Thérien, J. Lidin & E. Belilovsky (2025), Communication efficient LLM pre-training with SparseLoCo,
arXiv:2508.15706.
"""

from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from manyhands._internal.number_checks import is_int_at_least, is_positive
from manyhands.communication.communicator import Communicator
from manyhands.communication.compression.common import bits
from manyhands.communication.compression.common.one_shot import SparseEntries
from manyhands.communication.compression.common.sparse_entries import (
    Sparsifier,
    check_indices,
    check_ratio,
    count_entries,
)
from manyhands.communication.compression.common.state import CompressorState, VectorLayout
from manyhands.communication.compression.compressor import Paper


class BlockRun(NamedTuple):
    """Consecutive blocks of equal length, from each of which ``k`` entries are sent."""

    start: int
    blocks: int
    length: int
    k: int


def quantize_magnitudes(magnitudes: NDArray[Any], counts: bits.Integers) -> tuple[NDArray[Any], NDArray[Any]]:
    """Return whether each magnitude is above the mean of its block, and for each block the means of those that are not
    and those that are. ``counts`` has the blocks' lengths, which are positive.
    """
    wide = magnitudes.astype(np.float64)
    starts = np.cumsum(counts) - counts
    is_high = wide > np.repeat(np.add.reduceat(wide, starts) / counts, counts)
    slots = np.repeat(np.arange(0, 2 * counts.size, 2), counts) + is_high
    sums, members = (np.bincount(slots, weights, 2 * counts.size) for weights in (wide, None))
    return is_high, (sums / np.maximum(members, 1)).astype(magnitudes.dtype)


@dataclass(frozen=True)
class SparseLoCo(Sparsifier):
    """The largest ``ratio`` of every ``block`` values, each as a sign and one of two magnitudes; what is left unsent is
    multiplied by ``decay``.
    """

    name = "sparse_loco"
    paper = Paper("Sarfi et al.", "Communication efficient LLM pre-training with SparseLoCo", 2025, "arXiv:2508.15706")

    ratio: float = 1 / 64
    block: int = 4096
    decay: float = 0.95

    def __post_init__(self) -> None:
        super().__post_init__()
        check_ratio(self.ratio)
        self._require("block", is_int_at_least(self.block, 1), "an integer from 1")
        self._require("decay", is_positive(self.decay) and self.decay <= 1, "above 0 and at most 1")

    def contraction(self, numel: int) -> float:
        """Return the contraction factor: the levels keep at least 1/k of the chosen values' squared norm."""
        return 1 / min(self.block, numel)

    def _list_runs(self, layout: VectorLayout) -> list[BlockRun]:
        """List the whole blocks of each tensor, and then its shorter last block."""
        runs = []
        for start, numel in zip(layout.tensors.tolist(), layout.lengths(layout.tensors).tolist(), strict=True):
            whole, rest = divmod(numel, self.block)
            if whole:
                runs.append(BlockRun(start, whole, self.block, count_entries(self.ratio, self.block)))
            if rest:
                runs.append(BlockRun(start + numel - rest, 1, rest, count_entries(self.ratio, rest)))
        return runs

    def _count_block_entries(self, layout: VectorLayout) -> bits.Integers:
        runs = self._list_runs(layout)
        return np.repeat(np.array([run.k for run in runs], np.int64), [run.blocks for run in runs])

    def payload_B(self, layout: VectorLayout) -> int:
        """Return the payload size in bytes: two levels for each block, then 2 bits and a position for each entry."""
        runs = self._list_runs(layout)
        entries = sum(run.blocks * run.k for run in runs)
        levels_B = 2 * sum(run.blocks for run in runs) * layout.itemsize
        return levels_B + bits.planes_B(entries, 2) + bits.elias_fano_B(entries, layout.numel)

    def encode(self, x: Tensor, state: CompressorState) -> Tensor:
        values = x.numpy()
        magnitudes = np.abs(values)
        is_chosen = np.zeros(values.size, bool)
        for start, blocks, length, k in self._list_runs(state.layout):
            rows = magnitudes[start : start + blocks * length].reshape(blocks, length)
            largest = np.argpartition(rows, length - k)[:, length - k :]
            is_chosen[largest + np.arange(start, start + rows.size, length)[:, None]] = True
        indices = np.flatnonzero(is_chosen)
        is_high, levels = quantize_magnitudes(magnitudes[indices], self._count_block_entries(state.layout))
        signs = np.packbits(values[indices] < 0)
        return bits.as_payload(levels, np.packbits(is_high), signs, bits.to_elias_fano(indices, values.size))

    def entries(self, payload: Tensor, state: CompressorState) -> SparseEntries:
        layout = state.layout
        counts = self._count_block_entries(layout)
        entries = int(counts.sum())
        levels, coded = self._scales_and_codes(payload, layout, 2 * counts.size)
        codes_B = bits.planes_B(entries, 2)
        indices = bits.from_elias_fano(coded[codes_B:], entries, layout.numel)
        check_indices(indices, layout.numel, self.name)
        by_code = np.hstack([levels.reshape(-1, 2), -levels.reshape(-1, 2)]).ravel()
        codes = bits.from_planes(coded[:codes_B], entries, 2)
        return SparseEntries(indices, by_code[np.repeat(np.arange(0, by_code.size, 4), counts) + codes])

    def aggregate(self, gradient: Tensor, comm: Communicator, state: CompressorState) -> Tensor:
        """Average the compressed vectors, and let the residual decay."""
        result = super().aggregate(gradient, comm, state)
        self.trim(state)
        return result

    def trim(self, state: CompressorState) -> None:
        """Multiply the error-feedback residual, if there is one, by ``decay``."""
        if "residual" in state.tensors:
            state.tensors["residual"].mul_(self.decay)
