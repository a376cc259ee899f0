"""The result of a simulated run, and its trace in the file format of a real run's (`training.logging.trace`)."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from manyhands.communication.compression.common.meter import CompressionMeter
from manyhands.communication.transports.common.events import CollectiveEvent, ElapsedTimeEvent, WaitEvent
from manyhands.communication.transports.common.in_process import InProcessCommunicator
from manyhands.communication.transports.simulated import SimulatedCommunicator
from manyhands.parallel.interfaces import Replica, Worker
from manyhands.planning.simulation.sized.folded import FoldedObserver, Vector
from manyhands.training.logging.trace import MAX_SPANS, TraceSpan, write


@dataclass
class VirtualTimes:
    """Virtual times of a run, in seconds since its first step began."""

    #: When rank 0 had finished each step.
    ends: list[float] = field(default_factory=list)
    #: Every rank's clock at the end.
    last: list[float] = field(default_factory=list)
    wait_s: list[float] = field(default_factory=list)  # by rank, in total
    compute_s: float = 0.0  # of rank 0, in total; likewise the next two
    communicate_s: float = 0.0
    update_s: float = 0.0
    staleness: Counter[int] = field(default_factory=Counter)
    sent_B: int = 0  # by rank 0
    compression: CompressionMeter = field(default_factory=CompressionMeter)  # of rank 0; its time is real, not virtual

    def store(self, comm: SimulatedCommunicator, replica: Replica, worker: Worker) -> None:
        """Record a rank's final clock, waiting time and staleness; for rank 0, also its time and traffic totals."""
        self.last[comm.rank], self.wait_s[comm.rank] = comm.now, comm.counters.wait_s
        self.staleness.update(worker.staleness)
        if comm.rank == 0:
            self.compute_s, self.update_s = replica.compute_s, replica.update_s
            self.communicate_s, self.sent_B = comm.counters.communicate_s, comm.counters.sent_B()

    def set_totals(self, parts: Sequence[tuple[float, VirtualTimes]]) -> None:
        """Set the times and bytes to those of a run of ``parts``, each (repetitions, times); ``ends`` is kept."""
        for name in ("last", "wait_s", "compute_s", "communicate_s", "update_s", "sent_B"):
            total = np.sum([np.multiply(times, getattr(clocks, name)) for times, clocks in parts], axis=0)
            setattr(self, name, total.tolist())
        self.sent_B = round(self.sent_B)

    @property
    def step_s(self) -> list[float]:
        """How long each step of rank 0 took."""
        return [b - a for a, b in zip([0.0, *self.ends], self.ends, strict=False)]


@dataclass
class SimulationOutcome:
    """The result of a run in virtual time; ``history`` and ``state`` are empty if it was simulated without values."""

    clocks: VirtualTimes
    steps: int
    samples: int
    epochs: float
    how: str  # values | folded | vectors | ranks | graph | miniature
    history: list[dict[str, Any]] = field(default_factory=list)
    state: dict[str, Any] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    #: What was approximated, a sentence each; empty if every step of every worker was simulated.
    approximations: list[str] = field(default_factory=list)


class VirtualTrace:
    """A timeline of when each simulated rank computed, communicated or waited, limited to `MAX_SPANS` spans."""

    def __init__(self) -> None:
        self.spans: list[TraceSpan] = []
        self.left_out = 0
        self.step: int | None = None  # for `make_folded_observer`

    def clear(self) -> None:
        """Discard all spans."""
        self.spans.clear()
        self.left_out = 0

    def add(self, rank: int, kind: str, name: str, begun: float, ended: float, step: int | None) -> None:
        """Add a time span of one rank's activity to the trace, unless its duration is zero."""
        if ended <= begun:
            return
        if len(self.spans) < MAX_SPANS:
            self.spans.append(TraceSpan(rank, kind, name, begun, ended, step))
        else:
            self.left_out += 1

    def observe(self, comm: InProcessCommunicator, event: WaitEvent, begun: float, ended: float) -> None:
        """Record an event of a `SimulatedWorld` as a wait followed by work; background jobs are left out."""
        if comm.context.in_background:
            return
        rank, step = comm.world_rank, comm.step
        works_from = max(begun, ended - event.cost_s)
        name = event.operation.name if isinstance(event, CollectiveEvent) else str(event)
        self.add(rank, "wait", name, begun, works_from, step)
        own = isinstance(event, ElapsedTimeEvent) and event.doing in ("compute", "update")
        self.add(rank, name if own else "communicate", name, works_from, ended, step)

    def make_folded_observer(self, workers: int) -> FoldedObserver:
        """Return an observer that records the events of a `FoldedCommunicator`."""

        def observe(name: str, begun: Vector, waited: Vector, ended: Vector) -> None:
            rows = np.broadcast_to(np.stack([begun, begun + waited, ended]), (3, workers)).T.tolist()
            for rank, (t0, t1, t2) in enumerate(rows):
                self.add(rank, "wait", name, t0, t1, self.step)
                self.add(rank, name if name in ("compute", "update") else "communicate", name, t1, t2, self.step)

        return observe

    def write(self, file: Path) -> None:
        """Write the spans as JSON."""
        workers = sorted({span.rank for span in self.spans})
        write(file, self.spans, workers, title="simulated", said={"left_out": self.left_out, "clock": "virtual"})
