"""Base classes of the strategies in which each worker updates one slice of the parameters and no gradients are
exchanged (Ma 2018, U2 and U2b).
"""

from typing import ClassVar, Literal

from torch import Tensor

from manyhands.communication.communicator import Communicator
from manyhands.communication.counting import compute_reference_bytes
from manyhands.communication.reduction import compute_slice_bounds
from manyhands.errors import Problem
from manyhands.parallel.interfaces import Batch, PlanContext, Reference, Replica, Strategy, Traffic, Worker
from manyhands.parallel.strategies.common.clipping import clip_, get_full_bounds
from manyhands.parallel.strategies.common.step_sync import compute_gradients_in_lockstep, gather_weights


class SlicedUpdateStrategy(Strategy):
    """Worker p updates slice p of the parameters; then all workers gather all slices."""

    paper: ClassVar[Reference] = Reference(
        "Ma", "Parallel parameter update for deep neural network", 2018, "CSE 633 course project", survey="V-A"
    )
    identical: ClassVar[bool] = True
    parameters: ClassVar[Literal["common", "own"]] = "common"  # each element is written by one worker only
    no_compression_reason: ClassVar[str] = (
        "its workers gather slices of parameters, and compression would change those."
    )

    def traffic(self, numel: int, size: int, itemsize: int = 4) -> Traffic:
        """Return the traffic of all-gathering the parameter slices: (P−1)/P · n elements for P workers,
        n parameters.
        """
        return Traffic(compute_reference_bytes("all_gather", numel * itemsize, size), size - 1)

    def exact(self, setting: PlanContext) -> bool:
        return self.uses_whole_batch or setting.workers == 1

    def start(self, replica: Replica, comm: Communicator) -> Worker:
        return SlicingWorker(replica, comm, own_batch=not self.uses_whole_batch)

    def problems(self, setting: PlanContext) -> list[Problem]:
        """Check that the optimizer works element by element, which updating a slice needs."""
        if setting.workers == 1 or setting.elementwise:
            return []
        return [
            Problem(
                f"{self.name} with an optimizer that looks at whole tensors",
                "a slice can be updated alone only if the optimizer works element by element.",
                "Use synchronous(update='replicated'), or an optimizer such as sgd, adam, adamw, adagrad or rmsprop.",
            )
        ]


class SlicingWorker(Worker):
    """A worker that updates its own slice of the parameters and all-gathers the other workers' slices.

    ``own_batch``: use the gradient of its own share of the batch, not of the whole batch.
    """

    def __init__(self, replica: Replica, comm: Communicator, *, own_batch: bool) -> None:
        super().__init__(replica, comm)
        self._own_batch = own_batch
        self._groups = [comm.get_axis_group(piece.replicated_over) for piece in replica.pieces]
        self._bounds = [
            compute_slice_bounds(piece.flat.numel(), group.size)[group.rank]
            for piece, group in zip(replica.pieces, self._groups, strict=True)
        ]

    def step(self, batch: Batch) -> Tensor:
        replica, own = self.replica, self._own_batch
        loss, count = compute_gradients_in_lockstep(replica, self.comm, batch)
        gather_weights(self.comm, loss, count)
        clip_(replica, self.comm, self._bounds if own else get_full_bounds(replica), sliced=own)
        for piece, group, (lo, hi) in zip(replica.pieces, self._groups, self._bounds, strict=True):
            if not own or (count and batch.count):
                replica.apply(piece, lo, hi)
            group.all_gather(piece.flat).wait()
        return loss
