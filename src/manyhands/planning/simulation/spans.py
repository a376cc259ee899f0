"""Record a trace in virtual time, in the same file format as a real run's trace (`training.logging.trace`)."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from manyhands._internal.renamed import keep_old_names
from manyhands.communication.transports.common.events import CollectiveEvent, ElapsedTimeEvent, WaitEvent
from manyhands.communication.transports.common.in_process import InProcessCommunicator
from manyhands.planning.simulation.sized.folded import FoldedObserver, Vector
from manyhands.training.logging.trace import MAX_SPANS, TraceSpan, write


@keep_old_names(folded="make_folded_observer")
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
