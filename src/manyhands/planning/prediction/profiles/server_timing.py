"""Times pushes to and pulls from shared-memory parameter servers, using the strategy's own store, one worker at a time.

    visit   lock;  push: θ ← u(θ, g);  pull: a copy of θ;  unlock

``push`` and ``pull`` are each timed under the lock, from the request until the next one or the end of the lock. Workers
visit one by one, each after computing as long as in a step. So a visit reads what another worker wrote last, and
nobody waits for the lock: the simulation computes the queues, and how late a waiting worker wakes up has its own cost
(`calibration.patterns`). The pushed gradient is always that of the replica's last step, since the time depends on the
values (Adam takes three times as long for zeros). The replica's parameters are restored at the end.

Cost: `MEASUREMENT_S` for each kind of visit and the memory of a store, in workers that already run.
"""

import time
from collections.abc import Sequence
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor

from manyhands.communication.communicator import Communicator, Lock
from manyhands.parallel.interfaces import Replica, Strategy
from manyhands.planning.cluster.measured import OperationCurve
from manyhands.planning.prediction.calibration import timestamps
from manyhands.planning.prediction.calibration.patterns import make_compute_fn
from manyhands.planning.prediction.profiles.exchange_timing import build_curves
from manyhands.planning.prediction.profiles.measure import max_over_ranks

#: Seconds for each kind of visit, and the minimum and maximum number of visits per worker.
MEASUREMENT_S, MIN_VISITS, MAX_VISITS = 0.15, 5, 200
#: Visits before the first one that counts; they touch new memory.
WARMUP_VISITS = 3

#: The operations under one lock: ``push``, ``pull``, or both.
VisitKind = tuple[str, ...]
#: Operation, bytes, seconds.
VisitTimes = list[tuple[str, int, float]]


class ServerVisitTimer:
    """Times one worker's locked accesses to the parameter servers. Construction and `measure` are collective."""

    def __init__(self, strategy: Strategy, replica: Replica, comm: Communicator, kinds: Sequence[VisitKind]) -> None:
        self._comm = comm
        self._kinds = sorted(kinds)
        self._timed_comm = _TimedCommunicator(comm)
        worker: Any = strategy.start(replica, cast(Communicator, self._timed_comm))
        self._store = worker.store
        self._push = self._store.add if strategy.servers_only_add else self._store.push
        self._pieces = replica.pieces
        self._pushed = [torch.empty_like(piece.flat) for piece in replica.pieces]

    def measure(self, compute_s: float, seconds: float = MEASUREMENT_S) -> VisitTimes:
        """Time each kind of server access (push, pull, both) for ``seconds``, computing ``compute_s`` in between."""
        compute = make_compute_fn(compute_s)
        times = self._timed_comm.times
        times.clear()
        parameters = [piece.flat.clone() for piece in self._pieces]
        self._store.rebase()
        for kind in self._kinds:
            count_before = len(times)
            began = time.perf_counter()
            self._visit_round_robin(kind, compute, WARMUP_VISITS)
            del times[count_before:]
            # All take the slowest rank's time, so that they make equally many visits.
            visit_s = max_over_ranks(self._comm, time.perf_counter() - began) / WARMUP_VISITS
            self._visit_round_robin(kind, compute, min(max(int(seconds / visit_s), MIN_VISITS), MAX_VISITS))
        for piece, saved in zip(self._pieces, parameters, strict=True):
            piece.flat.copy_(saved)
        return list(times)

    def _visit_round_robin(self, kind: VisitKind, compute: Any, times: int) -> None:
        comm = self._comm
        for visit in range(times * comm.size):
            comm.barrier()
            compute()
            if visit % comm.size != comm.rank:
                continue
            for x, piece in zip(self._pushed, self._pieces, strict=True):
                x.copy_(piece.grad)  # as backward has just written it
            if kind == ("pull",):
                self._store.pull()
            elif "pull" in kind:
                self._push(self._pushed, pull=True)
            else:
                self._push(self._pushed)


def build_visit_curves(by_worker: Sequence[VisitTimes], transport: str, ranks: int) -> tuple[OperationCurve, ...]:
    """Build curves of parameter server push and pull times from all workers' medians, with one point per shard size."""
    by_size: dict[str, dict[int, list[float]]] = {}
    for visits in by_worker:
        for operation, n_B, visit_s in visits:
            by_size.setdefault(operation, {}).setdefault(n_B, []).append(visit_s)
    measured = []
    for operation, visits_s in sorted(by_size.items()):
        sizes_B = sorted(visits_s)
        medians = [timestamps.compute_median_and_spread(np.array(visits_s[n_B])) for n_B in sizes_B]
        seconds, spread = zip(*medians, strict=True)
        measured.append({"sizes_B": sizes_B, "series": {operation: {"seconds": seconds, "spread": spread}}})
    return build_curves(measured, transport, ranks)


class _TimedCommunicator:
    """A communicator wrapper that times the parameter server accesses made under its locks."""

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._requests: list[tuple[str, int, float]] = []  # of the current visit: operation, bytes, and when
        self.times: VisitTimes = []

    def __getattr__(self, name: str) -> Any:
        return getattr(self._comm, name)

    def locks(self, count: int) -> list[_TimedLock]:
        return [_TimedLock(self, lock) for lock in self._comm.locks(count)]

    def record_access(self, operation: str, x: Tensor, *, at: int = 0) -> None:
        self._comm.record_access(operation, x, at=at)
        self._requests.append((operation, x.nbytes, time.perf_counter()))

    def end_visit(self, began: float, ended: float) -> None:
        """Record the duration of each push or pull made under one lock, which was held from ``began`` to ``ended``."""
        requests = self._requests
        starts = [began, *(at for _, _, at in requests[1:]), ended]
        for (operation, n_B, _), t0, t1 in zip(requests, starts, starts[1:], strict=False):
            self.times.append((operation, n_B, t1 - t0))
        requests.clear()


class _TimedLock:
    """A lock that reports how long it was held, including acquiring and releasing it."""

    def __init__(self, timed_comm: _TimedCommunicator, lock: Lock) -> None:
        self._timed_comm = timed_comm
        self._lock = lock
        self.lost = lock.lost

    def __enter__(self) -> None:
        self._began = time.perf_counter()
        self._lock.__enter__()

    def __exit__(self, *error: Any) -> None:
        self._lock.__exit__(*error)
        self._timed_comm.end_visit(self._began, time.perf_counter())
