"""Measure this rank's step times, their breakdown, and the bytes sent."""

import contextlib
import logging
import statistics
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from manyhands.communication.communicator import Communicator
from manyhands.communication.compression.common.meter import CompressionMeter
from manyhands.communication.payoff import PayoffMeter, RunShape
from manyhands.launch.environment import detect_launcher
from manyhands.parallel.interfaces import Spread, StepParts
from manyhands.training.plan import ResolvedPlan
from manyhands.training.plan.shares import EQUAL_SHARES, HOST_SHARES
from manyhands.training.run import RunState

log = logging.getLogger(__name__)

#: The largest number of step times that are kept, which is plenty for a median.
MAX_STEP_TIMES = 200_000
#: The first steps, whose times do not count: allocators, caches and the kernel's page tables settle.
WARM_UP_STEPS = 5


def start_payoff_meter(plan: ResolvedPlan, comm: Communicator) -> PayoffMeter | None:
    """Return a meter if a launcher may have put workers on the CPUs of several hosts. All ranks call this."""
    if not (comm.overlaps and comm.size > 1 and plan.device == "cpu" and detect_launcher()):
        return None
    parts = plan.mesh.size // plan.mesh["data"]
    has_shares = parts == 1 and plan.strategy.supports_uneven_shares and plan.shares in (EQUAL_SHARES, HOST_SHARES)
    return PayoffMeter(comm, RunShape(plan.strategy.exchange.every or 1, parts, has_shares), log.warning)


@dataclass(kw_only=True)
class StepTimer:
    """This rank's step times and traffic. Create it before the first step, and call `summarize` after the last."""

    first_step: int
    began: float
    trained_before_s: float
    sent_before_B: int
    parts_before: tuple[float, ...]
    warm_up: int = WARM_UP_STEPS
    parts_from: int = 0  # the step from which parts are counted
    times: list[float] = field(default_factory=list)
    idle: list[float] = field(default_factory=list)  # in a pipeline: the share of each step without compute or update
    busy_before_s: float = 0.0
    seen: int = 0  # samples, of all ranks
    moved_B: int = 0
    compressed_before: CompressionMeter = field(default_factory=CompressionMeter)
    compressed_logged: CompressionMeter = field(default_factory=CompressionMeter)
    logged_step: int = 0
    #: In a short run, the indices of the steps that torch has repeated as a check. A long run has few more of them.
    checked: set[int] = field(default_factory=set)
    checked_passes: int = 0
    #: In a short run, the steps up to the engine's last recording and the check that follows it.
    recording_steps: int = 0
    recordings: int = 0
    parts_so_far: tuple[float, ...] = ()
    #: Under a launcher, and the sums of the parts when it was last given a step.
    payoff: PayoffMeter | None = None
    parts_judged: tuple[float, ...] = ()

    @classmethod
    def start(cls, run: RunState) -> StepTimer:
        """Return a timer that starts counting now."""
        step = run.progress.cursor.step
        meter = run.comm.counters.compression
        return cls(
            first_step=step,
            began=time.perf_counter(),
            trained_before_s=run.timing.trained_s,
            sent_before_B=_get_sent_B(run),
            parts_before=_get_part_times_s(run),
            busy_before_s=_get_busy_s(run),
            compressed_before=meter.copy(),
            compressed_logged=meter.copy(),
            logged_step=step,
        )

    def add_step(self, run: RunState, step_s: float) -> None:
        """Record the duration of a step. Only steps after the warm-up enter the statistics."""
        if self.payoff is not None:
            before, self.parts_judged = self.parts_judged or self.parts_before, _get_part_times_s(run)
            parts = StepParts(*(now - then for now, then in zip(self.parts_judged, before, strict=True)))
            self.payoff.add_step(step_s, parts.compute + parts.update + parts.fetch, parts.update)
        if len(self.times) < MAX_STEP_TIMES:
            self.times.append(step_s)
            if run.comm.mesh["pipeline"] > 1:
                busy_s = _get_busy_s(run)
                self.idle.append(1 - (busy_s - self.busy_before_s) / step_s)
                self.busy_before_s = busy_s
            if run.options.short_s is not None:
                self._note_recording(run)
                self._leave_out_check(run)
            if (
                len(self.times) == self.warm_up and run.progress.cursor.step + 1 != run.task.steps
            ):  # else no step would count
                self.end_warm_up(run)

    def _note_recording(self, run: RunState) -> None:
        steps, has_recorded = len(self.times), run.replica.recordings != self.recordings
        is_first_check = self.recording_steps == steps - 1 and run.replica.checked_passes != self.checked_passes
        if has_recorded or is_first_check:
            self.recording_steps = steps
        self.recordings = run.replica.recordings

    def _leave_out_check(self, run: RunState) -> None:
        parts = _get_part_times_s(run)
        is_after_first_timed = self.parts_from > 0 and len(self.times) > self.parts_from + 1  # one has to count
        if run.replica.checked_passes != self.checked_passes and is_after_first_timed:
            self.checked.add(len(self.times) - 1)
            spent = (now - then for now, then in zip(parts, self.parts_so_far, strict=True))
            self.parts_before = tuple(x + s for x, s in zip(self.parts_before, spent, strict=True))
        self.checked_passes = run.replica.checked_passes
        self.parts_so_far = parts

    def end_warm_up(self, run: RunState) -> None:
        """End the warm-up: step times and their breakdown enter the statistics from the next step on."""
        self.parts_before = _get_part_times_s(run)
        self.warm_up = self.parts_from = len(self.times)
        self.checked.clear()

    @contextlib.contextmanager
    def exclude(self, run: RunState) -> Iterator[None]:
        """Exclude the block, such as an evaluation or a checkpoint, from the step measurements."""
        before, sent_B = _get_part_times_s(run), _get_sent_B(run)
        yield
        self.sent_before_B += _get_sent_B(run) - sent_B
        spent = (now - then for now, then in zip(_get_part_times_s(run), before, strict=True))
        self.parts_before = tuple(x + s for x, s in zip(self.parts_before, spent, strict=True))
        self.busy_before_s = _get_busy_s(run)
        self.parts_so_far = _get_part_times_s(run)

    def take_compression_metrics(self, run: RunState) -> dict[str, float]:
        """Return the compression metrics since the last call, omitting those that were not measured."""
        since, steps = (
            run.comm.counters.compression - self.compressed_logged,
            run.progress.cursor.step - self.logged_step,
        )
        self.compressed_logged, self.logged_step = run.comm.counters.compression.copy(), run.progress.cursor.step
        return {k: v for k, v in _compute_compression_metrics(since, steps).items() if v is not None}

    def summarize(self, run: RunState, wall_s: float) -> dict[str, Any]:
        """Return the time and traffic entries of the run's summary."""
        steps = run.progress.cursor.step - self.first_step
        trained_s = run.timing.trained_s - self.trained_before_s
        sent_B = _get_sent_B(run) - self.sent_before_B
        return {
            "samples_per_s": self.seen / trained_s if steps else 0.0,
            "step_s": Spread.from_values(self._list_steady_s()),
            "step_parts_s": _compute_step_parts(
                run, self.parts_before, max(steps - self.parts_from - len(self.checked), 1)
            ),
            "sent_B_per_step": sent_B / steps if steps else 0.0,
            "moved_B_per_step": self.moved_B / steps if steps and run.comm.counts_moved_bytes else None,
            "wall_s": wall_s,
            "bubble_by_worker": self._compute_bubble(),
            **_compute_compression_metrics(run.comm.counters.compression - self.compressed_before, steps),
        }

    @property
    def mean_s(self) -> float:
        """The mean step time after the warm-up."""
        return statistics.fmean(self._list_steady_s() or [0.0])

    def _list_steady_s(self) -> list[float]:
        times = enumerate(self.times[self.parts_from :], self.parts_from)
        return [seconds for index, seconds in times if index not in self.checked] or self.times

    def _compute_bubble(self) -> list[float]:
        """Return a list with this rank's median idle fraction of a step; an empty list without a pipeline."""
        idle = self.idle[self.parts_from :] or self.idle
        return [statistics.median(idle)] if idle else []


def _compute_compression_metrics(meter: CompressionMeter, steps: int) -> dict[str, float | None]:
    """Return the compression entries of the run's summary."""
    return {
        "compression_ratio": meter.ratio,
        "compression_error": meter.error,
        "compression_kept": meter.kept,
        "compression_s": meter.coding_s / steps if meter.used and steps else None,
    }


def _get_busy_s(run: RunState) -> float:
    """Return the seconds that this rank has spent so far computing gradients and updating parameters."""
    return run.replica.compute_s + run.replica.update_s


def _get_sent_B(run: RunState) -> int:
    """Return the payload bytes sent so far by the strategy and between model partitions."""
    return sum(run.comm.counters.sent_B(purpose) for purpose in ("step", "cut"))


def _get_part_times_s(run: RunState) -> tuple[float, ...]:
    """Return this rank's total seconds of compute, communication, waiting, update and fetch, in `StepParts` order."""
    counters, replica = run.comm.counters, run.replica
    return replica.compute_s, counters.communicate_s, counters.wait_s, replica.update_s, run.timing.fetch_s


def _compute_step_parts(run: RunState, before: tuple[float, ...], steps: int) -> StepParts:
    return StepParts(*((now - then) / steps for now, then in zip(_get_part_times_s(run), before, strict=True)))
