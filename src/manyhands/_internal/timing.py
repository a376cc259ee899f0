"""Timing on a machine whose speed changes: clock frequency, other guests of a hypervisor, other programs.

There are three remedies:

- Repeat the work and take a robust statistic: `repeat_for`, `time_repeatedly`.
- Alternate the candidates of a comparison in rounds, so that a change of speed affects all: `time_candidates`.
- Time a fixed reference workload beside the measurements, and compare it with a baseline: `HostSpeed`,
  `compute_slowdown`.

A ``clock`` returns seconds; None stands for `time.perf_counter`.
"""

import contextlib
import math
import statistics
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any

import torch

Clock = Callable[[], float]

#: In a round of `time_candidates`, a short call is repeated for about this long.
MIN_BURST_S = 1e-3
#: After `MIN_ROUNDS`, a candidate that takes `MAX_LAG` times as long as the fastest is dropped.
MIN_ROUNDS = 2
MAX_LAG = 2.0


@contextlib.contextmanager
def use_torch_threads(count: int) -> Iterator[None]:
    """Let torch compute on ``count`` threads inside the context."""
    before = torch.get_num_threads()
    torch.set_num_threads(count)
    try:
        yield
    finally:
        torch.set_num_threads(before)


# -- repeating ---------------------------------------------------------------------------------------------------------


def time_call(work: Callable[[], object], repeats: int = 1, *, clock: Clock | None = None) -> float:
    """Return the mean seconds of ``repeats`` consecutive calls of ``work``."""
    clock = clock or time.perf_counter
    start = clock()
    for _ in range(repeats):
        work()
    return (clock() - start) / repeats


def repeat_for(
    seconds: float, *, min_runs: int = 1, max_runs: int | None = None, clock: Clock | None = None
) -> Iterator[int]:
    """Yield loop indices 0, 1, 2, … until ``seconds`` have passed or ``max_runs`` is reached, but at least
    ``min_runs``.

    >>> list(repeat_for(0.0, min_runs=3))
    [0, 1, 2]
    """
    clock = clock or time.perf_counter
    deadline = clock() + seconds
    run = 0
    while run < min_runs or ((max_runs is None or run < max_runs) and clock() < deadline):
        yield run
        run += 1


def time_repeatedly(
    work: Callable[[Any], object],
    seconds: float,
    *,
    prepare: Callable[[], Any] = lambda: None,
    min_runs: int = 3,
    max_runs: int | None = None,
    clock: Clock | None = None,
) -> list[float]:
    """Call ``work(prepare())`` for about ``seconds``; return the time of each call without its preparation.

    One warm-up call comes first and is not counted. ``clock`` times the calls only, so it may count processor time;
    ``seconds`` is always wall time.
    """

    def time_once() -> float:
        prepared = prepare()
        return time_call(lambda: work(prepared), clock=clock)

    time_once()
    return [time_once() for _ in repeat_for(seconds, min_runs=min_runs, max_runs=max_runs)]


# -- comparing candidates ----------------------------------------------------------------------------------------------


def time_candidates(
    candidates: Mapping[str, Callable[[], object]],
    *,
    rounds: int,
    optional: Collection[str] = (),
    clock: Clock | None = None,
) -> dict[str, float]:
    """Time several callables in up to ``rounds`` rounds of alternating order; return each one's median seconds per
    call.

    Candidates that lag far behind the fastest are dropped early. An ``optional`` candidate, which the caller may be
    unable to use, never counts as the fastest; at least one must not be optional.
    """
    repeats = dict.fromkeys(candidates, 1)
    times_s: dict[str, list[float]] = {name: [] for name in candidates}
    remaining = list(candidates)
    for number in range(1, rounds + 1):
        for name in remaining if number % 2 else reversed(remaining):
            times_s[name].append(time_call(candidates[name], repeats[name], clock=clock))
            repeats[name] = math.ceil(MIN_BURST_S / min(times_s[name]))
        if number >= MIN_ROUNDS:
            fastest_s = min(min(times_s[name]) for name in remaining if name not in optional)
            remaining = [name for name in remaining if min(times_s[name]) < MAX_LAG * fastest_s]
    return {name: statistics.median_low(seconds) for name, seconds in times_s.items()}


# -- the host's speed --------------------------------------------------------------------------------------------------


def compute_slowdown(times_s: Iterable[float], baselines_s: Iterable[float]) -> float:
    """Return the geometric mean of time / baseline over some reference workloads; 1 if there are none.

    >>> round(compute_slowdown([2.0, 24.0], [1.0, 3.0]), 6)
    4.0
    """
    ratios = [seconds / baseline_s for seconds, baseline_s in zip(times_s, baselines_s, strict=True)]
    return statistics.geometric_mean(ratios) if ratios else 1.0


class HostSpeed[Reading: float | None]:
    """Tracks the host's speed over time through readings of ``probe``, a callable that times a fixed workload.

    No workload shows every kind of disturbance, so each user brings its own. The statistics need at least one reading.
    A reading is in seconds, or None if the workload could not be timed.
    """

    def __init__(self, probe: Callable[[], Reading]) -> None:
        self._probe = probe
        #: The successful readings, oldest first.
        self.readings_s: list[float] = []

    def measure(self) -> Reading:
        """Time the reference workload once; record and return the seconds, or return None if timing failed."""
        reading = self._probe()
        if reading is not None:
            self.readings_s.append(reading)
        return reading

    @property
    def fastest_s(self) -> float:
        """The shortest time of the reference workload: the baseline of an undisturbed host."""
        return min(self.readings_s)

    @property
    def median_s(self) -> float:
        """The median time of the reference workload: the baseline of the host under its usual load."""
        return statistics.median(self.readings_s)

    def compute_slowdowns(self, window: int) -> list[float]:
        """Return the host's slowdown at each timing: the median of ``window`` timings around it, over `median_s`."""
        median_s = self.median_s
        reach = window // 2
        windows = (self.readings_s[max(i - reach, 0) : i + reach + 1] for i in range(len(self.readings_s)))
        return [statistics.median(readings_s) / median_s for readings_s in windows]
