"""The result of a simulated run."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from manyhands.communication.compression.common.meter import CompressionMeter
from manyhands.communication.transports.simulated import SimulatedCommunicator
from manyhands.parallel.interfaces import Replica, Worker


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
