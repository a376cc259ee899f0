"""The strategy of the 2018 course project: scatter the data, all-gather every worker's vector, average locally (Ma
2018, family member U1).

    gradients    v_p = g_p;             ḡ = Σ n_p v_p / Σ n_p,  then θ ← u(θ, ḡ) on every worker
    parameters   v_p = u(θ, g_p);       θ ← Σ n_p v_p / Σ n_p

The course project used MPI's Scatter and Allgather only, so every worker receives all P vectors and does all the
averaging itself: (P−1)·n elements per rank and step against 2(P−1)/P·n for `synchronous`. It is kept as the baseline
that the project measured; use ``--batch-per-worker`` for weak scaling, ``--batch-size`` for strong scaling.

Guarantee: replicas are bit-identical. Averaging gradients equals one worker on the combined batch up to summation
order, as does averaging parameters after one step of plain SGD. Averaging parameters is an approximation with momentum
or Adam, since each worker's state follows its own gradients, and with clipping, since each worker clips by its own
norm.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Literal

from torch import Tensor

from manyhands.communication.communicator import Communicator
from manyhands.communication.counting import compute_reference_bytes
from manyhands.communication.reduction import normalize_weights, reduce_into
from manyhands.parallel.interfaces import Batch, PlanContext, Reference, Replica, StateSlice, Strategy, Traffic, Worker
from manyhands.parallel.strategies.common.clipping import clip_and_update, clip_local_, update_all
from manyhands.parallel.strategies.common.option_checks import check_choice
from manyhands.parallel.strategies.common.sliced_update import SlicedUpdateStrategy
from manyhands.parallel.strategies.common.step_sync import (
    compute_gradients_in_lockstep,
    gather_rows_,
    gather_weights,
    get_group_ranks,
)


@dataclass(frozen=True)
class ReplicaAverage(Strategy):
    """Every worker gathers the whole vectors of all others and averages them; ``what`` is gradients or parameters."""

    name: ClassVar[str] = "replica_average"
    supports_uneven_shares: ClassVar[bool] = True
    paper: ClassVar[Reference] = SlicedUpdateStrategy.paper
    supports_model_parallel: ClassVar[bool] = True
    identical: ClassVar[bool] = True
    no_compression_reason: ClassVar[str] = (
        "it is the baseline in which every worker receives the whole vectors of all others."
    )

    what: Literal["gradients", "parameters"] = "gradients"

    def __post_init__(self) -> None:
        check_choice("what", self.what, ("gradients", "parameters"))

    @property
    def aggregates_gradients(self) -> bool:
        return self.what == "gradients"

    def traffic(self, numel: int, size: int, itemsize: int = 4) -> Traffic:
        """Return the traffic of all-gathering every worker's whole vector: (P−1) · n elements for P workers."""
        return Traffic(compute_reference_bytes("all_gather", size * numel * itemsize, size), size - 1)

    def exact(self, setting: PlanContext) -> bool:
        """Return whether training equals one worker on the combined batch: always if gradients are averaged; if
        parameters are, only with a stateless optimizer and no clipping.
        """
        return self.what == "gradients" or (setting.stateless and not setting.clip) or setting.workers == 1

    def start(self, replica: Replica, comm: Communicator) -> Worker:
        return ReplicaAverageWorker(replica, comm, self.what)


class ReplicaAverageWorker(Worker):
    """A worker that gathers all workers' gradients or parameters, one matrix row each, and averages them locally."""

    def __init__(self, replica: Replica, comm: Communicator, what: str) -> None:
        super().__init__(replica, comm)
        self._averages_parameters = what == "parameters"
        self._groups = [comm.get_axis_group(piece.replicated_over) for piece in replica.pieces]
        self._members = [get_group_ranks(comm, piece.replicated_over) for piece in replica.pieces]
        # Each row has one writer, so one copy of the matrix serves all workers where memory is shared.
        self._rows = [
            group.allocate(group.size * piece.flat.numel(), piece.flat.dtype, common=True)
            .to(piece.flat.device)
            .view(group.size, -1)
            for piece, group in zip(replica.pieces, self._groups, strict=True)
        ]

    def step(self, batch: Batch) -> Tensor:
        replica = self.replica
        loss, count = compute_gradients_in_lockstep(replica, self.comm, batch)
        if self._averages_parameters:
            finite = not count or clip_local_(replica)
            what = "loss" if replica.clip is None else "loss or the gradient"
            weights = gather_weights(self.comm, loss, count if finite else math.inf, what=what)
            if count:
                update_all(replica)
            self._average([piece.flat for piece in replica.pieces], weights)
        else:
            weights = gather_weights(self.comm, loss, count)
            self._average([piece.grad for piece in replica.pieces], weights)
            clip_and_update(replica, self.comm)
        return loss

    def state_dict(self) -> dict[str, Any]:
        """Return this worker's optimizer state if parameters are averaged, since it then follows local gradients."""
        own = self.replica.optimizer_state() if self._averages_parameters else []
        return {"optimizer": [[s.parameter, s.key, s.lo, s.hi, s.values] for s in own]} if own else {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if state:  # older checkpoints have only worker 0's, which is loaded already
            self.replica.load_optimizer_state([StateSlice(*entry) for entry in state["optimizer"]])

    def _average(self, vectors: list[Tensor], weights: list[float]) -> None:
        if self.comm.size == 1:
            return
        for vector, rows, group, members in zip(vectors, self._rows, self._groups, self._members, strict=True):
            gather_rows_(rows, vector, group)
            reduce_into(vector, list(rows), normalize_weights([weights[rank] for rank in members]))
