"""Compressed communication: averaging over all workers, and payloads for one server or neighbor.

    a mean     x̄ = (1/P) Σ_p C(s_p x_p + e_p),   s_p = P n_p / Σ n        `CompressedMean`
    a payload  C(x_p + e_p), sent to a server or a neighbor              `PayloadCodec`

x_p is what worker p contributes: a gradient under `synchronous` and on servers; the change of its parameters since
the last synchronization under `local`, `diloco` and `ssp` (Basu, Data, Karakus & Diggavi 2019, Qsparse-local-SGD,
arXiv:1906.02367); the pull of its spring under `elastic`. C is a compressor with residuals e_p
(`communication.compression`). A worker's share s_p is 1 if all have the same weight, so thresholds are in units of a
worker's own vector, however many workers there are.

`CompressedWorker` is synchronous SGD with compressed gradients: θ ← u(θ, x̄). Workers first exchange their shares, 8
bytes each. At this point a loss or gradient that is not finite stops all of them, before it can enter a residual.
Clipping and the L2 term come after the mean.

Guarantee: all workers get the same bits of a mean. A resume is exact, because the state contains the residuals and all
other state of the compressor. Meta tensors, which have no values, go through the same operations, see `payload`.

On gloo, a compressor that `is_separable` gets each bucket during the backward pass. The others begin when that is over,
since thresholds and top-k have to see the whole gradient.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, cast

import torch
from torch import Tensor

from manyhands.communication import get_transport
from manyhands.communication.background import BackgroundRunner
from manyhands.communication.communicator import Communicator
from manyhands.communication.compression.common import payload as parcel
from manyhands.communication.compression.common.one_shot import OneShot
from manyhands.communication.compression.common.payload import count_codec_passes, dry_run_exchange
from manyhands.communication.compression.common.sparse_entries import average_sparse_rows
from manyhands.communication.compression.common.state import CompressorState, Shape, VectorLayout
from manyhands.communication.compression.compressor import Compressor, parse_compressor
from manyhands.communication.counting import compute_reference_bytes
from manyhands.communication.gradients.compressed import CompressedBuckets
from manyhands.errors import NonFiniteLoss, Problem, Vetoed
from manyhands.parallel.interfaces import Batch, Piece, PlanContext, Replica, Strategy, Traffic, Worker, is_finite
from manyhands.parallel.strategies.common.buckets import BucketedReplica, average_buckets, can_overlap
from manyhands.parallel.strategies.common.clipping import clip_and_update
from manyhands.parallel.strategies.common.step_sync import (
    all_gather_weights,
    compute_gradients_in_lockstep,
    gather_weights,
    get_group_ranks,
)


class CompressibleStrategy(Strategy):
    """A strategy whose option ``compress`` selects a compressor for the vectors that its workers send."""

    compress: str

    @property
    def compressor(self) -> Compressor:
        """The compressor object, parsed from the option ``compress``."""
        return parse_compressor(self.compress)

    @property
    def compresses(self) -> bool:
        """Whether compression is enabled, that is, the option ``compress`` is not ``none``."""
        return self.compress != "none"

    @property
    def traffic_is_upper_bound(self) -> bool:
        """Whether the declared traffic is an upper bound, as it is if a payload's length depends on the values."""
        return self.compressor.variable or super().traffic_is_upper_bound

    def traffic(self, numel: int, size: int, itemsize: int = 4) -> Traffic:
        """Return one rank's traffic for a flat buffer that is treated as a single 1-dim tensor."""
        return self.traffic_for_shapes(((numel,),), size, itemsize)

    def problems(self, setting: PlanContext) -> list[Problem]:
        """Return the reasons why the strategy or its compressor cannot work in this setting."""
        return [*super().problems(setting), *self.find_compressor_problems(setting)]

    def find_compressor_problems(self, setting: PlanContext) -> list[Problem]:
        """Return why the compressor cannot work with this strategy or in this setting."""
        if not self.compresses:
            return []
        asked = f"compress={self.compress} with {self.name}"
        return list(
            check_compressor(self.compressor, asked, setting, recipient=self.recipient, moves=self.payload_description)
        )

    def _normalize_compress(self) -> None:
        """Normalize the option ``compress``, so that equal compressors have equal text."""
        if self.compresses:
            object.__setattr__(self, "compress", str(self.compressor))

    def compute_mean_traffic(self, shapes: Sequence[Shape], size: int, itemsize: int) -> tuple[int, int]:
        """Return the bytes and messages that one rank sends to average tensors of these shapes over ``size`` ranks."""
        if not self.compresses:
            n_B = sum(map(math.prod, shapes)) * itemsize
            return compute_reference_bytes("all_reduce", n_B, size), 2 * (size - 1)
        cost = self.compressor.cost(make_layout(shapes, itemsize), size)
        return cost.sent_B, cost.messages


def get_compressor(strategy: Strategy) -> Compressor | None:
    """Return the compressor of any strategy; None if it sends dense vectors."""
    return None if strategy.compressor_spec == "none" else parse_compressor(strategy.compressor_spec)


def make_layout(shapes: Sequence[Shape], itemsize: int) -> VectorLayout:
    """Return the layout of tensors whose elements have ``itemsize`` bytes."""
    return VectorLayout(shapes, torch.float64 if itemsize == 8 else torch.float32)


def get_buffer_layout(piece: Piece) -> VectorLayout:
    """Return the layout of the tensors in a flat buffer."""
    return VectorLayout(piece.shapes or ((piece.flat.numel(),),), piece.flat.dtype)


def check_compressor(
    compressor: Compressor, asked: str, setting: PlanContext, *, recipient: str = "", moves: str = ""
) -> Iterator[Problem]:
    """Return why this compressor cannot work in a setting; ``asked`` is what the user asked for.

    ``recipient`` and ``moves``: see `interfaces.Strategy`.
    """
    if recipient and not parcel.supports_point_to_point(compressor):
        why = (
            "is the joint momentum of all workers"
            if compressor.replaces_optimizer
            else "can be decoded only together with that of all others"
        )
        yield Problem(
            asked,
            f"{recipient} receives one worker's payload at a time, and what {compressor.name} sends {why}.",
            "Use one whose payloads can be decoded alone: top_k, strom, int8, qsgd, one_bit, bfloat16, …",
        )
    elif moves and compressor.replaces_optimizer:
        yield Problem(
            asked,
            f"it applies momentum to gradients, but here {moves} sent, to which the optimizer has already "
            "applied its own.",
            "Use top_k(ratio=…) and the optimizer's own momentum, or strategy=synchronous.",
        )
    if moves and compressor.is_sign_vote:
        yield Problem(
            asked,
            f"{moves} sent, and a vote keeps only their signs: parameters would move by ±1.",
            "Use sign_sgd(feedback=True), whose signs have a scale, or one_bit.",
        )
    if "cpu" not in get_transport(setting.transport).devices:
        yield Problem(
            f"{asked} on transport={setting.transport}",
            "payloads are packed in the host's memory.",
            "Leave compress out; between the GPUs of one machine it seldom saves time.",
        )


class CompressorStates:
    """A base class that saves and restores a compressor's state, such as residuals, for each of several vectors."""

    _states: list[CompressorState]

    def state_dict(self) -> list[dict[str, Any]]:
        """Return the compressor's state for each vector."""
        return [state.state_dict() for state in self._states]

    def load_state_dict(self, state: Sequence[Mapping[str, Any]]) -> None:
        """Restore the `state_dict` of the same rank."""
        for own, saved in zip(self._states, state, strict=True):
            own.load_state_dict(saved)


class CompressedMean(CompressorStates):
    """Averages one vector per flat buffer across workers with compression, and keeps the error-feedback residuals.

    ``pieces`` replaces the replica's flat buffers, such as by parts of them; their random streams are numbered from
    ``first_stream``.
    """

    def __init__(
        self,
        replica: Replica,
        comm: Communicator,
        compressor: Compressor,
        axes: Sequence[frozenset[str]],
        *,
        pieces: Sequence[Piece] | None = None,
        first_stream: int = 0,
    ) -> None:
        self._replica, self._all, self._compressor = replica, comm, compressor
        self._pieces = replica.pieces if pieces is None else pieces
        self._axes, self._first_stream = axes, first_stream
        comm.run_on_survivors(self._start)

    def _start(self, comm: Communicator) -> None:
        self._comm = comm
        self._groups = [comm.get_axis_group(along) for along in self._axes]
        self._members = [get_group_ranks(comm, along) for along in self._axes]
        self._make_states([(group.rank, group.size) for group in self._groups])

    def _make_states(self, places: Sequence[tuple[int, int]]) -> None:
        """Make the compressor's states, each of which is laid out for a rank and a number of workers."""
        self._states = []
        for i, (piece, (rank, size)) in enumerate(zip(self._pieces, places, strict=True), self._first_stream):
            layout, keeps = get_buffer_layout(piece), not (piece.flat.is_meta or piece.width)
            self._states.append(self._compressor.start(layout, rank, size, i) if keeps else CompressorState(layout))

    def state_dict(self) -> list[dict[str, Any]]:
        """Return the states; new ones if workers were lost since the last exchange."""
        left = [rank for rank in range(self._all.size) if rank not in self._all.lost_ranks]
        if len(left) < self._comm.size:
            self._make_states([(left.index(self._all.rank), len(left))] * len(self._pieces))
        return super().state_dict()

    def average_(self, vectors: Sequence[Tensor], weights: Sequence[float]) -> list[Tensor | None]:
        """Replace each vector by its mean over the workers, weighted by ``weights`` (one per rank). Collective.

        Vectors and weights must be finite. The gradient of a sparse flat buffer becomes that of all rows that some
        worker has. Returns for each mean the indices of its nonzero elements if these are few, else None.
        """
        if not self._all.outlasts_losses:
            return self._average_(vectors, weights)

        def average_copies(survivors: Communicator) -> tuple[list[Tensor], list[Tensor | None]]:
            if survivors is not self._comm:
                self._start(survivors)
            copies = [x.clone() for x in vectors]
            return copies, self._average_(copies, [x for p, x in enumerate(weights) if p not in self._all.lost_ranks])

        means, touched = self._all.run_on_survivors(average_copies)
        for x, mean in zip(vectors, means, strict=True):
            x.copy_(mean)
        return touched

    def _average_(self, vectors: Sequence[Tensor], weights: Sequence[float]) -> list[Tensor | None]:
        compressor, pieces = self._compressor, self._pieces
        for x, piece, group, members, state in zip(
            vectors, pieces, self._groups, self._members, self._states, strict=True
        ):
            total = sum(weights[rank] for rank in members)
            share = group.size * weights[self._comm.rank] / total if total else 0.0
            if share != 1.0 and group.size > 1:
                x.mul_(share)
            if piece.width:
                _average_rows(piece, group)
                continue
            self._replica.coded(compressor, state.layout, *count_codec_passes(compressor, state.layout, group.size))
            if x.is_meta:
                dry_run_exchange(x, compressor, group, state.layout)
            else:
                compressor.aggregate(x, group, state)
        return [state.touched for state in self._states]


class PayloadCodec(CompressorStates):
    """Compresses a worker's vectors into payloads for a server or neighbor, and keeps the residuals."""

    def __init__(
        self,
        replica: Replica,
        comm: Communicator,
        compressor: Compressor,
        layouts: Sequence[VectorLayout],
        *,
        feedback: bool = True,
    ) -> None:
        assert isinstance(compressor, OneShot), "the plan has been checked"
        self._replica, self._comm, self._compressor = replica, comm, compressor
        feedback = feedback and compressor.feedback
        sizes_only = any(piece.flat.is_meta for piece in replica.pieces)
        self._states = [
            CompressorState(layout)
            if sizes_only
            else parcel.create_sender_state(compressor, layout, comm.rank, i, feedback=feedback)
            for i, layout in enumerate(layouts)
        ]

    def pack_(self, i: int, x: Tensor, *, copies: int = 1) -> Tensor:
        """Compress ``x`` with the ``i``-th compressor state and return the payload, which goes to ``copies`` receivers.
        ``x`` is overwritten with the decompressed payload.
        """
        self._replica.coded(self._compressor, self._states[i].layout, 1.0, 1.0)
        return parcel.pack_(x, self._compressor, self._comm, self._states[i], copies=copies)

    def read(self, i: int, payload: Tensor) -> Tensor:
        """Decompress another worker's payload into a dense vector with the ``i``-th layout."""
        layout = self._states[i].layout
        self._replica.coded(self._compressor, layout, 0.0, 1.0)
        if payload.is_meta:
            return payload.new_empty(layout.numel, dtype=layout.dtype)
        return parcel.unpack_payload(payload, self._compressor, layout)


def _average_rows(piece: Piece, group: Communicator) -> None:
    assert piece.rows is not None
    if group.size == 1:
        return
    counted, purpose = group.counters.compression, group.context.purpose
    before_B = group.counters.sent_B(purpose)
    counts = [int(count) for count in all_gather_weights(group, float(len(piece.rows)))]
    piece.rows, piece.grad = average_sparse_rows(piece.rows, piece.grad, piece.width, group, counts)
    counted.dense_B += compute_reference_bytes("all_reduce", piece.flat.nbytes, group.size)
    counted.sent_B += group.counters.sent_B(purpose) - before_B


class CompressedWorker(Worker):
    """Averages compressed gradients of all workers, and updates all parameters."""

    def __init__(self, replica: Replica, comm: Communicator, compressor: Compressor) -> None:
        super().__init__(replica, comm)
        self._compressor, self._bucketed = compressor, cast(BucketedReplica, replica)
        is_plain = comm.mesh["data"] == comm.size and not any(piece.width for piece in replica.pieces)
        is_early = compressor.is_separable and is_plain and isinstance(comm, BackgroundRunner)
        self._start(has_buckets=is_early and can_overlap(replica, comm))

    def _start(self, *, has_buckets: bool) -> None:
        replica, comm, compressor = self.replica, self.comm, self._compressor
        axes = [piece.replicated_over for piece in replica.pieces]
        self._mean = (
            CompressedBuckets(comm, compressor) if has_buckets else CompressedMean(replica, comm, compressor, axes)
        )

    def step(self, batch: Batch) -> Tensor:
        replica, comm = self.replica, self.comm
        if isinstance(self._mean, CompressedBuckets):
            loss = self._average_buckets(batch, self._mean)
        else:
            loss, count = compute_gradients_in_lockstep(replica, comm, batch)
            gradients = [piece.grad for piece in replica.pieces]
            finite = all(map(is_finite, gradients))
            weights = gather_weights(comm, loss, count if finite else math.inf, what="loss or the gradient")
            for piece, touched in zip(replica.pieces, self._mean.average_(gradients, weights), strict=True):
                piece.entries = touched
        clip_and_update(replica, comm)
        return loss

    def _average_buckets(self, batch: Batch, buckets: CompressedBuckets) -> Tensor:
        try:
            return average_buckets(self._bucketed, self.comm, batch, [buckets] * len(self.replica.pieces))
        except Vetoed:
            raise NonFiniteLoss(self.comm.step, what="loss or the gradient") from None

    def _list_bucket_states(self, buckets: CompressedBuckets) -> list[CompressorState]:
        return [buckets.prepare(*pair) for pair in enumerate(self._bucketed.buckets.values())]

    def state_dict(self) -> dict[str, Any]:
        """Return the compressor's state for each flat buffer or bucket."""
        if isinstance(self._mean, CompressedBuckets):
            return {"buckets": [state.state_dict() for state in self._list_bucket_states(self._mean)]}
        return {"compression": self._mean.state_dict()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Go on with the vectors of the checkpoint, which another transport may have written. Collective."""
        if ("buckets" in state) != isinstance(self._mean, CompressedBuckets):
            self._start(has_buckets="buckets" in state)
        if isinstance(self._mean, CompressedBuckets):
            for own, saved in zip(self._list_bucket_states(self._mean), state["buckets"], strict=True):
                own.load_state_dict(saved)
        else:
            self._mean.load_state_dict(state["compression"])
