"""The CPUs that this process can use, and their load."""

from __future__ import annotations

import contextlib
import functools
import math
import os

from manyhands._internal.host import system
from manyhands._internal.host.quota import get_cpu_quota


def count_allowed_cores() -> int:
    """Return the number of cores that the system lets this process run on."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def count_usable_cores() -> int:
    """Return the number of cores that this process can keep busy: its affinity, or a container's quota if lower.

    A fraction of a core counts as one: 1.5 cores are enough for two workers that sometimes wait. Efficiency cores
    count only if they would not hold the others back.
    """
    quota = get_cpu_quota()
    cores = count_useful_threads(count_allowed_cores())
    return cores if quota is None else max(1, min(cores, math.ceil(quota)))


@functools.cache
def count_useful_threads(threads: int) -> int:
    """Return among how many of these threads to divide work equally. All then wait for the one on the slowest core.

    Four performance cores finish sooner alone than with four efficiency cores; two do better with eight.
    """
    speeds = system.list_core_speeds()[:threads]
    best = max(range(len(speeds), 0, -1), key=lambda count: count * speeds[count - 1], default=0)
    return threads if best == len(speeds) else best


def get_load_average() -> float:
    """Return the machine's load in the last minute; 0 if the system does not report it."""
    with contextlib.suppress(OSError, AttributeError):
        return os.getloadavg()[0]
    return 0.0
