"""Detects other work on the machine by a short loop on every core, run between a study's runs.

    disturbance of a run = the slower of the loops before and after it / the quickest loop of the study so far

On an idle core the loop's time varies by a few percent; on a core shared with another busy process it doubles. A run
beyond `BOUND` is repeated once, and marked as noisy if that was no better: see `manyhands.studies.single_run`. The
quickest loop is kept in the study's folder, so that a continued study compares with the same one.

The loop detects what keeps cores busy around a run. It misses a disturbance that begins and ends within the run, and
one that lasts for the whole study, as there is nothing quieter to compare with; a row's load average shows that.

Cost: some 20 ms a run on an idle machine, as the loop after a quiet run is also the one before the next.
"""

from __future__ import annotations

import os
import statistics
import threading
import time
from collections.abc import Callable

import torch

from manyhands.communication import futex
from manyhands.communication.quota import own_quota
from manyhands.simulation import timing

#: A run beyond this disturbance is repeated. A free core varies by some 5 %, a shared one takes twice as long (measured
#: on a virtual machine of 2 cores); at 1.5, which lies between, a step time is wrong by a third.
BOUND = 1.5
#: One product of this size takes some 0.35 ms at 10^11 operations a second; torch releases the GIL meanwhile.
SIZE, PRODUCTS = 256, 10
#: The loop's time is the median of this many stretches, so that one interruption by the system does not count.
STRETCHES = 5
#: Loops at the start of a study, so that the first run has a quick one to compare with.
FIRST = 5


def load_average() -> float:
    """The machine's load in the last minute; 0 if the system does not tell."""
    return os.getloadavg()[0] if hasattr(os, "getloadavg") else 0.0


def watched_cores() -> int:
    """The number of cores that this process may keep busy all the time.

    A quota is rounded down: a part of a core would be stopped now and then, which looks like noise.
    """
    return max(1, min(futex.cores(), int(own_quota() or futex.cores())))


def loop_s() -> float:
    """Seconds of a fixed piece of work on the slowest core, with all cores working."""
    cores = watched_cores()
    times_s = [0.0] * cores
    ready = threading.Barrier(cores)
    factor = torch.full((SIZE, SIZE), 1.0 / SIZE)

    def work(core: int) -> None:
        product, stretches = torch.empty_like(factor), []
        torch.mm(factor, factor, out=product)
        ready.wait()
        for _ in range(STRETCHES):
            began = time.perf_counter()
            for _ in range(PRODUCTS):
                torch.mm(factor, factor, out=product)
            stretches.append(time.perf_counter() - began)
        times_s[core] = statistics.median(stretches)

    workers = [threading.Thread(target=work, args=(core,), daemon=True) for core in range(cores)]
    with timing.threads(1):  # for each of our threads, which inherit it
        for worker in workers:
            worker.start()
        for worker in workers:
            worker.join()
    return max(times_s)


class Calibration:
    """Keeps the study's quickest loop and the last one; ``quickest_s`` is the quickest of an earlier start."""

    def __init__(self, loop: Callable[[], float] | None = None, *, quickest_s: float | None = None) -> None:
        self._loop = loop or loop_s
        self.last_s = min(self._loop() for _ in range(FIRST))
        self.quickest_s = self.last_s if quickest_s is None else min(self.last_s, quickest_s)

    def begins(self) -> None:
        """Call before a run. The last loop is reused unless it was disturbed, as the disturbance may be over."""
        if self.last_s > BOUND * self.quickest_s:
            self.last_s = self._loop()

    def ends(self) -> float:
        """Call after a run; returns its disturbance, by the slower of the loops before and after it."""
        before, self.last_s = self.last_s, self._loop()
        self.quickest_s = min(self.quickest_s, self.last_s)
        return max(before, self.last_s) / self.quickest_s
