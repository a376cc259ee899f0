"""The CPUs that this process can use, and their load."""

from __future__ import annotations

import contextlib
import math
import os

from manyhands._internal.host.quota import get_cpu_quota


def count_allowed_cores() -> int:
    """Return the number of cores that the system lets this process run on."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def count_usable_cores() -> int:
    """Return the number of cores that this process can keep busy: its affinity, or a container's quota if lower.

    A fraction of a core counts as one: 1.5 cores are enough for two workers that sometimes wait.
    """
    quota = get_cpu_quota()
    return count_allowed_cores() if quota is None else max(1, min(count_allowed_cores(), math.ceil(quota)))


def get_load_average() -> float:
    """Return the machine's load in the last minute; 0 if the system does not report it."""
    with contextlib.suppress(OSError, AttributeError):
        return os.getloadavg()[0]
    return 0.0
