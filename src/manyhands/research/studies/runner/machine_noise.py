"""Detects background load by timing a short matrix-multiplication loop on every core between a study's runs.

    contention of a run  = the loop's time by the clock / the processor time that it got
    disturbance of a run = the loop's time / the fastest loop of the study so far

Each is the worse of the values before and after the run. Contention is 1 on a free core of any speed and 2 on a core
shared with one busy process. A virtual machine can halve its speed without any contention; this only widens the
intervals of ratios (`plan_stats.estimate_paired_ratio`). A run with contention beyond `MAX_CONTENTION` or disturbance
beyond `MAX_DISTURBANCE` is repeated once, and marked as noisy if that was no better: see
`manyhands.research.studies.runner.single_run`. The fastest loop is kept in the study's folder, so that a continued
study compares with the same one.

The loop misses other work that begins and ends within a run.

Cost: two loops of some 20 ms a run on an idle machine, as those after a quiet run are also those before the next.
"""

import contextlib
import functools
import math
import os
import statistics
import threading
import time
from collections.abc import Callable

import torch

from manyhands._internal import timing
from manyhands._internal.host import cpus

#: A run beyond this contention is disturbed: halfway between a free core and a shared one.
MAX_CONTENTION = 1.5
#: So is one beyond this disturbance. An idle virtual machine of 2 cores was seen to change its speed by a factor of 2.
MAX_DISTURBANCE = 3.0
#: Contention counts if this many loops in a row show it: the run's own workers need a moment to end.
CONTENTION_CHECKS = 4
#: One product of this size takes some 0.35 ms at 10^11 operations a second; torch releases the GIL meanwhile.
MATRIX_SIZE, MATMULS_PER_SAMPLE = 256, 10
#: The loop's time is the median of this many stretches, so that one interruption by the system does not count.
SAMPLES_PER_LOOP = 5
#: Loops at the start of a study, so that the first run has a quick one to compare with.
INITIAL_LOOPS = 5


def count_monitored_cores() -> int:
    """Return the number of cores that this process may use continuously.

    A quota is rounded down: a part of a core would be stopped now and then, which looks like noise.
    """
    return max(1, min(cpus.count_usable_cores(), int(cpus.describe_machine().quota or cpus.count_usable_cores())))


def time_calibration_loop() -> float:
    """Time a fixed workload on all cores at once, and return the seconds of the slowest core."""
    return max(seconds for seconds, _ in _run_loop_on_all_cores())


def measure_contention() -> float:
    """Measure wall time divided by CPU time on the most contended core, with all cores busy."""
    least = math.inf
    for _ in range(CONTENTION_CHECKS):
        least = min(least, max(ratio for _, ratio in _run_loop_on_all_cores()))
        if least <= MAX_CONTENTION:
            break
    return least


def _run_loop_on_all_cores() -> list[tuple[float, float]]:
    """Run the calibration loop on all cores at once, and return (seconds, contention) for each."""
    cores = count_monitored_cores()
    allowed = sorted(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else []
    results = [(0.0, 1.0)] * cores
    ready = threading.Barrier(cores)
    factor = torch.full((MATRIX_SIZE, MATRIX_SIZE), 1.0 / MATRIX_SIZE)

    def work(core: int) -> None:
        if len(allowed) == cores:  # new threads may start on one core, and would take each other for other work
            with contextlib.suppress(OSError):
                os.sched_setaffinity(0, {allowed[core]})
        torch.set_num_threads(1)  # a new thread does not inherit this: its products would use all cores
        multiply = functools.partial(torch.mm, factor, factor, out=torch.empty_like(factor))
        multiply()
        ready.wait()
        processor_start_s = time.thread_time()
        stretches = [
            MATMULS_PER_SAMPLE * timing.time_call(multiply, MATMULS_PER_SAMPLE) for _ in range(SAMPLES_PER_LOOP)
        ]
        processor_s = time.thread_time() - processor_start_s
        results[core] = statistics.median(stretches), sum(stretches) / processor_s if processor_s else 1.0

    workers = [threading.Thread(target=work, args=(core,), daemon=True) for core in range(cores)]
    with timing.use_torch_threads(1):  # restores torch's setting afterwards
        for worker in workers:
            worker.start()
        for worker in workers:
            worker.join()
    return results


class NoiseMonitor:
    """Measures the machine's background load before and after each run of a study, by timing a calibration loop.

    ``quickest_s`` is the fastest loop time recorded before the study was resumed.
    """

    def __init__(self, loop: Callable[[], float] | None = None, *, quickest_s: float | None = None) -> None:
        self._speed = timing.HostSpeed(loop or time_calibration_loop)
        self._earlier_quickest_s = math.inf if quickest_s is None else quickest_s
        self.last_s = min(self._speed.measure() for _ in range(INITIAL_LOOPS))
        self._last_contention = math.inf
        self.contention = 1.0  # of the run that ended last

    @property
    def quickest_s(self) -> float:
        """The shortest time of the calibration loop so far in this study, in seconds."""
        return min(self._speed.fastest_s, self._earlier_quickest_s)

    def begin_run(self) -> None:
        """Measure the load before a run, reusing the last measurement unless it was disturbed."""
        if self.last_s > MAX_CONTENTION * self.quickest_s:
            self.last_s = self._speed.measure()
        if self._last_contention > MAX_CONTENTION:
            self._last_contention = measure_contention()

    def end_run(self) -> float:
        """Measure the load after a run, and return the machine's slowdown factor around that run.

        That is the slower of the calibration loops before and after the run, relative to the fastest so far.
        """
        after = measure_contention()
        self.contention, self._last_contention = max(self._last_contention, after), after
        before = self.last_s
        self.last_s = self._speed.measure()
        return max(before, self.last_s) / self.quickest_s
