"""HOGWILD!: workers write to one copy of the parameters, without locks.

    every worker, at any time:   g = ∇ at θ as it is being written by others;   θ ← u(θ, g), in place

If gradients are sparse, two workers seldom touch the same coordinate at once, little is overwritten, and training
converges nearly as with one worker that makes P times as many updates. If they are dense, it often works, without a
guarantee. ``lock`` selects the alternatives that the paper compares with:

    none           the paper's scheme, without locks
    one            one lock around the whole step: gradients are never stale, and workers never run in parallel
    coordinate     a lock for each row of a sparse table, held from reading to writing it, and for each dense
                   parameter (the paper's AIG)
    round_robin    gradients in parallel, updates in rank order (Langford, Smola & Zinkevich 2009)

The paper multiplies the step size by β after each epoch. That is a learning-rate schedule, not part of the strategy:
``--schedule "step(step_size=K, gamma=0.9)"`` for β = 0.9, where K is the number of steps in an epoch (samples divided
by the global batch).

Each worker has its own optimizer state, so with momentum or Adam it averages only its own gradients. There is one copy
of the parameters, so the transport has to share memory. Buffers such as BatchNorm's statistics are each worker's own
and follow the plan's ``buffers``.

No worker writes before all have their first gradient. An engine is checked against torch in that step, and the two
would differ if the parameters changed in between.

Payload per rank and step: none. Approximation; results differ from run to run. A resume restores parameters and
optimizer state exactly, but the race may go differently. One worker is plain SGD bit for bit.
"""

import contextlib
import functools
from dataclasses import dataclass
from typing import ClassVar, Literal

from torch import Tensor

from manyhands.communication import get_transport
from manyhands.communication.communicator import Communicator, Lock
from manyhands.engine.tape import allow_concurrent_writes
from manyhands.errors import BadInput, Problem
from manyhands.parallel.interfaces import (
    Batch,
    Exchange,
    Parameters,
    Partners,
    PlanContext,
    Reference,
    Replica,
    Strategy,
    Traffic,
    Worker,
)
from manyhands.parallel.strategies.common.independent import IndependentWorker
from manyhands.parallel.strategies.common.option_checks import check_choice

#: Maximum number of locks for a table. Rows of a larger one share locks: row r has lock r mod this number.
MAX_LOCKS_PER_TABLE = 4096


@dataclass(frozen=True)
class Hogwild(Strategy):
    """All workers update one copy of the parameters in place; ``lock`` is what separates their updates."""

    name: ClassVar[str] = "hogwild"
    paper: ClassVar[Reference] = Reference(
        "Niu, Recht, Ré & Wright",
        "HOGWILD!: a lock-free approach to parallelizing stochastic gradient descent",
        2011,
        "arXiv:1106.5730",
        survey="VI-A",
    )
    exchange: ClassVar[Exchange] = Exchange(Partners.MEMORY)
    supports_sparse_gradients: ClassVar[bool] = True
    divergence_hint: ClassVar[str] = "with hogwild, fewer workers"
    parameters: ClassVar[Literal["common", "own"]] = "common"  # one copy, to which all workers write
    no_compression_reason: ClassVar[str] = "workers write into one memory, and nothing is sent."

    lock: Literal["none", "one", "coordinate", "round_robin"] = "none"

    def __post_init__(self) -> None:
        check_choice("lock", self.lock, ("none", "one", "coordinate", "round_robin"))

    @property
    def user_loop_unsupported_reason(self) -> str:
        holds = self.lock in ("one", "coordinate")
        return "it would hold a lock while the loop's code runs, which may wait for other workers." if holds else ""

    def traffic(self, numel: int, size: int, itemsize: int = 4) -> Traffic:
        """Return no traffic: workers write into shared memory."""
        return Traffic()

    def exact(self, setting: PlanContext) -> bool:
        return setting.workers == 1

    def problems(self, setting: PlanContext) -> list[Problem]:
        """Check that all workers share memory."""
        if setting.shares_memory:
            return []
        return [
            Problem(
                f"hogwild on transport={setting.transport}",
                "all workers write to one copy of the parameters.",
                "Use transport=shared or threads, on one machine; asynchronous is the scheme for workers without "
                "common memory.",
            )
        ]

    def start(self, replica: Replica, comm: Communicator) -> Worker:
        if self.lock == "coordinate":
            return CoordinateLockedWorker(replica, comm)
        return HogwildWorker(replica, comm, self.lock)


class HogwildWorker(IndependentWorker):
    """An independent worker whose parameters are shared with all others."""

    def __init__(self, replica: Replica, comm: Communicator, lock: str) -> None:
        super().__init__(replica, comm)
        self._lock = comm.locks(1)[0] if lock == "one" else None
        self._turns = comm.board() if lock == "round_robin" else None
        self._turn = 0
        for piece in replica.pieces if comm.size > 1 and not get_transport(comm.transport).virtual else ():
            allow_concurrent_writes(piece.flat)
        # These locks keep the others out, and virtual workers never write during another's pass.
        self._may_write = comm.size == 1 or lock in ("one", "coordinate") or get_transport(comm.transport).virtual

    def step(self, batch: Batch) -> Tensor:
        if self._lock is not None:
            with self._lock:
                return self.local_step(batch)
        return self.local_step(batch)

    def apply_local_update(self) -> None:
        """Apply this worker's gradient to the shared parameters; with ``lock='round_robin'``, in rank order."""
        if not self._may_write:
            with self.comm.count_as("control"):
                self.comm.barrier()
            self._may_write = True
        if self._turns is None:
            super().apply_local_update()
            return
        rank, size = self.comm.rank, self.comm.size
        turn = self._turn * size + rank  # counted over the turns of all workers
        self._turns.wait(turn, "hogwild (until its turn)", rank=(rank - 1) % size)
        super().apply_local_update()
        self._turns.post(turn + 1)
        self._turn += 1

    def consensus(self) -> Parameters:
        """Return the shared parameters, once all workers have stopped writing."""
        with self.comm.count_as("consensus"):
            self.comm.barrier()
        return tuple(piece.flat for piece in self.replica.pieces)


class CoordinateLockedWorker(HogwildWorker):
    """Locks all parameters that a step uses. All workers take locks in the same order, so there is no deadlock."""

    def __init__(self, replica: Replica, comm: Communicator) -> None:
        super().__init__(replica, comm, "coordinate")
        self._held = contextlib.ExitStack()
        self._tables_held: set[int] = set()
        self._dense: list[Lock] = []
        for i, piece in enumerate(replica.pieces):
            if piece.width:
                rows = piece.flat.numel() // piece.width
                replica.before_lookup(i, functools.partial(self._take_rows, comm.locks(min(rows, MAX_LOCKS_PER_TABLE))))
            else:
                self._dense += comm.locks(max(len(piece.spans), 1))

    def step(self, batch: Batch) -> Tensor:
        self._tables_held.clear()
        with self._held:
            for lock in self._dense:
                self._held.enter_context(lock)
            return self.local_step(batch)

    def _take_rows(self, locks: list[Lock], rows: Tensor) -> None:
        if id(locks) in self._tables_held:
            raise BadInput(
                "hogwild(lock='coordinate') with two lookups in one table in a step: rows are locked all at once, "
                "since two workers could otherwise wait for each other forever. Look up all rows at once, or use "
                "another lock."
            )
        self._tables_held.add(id(locks))
        for i in sorted(set((rows % len(locks)).tolist())):
            self._held.enter_context(locks[i])
