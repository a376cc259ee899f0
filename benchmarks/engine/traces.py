"""Estimates a step on cores that the machine lacks, from the processor time of each of its tasks.

The engine's tasks are those of a step that was recorded for the described machine, and one thread runs them in turn.
PyTorch's are the shares of its threads in OpenMP's regions; their inner barriers count as free. The rest of a step is
serial. That leaves out memory bandwidth and the traffic between caches.
"""

from __future__ import annotations

import ctypes
import heapq
import subprocess
import time
import timeit
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

#: Assumed for the end of a phase on many cores.
PHASE_S = 3e-6
MAX_TASKS = 2**17


class Trace(NamedTuple):
    """The serial seconds of a step, and those of each task of each phase."""

    serial_s: float
    phases: Sequence[Sequence[float]]

    def lay_out(self, speeds: Sequence[float]) -> float:
        """Return how long the phases take on cores of these speeds, fastest first."""
        return sum(_run_phase(tasks, speeds) + PHASE_S * (len(tasks) > 1) for tasks in self.phases)


def _run_phase(tasks_s: Sequence[float], speeds: Sequence[float]) -> float:
    """Hand out the tasks as ``runtime/program.cpp`` does. With fewer tasks than cores, any core may get one."""
    if len(tasks_s) == 1:
        return tasks_s[0]
    if len(tasks_s) <= len(speeds):
        return max(tasks_s) / speeds[-1]
    running = sorted((task_s / speed, speed, 1) for task_s, speed in zip(tasks_s, speeds, strict=False))
    waiting, finished, most, end_s = list(tasks_s[len(speeds) :]), 0, 0, 0.0
    while running:
        end_s, speed, done = heapq.heappop(running)
        finished, most = finished + 1, max(most, done)
        if waiting and not (2 * done <= most and len(tasks_s) - finished < 2 * len(speeds)):
            heapq.heappush(running, (end_s + waiting.pop(0) / speed, speed, done + 1))
    return end_s


class Tracer:
    """Takes steps with a function that records as ``mh_trace_tasks``. Each task's median time counts."""

    def __init__(self, library: Any, name: str, *, has_threads: bool = False) -> None:
        self._trace = ctypes.CFUNCTYPE(ctypes.c_size_t, ctypes.c_size_t, ctypes.c_int64)((name, library))
        self._take_overhead_ns = (
            ctypes.CFUNCTYPE(ctypes.c_int64)(("take_overhead_ns", library)) if has_threads else None
        )
        self._records = np.ones((MAX_TASKS, 3), np.int64)
        self._clock_s = min(timeit.repeat(time.thread_time, number=100)) / 100

    def take(self, step: Callable[[], None]) -> tuple[float, Any]:
        """Return the serial seconds of a step, and the records of its tasks."""
        self._trace(start := self._records.ctypes.data, MAX_TASKS)
        spent_s = timeit.timeit(step, number=1, timer=time.thread_time)
        records = self._records[: (self._trace(0, 0) - start) // self._records[0].nbytes].copy()
        if self._take_overhead_ns:
            return spent_s - (self._take_overhead_ns() + records[records[:, 0] == 0, 2].sum()) / 1e9, records
        return spent_s - records[:, 2].sum() / 1e9 - len(records) * self._clock_s, records

    def combine(self, steps: Sequence[tuple[float, Any]]) -> Trace:
        """Return the trace of those results of `take` that have the tasks of the last."""
        last = steps[-1][1]
        alike = [(serial_s, x[:, 2]) for serial_s, x in steps if np.array_equal(x[:, :2], last[:, :2])]
        tasks_s = np.maximum(np.median([x for _, x in alike], axis=0) / 1e9 - self._clock_s, 0)
        phases = np.split(tasks_s, np.flatnonzero(last[:, 0] == 0))[1:]
        return Trace(float(np.median([serial_s for serial_s, _ in alike])), [x.tolist() for x in phases])


def compile_region_tracer(folder: Path) -> Path | None:
    """Return a library with ``trace_regions`` for ``LD_PRELOAD``; None without a C compiler."""
    library, source = folder / "torch_regions.so", Path(__file__).with_name("torch_regions.c")
    try:
        subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True, timeout=120)
    except OSError, subprocess.SubprocessError:
        return None
    return library
