"""Measure the phases of each step of a user's loop, for `LoopWorker.report`."""

import statistics
import time
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from manyhands._internal.records import JsonRecord
from manyhands.communication.payoff import PayoffMeter
from manyhands.parallel.interfaces import Spread
from manyhands.training.logging.step_timer import WARM_UP_STEPS

#: The report covers at most this many of the latest steps.
MAX_RECORDED_STEPS = 10_000
#: The phases of a step, as reports name them.
STEP_PHASES = ("data", "forward and backward", "exchange", "update")


def suggest_remedy(parts_s: Mapping[str, float], workers: int) -> str | None:
    """Suggest how to shorten the longest phase besides forward and backward, if it is over a third of the step."""
    remedies = {
        "data": "the step waits for its data, so give the DataLoader more num_workers or prepare samples beforehand",
        "update": "the update takes long, so try the optimizer's fused=True" + " or --shard 1" * (workers > 1),
    }
    if workers > 1:
        remedies["exchange"] = "exchanges take long, so try a larger batch or --strategy 'local(every=16)'"
    longest = max(remedies, key=parts_s.__getitem__)
    return remedies[longest] if parts_s[longest] > sum(parts_s.values()) / 3 else None


@dataclass(frozen=True)
class LoopReport(JsonRecord):
    """One worker's step time, measured from one update to the next, and the mean time of each phase.

    - ``data_s``: waiting for prepared loaders
    - ``compute_s``: forward, backward, and whatever else the loop does
    - ``exchange_s``: the strategy's work, with waiting for other workers
    - ``update_s``: the optimizer

    On a GPU these are the times of the calls, so work is counted where the host first waits for it.
    """

    strategy: str
    workers: int
    transport: str
    steps: int
    global_batch: int | None
    step_s: Spread
    data_s: float
    compute_s: float
    exchange_s: float
    update_s: float
    sent_B_per_step: float
    #: On worker 0 of several hosts, whether they pay.
    payoff: str = ""

    @property
    def parts_s(self) -> dict[str, float]:
        """The seconds of each phase of a step, by its name in the report."""
        return dict(zip(STEP_PHASES, (self.data_s, self.compute_s, self.exchange_s, self.update_s), strict=True))

    @property
    def advice(self) -> str:
        """One sentence that suggests how to speed up the step."""
        if clause := suggest_remedy(self.parts_s, self.workers):
            return f"{clause[0].upper()}{clause[1:]}."
        return "Most of the step is forward and backward, which more workers divide; `manyhands advise` says how well."

    def __str__(self) -> str:
        head = f"{self.strategy}, {self.workers} worker{'s' * (self.workers > 1)} on {self.transport}"
        total = sum(self.parts_s.values())
        if not total:
            return f"{head}: no step has been timed yet; that takes two calls of optimizer.step()."
        parts = [f"  {name:21}{s * 1e3:9.3f} ms {s / total:4.0%}" for name, s in self.parts_s.items()]
        return "\n".join([f"{head}: {self.steps} steps of {total * 1e3:.3f} ms", *parts, self.payoff or self.advice])


class StepTimes:
    """Accumulates the phase times of the current step, and keeps those of earlier steps."""

    def __init__(self, kept: int | None = MAX_RECORDED_STEPS) -> None:
        self.data_s = self.exchange_s = self.update_s = 0.0
        self._rows: deque[tuple[float, ...]] = deque(maxlen=kept)
        self._began: float | None = None
        self.payoff: PayoffMeter | None = None
        #: Called at the end of each step with its ``data_s``.
        self.on_step: Callable[[float], None] | None = None

    def end_step(self) -> None:
        """Record the phase times of the current training step, and start timing the next."""
        now = time.perf_counter()
        if self._began is not None:
            step_s = now - self._began
            compute_s = max(step_s - self.data_s - self.exchange_s - self.update_s, 0.0)
            self._rows.append((step_s, self.data_s, compute_s, self.exchange_s, self.update_s))
            if self.payoff is not None:
                self.payoff.add_step(step_s, step_s - self.exchange_s, self.update_s)
        self._began = now
        if self.on_step is not None:
            self.on_step(self.data_s)
        self.data_s = self.exchange_s = self.update_s = 0.0

    def summarize(self) -> dict[str, Any]:
        """Return the timing fields of a `LoopReport`."""
        rows = list(self._rows)
        steps, *parts = zip(*(rows[WARM_UP_STEPS:] or rows or [(0.0,) * 5]), strict=True)
        # A median would miss rare exchanges, and the waits for a loader whose processes deliver in bursts.
        means = zip(("data_s", "compute_s", "exchange_s", "update_s"), map(statistics.fmean, parts), strict=True)
        payoff = str((self.payoff and self.payoff.collect()) or "")
        return {"step_s": Spread.from_values(steps), **dict(means), "payoff": payoff}
