"""Simulate worker failures: restarts, lost work and checkpoints, and the best interval between checkpoints.

All workers stop when one fails, and continue from the last checkpoint. Failures are a Poisson process with a mean time
of ``mtbf_s`` between two failures of a worker. A checkpoint is written after every ``every_s`` of work and takes
``checkpoint_s``, a restart takes ``restart_s``; failures also happen during both. Since resuming is exact, failures
change only the time, not what is learned. So they are applied afterwards, as a function of the run's virtual time.

With M = mtbf / workers and δ = checkpoint_s, the best interval is Daly's,

    τ = √(2δM) (1 + ⅓ √(δ/2M) + (1/9) δ/2M) − δ   for δ < 2M, else M

J. T. Daly (2006), A higher order estimate of the optimum checkpoint interval for restart dumps, Future Generation
Computer Systems 22(3). `published.checkpoint_interval` has a closed form for the mean time with a given interval.
"""

import bisect
import dataclasses
import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from manyhands._internal.factories import build_from_spec
from manyhands._internal.grammar import format_description, parse_call
from manyhands._internal.number_checks import is_positive
from manyhands.errors import BadInput
from manyhands.planning.simulation.faults import registry

#: The smallest accepted probability e^{−(τ+δ)/M} that an interval and its checkpoint succeed: below it a job would not
#: end.
MIN_SUCCESS_PROBABILITY = 1e-6
#: The most failures and checkpoints that are drawn one by one, which takes a few seconds.
MAX_EVENTS = 2_000_000


def compute_daly_interval_s(checkpoint_s: float, mtbf_s: float) -> float:
    """Compute the seconds of work between two checkpoints that lose the least time, by Daly's formula."""
    if checkpoint_s >= 2 * mtbf_s:
        return mtbf_s
    ratio = checkpoint_s / (2 * mtbf_s)
    return math.sqrt(2 * checkpoint_s * mtbf_s) * (1 + math.sqrt(ratio) / 3 + ratio / 9) - checkpoint_s


@dataclass(frozen=True)
class Failures:
    """All workers stop when one fails, about once per ``mtbf_s`` and worker, and continue from the last checkpoint.

    A checkpoint is written after every ``every_s`` of work (0: Daly's interval) and takes ``checkpoint_s``, a restart
    ``restart_s``.
    """

    name: ClassVar[str] = "failures"

    mtbf_s: float = 365 * 86400.0  # of one worker
    checkpoint_s: float = 10.0
    restart_s: float = 60.0
    every_s: float = 0.0

    def __post_init__(self) -> None:
        if not is_positive(self.mtbf_s):
            raise ValueError(f"mtbf_s={self.mtbf_s!r}: the mean time between failures of a worker is a positive number")
        for key in ("checkpoint_s", "restart_s", "every_s"):
            value = getattr(self, key)
            if not (value == 0 or is_positive(value)):
                raise ValueError(f"{key}={value!r}: it is a number of seconds, 0 or more")
        if not self.checkpoint_s and not self.every_s:
            raise ValueError(
                "checkpoint_s=0 without every_s: checkpoints that take no time have no best interval; give every_s"
            )

    def __str__(self) -> str:
        return format_description(self.name, self)

    def interval_s(self, workers: int) -> float:
        """Return the seconds of work between two checkpoints."""
        return self.every_s or max(compute_daly_interval_s(self.checkpoint_s, self.mtbf_s / workers), 1e-9)


def parse_failures(value: str | Failures) -> Failures:
    """Parse a failure model from text such as ``failures(mtbf_s=2.6e6)``."""
    if isinstance(value, str) and parse_call(value, kind="failures").name != Failures.name:
        raise BadInput(f"failures {value!r}: the form is failures(mtbf_s=…, checkpoint_s=…, restart_s=…, every_s=…).")
    return build_from_spec("failures", value, registry.failures, Failures, "failures(mtbf_s=2.6e6)")


@dataclass(frozen=True)
class FailureTimeline:
    """Maps useful work to wall time in a run with failures: the first ``work_s[i]`` seconds of work were saved at wall
    time ``wall_s[i]``, starting from (0, 0).
    """

    work_s: list[float]
    wall_s: list[float]
    began_s: list[float]  # when the successful attempt at the interval up to work_s[i] began
    failures: int
    lost_s: float  # work done more than once
    checkpoints_s: float
    restarts_s: float

    def at(self, work_s: float) -> float:
        """Return the wall time at which ``work_s`` of work was completed, not to be lost again."""
        i = min(max(bisect.bisect_left(self.work_s, work_s), 1), len(self.work_s) - 1)
        return self.began_s[i] + work_s - self.work_s[i - 1]

    @property
    def useful(self) -> float:
        """The fraction of the time that was spent on work that was kept."""
        return self.work_s[-1] / self.wall_s[-1] if self.wall_s[-1] else 1.0

    def as_dict(self) -> dict[str, float]:
        """Return the total wall time, the useful fraction, the failure count and the time overheads as a dict."""
        totals = {f.name: getattr(self, f.name) for f in dataclasses.fields(self)[3:]}
        return {"wall_s": self.wall_s[-1], "useful": self.useful, **totals}


def _make_no_progress_error(failures: Failures, workers: int, consequence: str, shorter: str) -> BadInput:
    return BadInput(
        f"{failures} with workers={workers}: on average one fails every {failures.mtbf_s / workers:.3g} s, so "
        f"{consequence}. The run would not end. Use a shorter {shorter}, or a longer mtbf_s."
    )


def check_restarts(failures: Failures, workers: int) -> None:
    """Raise `BadInput`, before simulating, if workers fail so often that a restart would almost never complete."""
    if math.exp(-failures.restart_s * workers / failures.mtbf_s) < MIN_SUCCESS_PROBABILITY:
        raise _make_no_progress_error(failures, workers, "hardly any restart succeeds", "restart_s")


def _check_progress(work_s: float, failures: Failures, workers: int) -> None:
    check_restarts(failures, workers)
    every_s = min(failures.interval_s(workers), work_s)
    checkpoint_s = failures.checkpoint_s if every_s < work_s else 0.0
    success = math.exp(-(every_s + checkpoint_s) * workers / failures.mtbf_s)
    if success < MIN_SUCCESS_PROBABILITY:
        attempt = f"{every_s:.3g} s of work{' and a checkpoint' if checkpoint_s else ''}"
        shorter = "checkpoint_s" if checkpoint_s > every_s else "every_s"
        raise _make_no_progress_error(
            failures, workers, f"{attempt} succeed with a probability of {success:.1g}", shorter
        )


def compute_expected_timeline(work_s: float, failures: Failures, workers: int) -> FailureTimeline:
    """Compute a run's expected wall time and overheads under failures: the mean of `sample_timeline` at the run's end.

    An attempt of t seconds fails e^{t/M} − 1 times before it succeeds, and all attempts take M times that.
    """
    _check_progress(work_s, failures, workers)
    mtbf_s, every_s = failures.mtbf_s / workers, min(failures.interval_s(workers), work_s)
    saved = math.ceil(work_s / every_s) - 1 if work_s else 0
    last = math.expm1((work_s - saved * every_s) / mtbf_s)
    stops = saved * math.expm1((every_s + failures.checkpoint_s) / mtbf_s) + last
    worked_s = mtbf_s * (saved * math.exp(failures.checkpoint_s / mtbf_s) * math.expm1(every_s / mtbf_s) + last)
    count = stops * math.exp(failures.restart_s / mtbf_s)
    wall_s, restarts_s = mtbf_s * count, mtbf_s * (count - stops)
    times = [0.0, work_s], [0.0, wall_s], [0.0, wall_s - work_s]
    return FailureTimeline(*times, round(count), worked_s - work_s, saved * failures.checkpoint_s, restarts_s)


def has_too_many_events(work_s: float, failures: Failures, workers: int) -> bool:
    """Return whether a run is expected to have more than `MAX_EVENTS` failures and checkpoints, too many to sample."""
    return (
        compute_expected_timeline(work_s, failures, workers).failures + work_s / failures.interval_s(workers)
        > MAX_EVENTS
    )


def sample_timeline(work_s: float, failures: Failures, workers: int, seed: int) -> FailureTimeline:
    """Add random failures to ``work_s`` of work; deterministic by seed. There is no checkpoint at the end."""
    _check_progress(work_s, failures, workers)
    mtbf_s, every_s = failures.mtbf_s / workers, failures.interval_s(workers)
    generator = np.random.default_rng([seed, 0xFA11])
    now = done = lost = checkpoints = restarts = 0.0
    count = 0
    fails_at = float(generator.exponential(mtbf_s))
    works, walls, attempts_began_s = [0.0], [0.0], [0.0]
    while done < work_s:
        interval_s = min(every_s, work_s - done)
        checkpoint_s = failures.checkpoint_s if done + interval_s < work_s else 0.0
        start = now
        if fails_at < start + interval_s + checkpoint_s:
            count += 1
            lost += min(fails_at - start, interval_s)
            now = fails_at
            while True:  # a restart may fail, too
                fails_at = now + float(generator.exponential(mtbf_s))
                if fails_at >= now + failures.restart_s:
                    break
                count += 1
                restarts += fails_at - now
                now = fails_at
            now += failures.restart_s
            restarts += failures.restart_s
            continue
        now = start + interval_s + checkpoint_s
        checkpoints += checkpoint_s
        done += interval_s
        works.append(done)
        walls.append(now)
        attempts_began_s.append(start)
    return FailureTimeline(works, walls, attempts_began_s, count, lost, checkpoints, restarts)
