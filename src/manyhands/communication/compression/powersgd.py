"""PowerSGD: every gradient matrix is approximated by one of low rank (Vogels, Karimireddy & Jaggi 2019).

All workers compute it together, with one step of power iteration:

    P ← M̄ Q;   P̂ ← orthogonalized P;   Q ← M̄ᵀ P̂;   ḡ = P̂ Qᵀ

M̄ is the mean of the workers' gradients (including what they have not sent yet), one matrix per layer. A weight with
several dims has the first as rows and the others together as columns. P and Q are linear in M, so the two products are
averaged by all-reduces and M̄ is never computed. Q is kept for the next step (*warm start*), so the iteration converges
over steps. Tensors that a matrix of ``rank`` would not make smaller (biases, narrow layers) are averaged unchanged,
along with the Ps.

Payload: r (rows + columns) values per matrix, and the unchanged tensors, in two all-reduces.
Guarantee: an approximation. With feedback each worker keeps M − P̂Qᵀ, so the sent gradient and the mean of the
residuals add up to the mean of the gradients. The rank is at most min(rows, columns), where the result is exact.

T. Vogels, S. P. Karimireddy & M. Jaggi (2019), PowerSGD: practical low-rank gradient compression for distributed
optimization, arXiv:1905.13727, algorithms 1 and 2.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from manyhands._internal.number_checks import is_int_at_least
from manyhands.communication.communicator import Communicator
from manyhands.communication.compression.common.state import CompressorState, VectorLayout
from manyhands.communication.compression.compressor import CollectiveCall, Compressor, Paper, SubtractSent


class LowRankMatrix(NamedTuple):
    """The offset in the flat gradient, the shape and the approximation rank of a matrix that PowerSGD factorizes."""

    at: int
    rows: int
    columns: int
    rank: int


def orthogonalize(p: Tensor) -> Tensor:
    """Return orthonormal columns that span those of ``p`` (and more, if these are linearly dependent)."""
    q: Tensor = torch.linalg.qr(p)[0]
    return q


@dataclass(frozen=True)
class PowerSGD(Compressor):
    """Every matrix as the product of two narrow ones with ``rank`` columns; other tensors are sent unchanged."""

    name = "powersgd"
    paper = Paper(
        "Vogels, Karimireddy & Jaggi",
        "PowerSGD: practical low-rank gradient compression for distributed optimization",
        2019,
        "NeurIPS, arXiv:1905.13727",
    )
    summable = True
    is_separable = True

    rank: int = 4
    seed: int = 0

    def __post_init__(self) -> None:
        super().__post_init__()
        self._require("rank", is_int_at_least(self.rank, 1), "an integer from 1")
        self._require("seed", is_int_at_least(self.seed, 0), "an integer from 0")

    def matrices(self, layout: VectorLayout) -> tuple[list[LowRankMatrix], list[tuple[int, int]]]:
        """Return the gradient matrices to factorize, and the flat index ranges of the tensors to send uncompressed."""
        low_rank = list[LowRankMatrix]()
        dense = list[tuple[int, int]]()
        at = 0
        for shape in layout.shapes:
            numel = math.prod(shape)
            rows = shape[0] if len(shape) > 1 and numel else 1
            columns = numel // rows
            rank = min(self.rank, rows, columns)
            if rank * (rows + columns) < numel:
                low_rank.append(LowRankMatrix(at, rows, columns, rank))
            elif dense and dense[-1][1] == at:
                dense[-1] = dense[-1][0], at + numel
            else:
                dense.append((at, at + numel))
            at += numel
        return low_rank, dense

    def _lengths(self, layout: VectorLayout) -> tuple[int, int, int]:
        """Count the elements of all left factors P, of the uncompressed tensors, and of all right factors Q."""
        low_rank, dense = self.matrices(layout)
        ps = sum(m.rows * m.rank for m in low_rank)
        qs = sum(m.columns * m.rank for m in low_rank)
        return ps, sum(hi - lo for lo, hi in dense), qs

    def payload_B(self, layout: VectorLayout) -> int:
        """Return the payload size in bytes: both low-rank factors of each matrix, plus the uncompressed tensors."""
        return sum(self._lengths(layout)) * layout.itemsize

    def rounds(self, layout: VectorLayout, size: int, payload_B: int) -> list[CollectiveCall]:
        """List the two all-reduces of a gradient exchange with their sizes; only one if no matrix is factorized."""
        if size == 1 or not layout.numel:
            return []
        ps, dense, qs = self._lengths(layout)
        first: CollectiveCall = "all_reduce", (ps + dense) * layout.itemsize
        return [first, ("all_reduce", qs * layout.itemsize)] if qs else [first]

    def prepare(self, state: CompressorState) -> None:
        """Add the error-feedback residual and the initial factors Q, identical on all workers, to a new state."""
        super().prepare(state)
        if state.size > 1:
            draw = state.random(self.seed, alike=True).standard_normal(self._lengths(state.layout)[2])
            state.tensors["q"] = torch.from_numpy(draw).to(state.layout.dtype)

    def exchange(self, x: Tensor, out: Tensor, comm: Communicator, state: CompressorState) -> SubtractSent:
        if not x.numel():
            return lambda _: None
        low_rank, dense = self.matrices(state.layout)
        matrices = [_view(x, matrix) for matrix in low_rank]
        qs = _split_matrices(state.tensors["q"], [(m.columns, m.rank) for m in low_rank])
        products = [(m @ q).view(-1) for m, q in zip(matrices, qs, strict=True)]
        first = torch.cat(products + [x[lo:hi] for lo, hi in dense])
        comm.all_reduce(first, weight=1.0).wait()
        ps = [orthogonalize(p) for p in _split_matrices(first, [(m.rows, m.rank) for m in low_rank])]
        if low_rank:
            for m, p, q in zip(matrices, ps, qs, strict=True):
                torch.mm(m.t(), p, out=q)
            comm.all_reduce(state.tensors["q"], weight=1.0).wait()
        at = sum(p.numel() for p in ps)
        for lo, hi in dense:
            out[lo:hi] = first[at : at + hi - lo]
            at += hi - lo
        for matrix, p, q in zip(low_rank, ps, qs, strict=True):
            torch.mm(p, q.t(), out=_view(out, matrix))

        def subtract(residual: Tensor) -> None:
            for matrix in low_rank:
                _view(residual, matrix).sub_(_view(out, matrix))
            for lo, hi in dense:
                residual[lo:hi].zero_()

        return subtract


def _view(vector: Tensor, matrix: LowRankMatrix) -> Tensor:
    """View the elements of ``vector`` that belong to ``matrix``."""
    at, rows, columns, _ = matrix
    return vector[at : at + rows * columns].view(rows, columns)


def _split_matrices(vector: Tensor, shapes: Sequence[tuple[int, int]]) -> list[Tensor]:
    """Split ``vector`` into consecutive views of these ``shapes``."""
    result = []
    at = 0
    for rows, columns in shapes:
        result.append(vector[at : at + rows * columns].view(rows, columns))
        at += rows * columns
    return result
