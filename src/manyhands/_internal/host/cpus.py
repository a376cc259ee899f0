"""The machine as this process may use it: its physical cores, CPU quota and memory, and its load.

Every default that depends on the machine comes from `describe_machine`, which tests replace.
"""

import contextlib
import functools
import math
import os
from pathlib import Path
from typing import NamedTuple

from manyhands._internal.host import placement, quota, system
from manyhands._internal.signal_errors import unless_signaled

MAX_TASKS_PER_THREAD = 4
#: By this fraction a kernel's work grows with each task, in traces.
TASK_GROWTH = 0.01
#: Assumed where the system does not report it: the second-level cache of most server cores since 2017.
DEFAULT_L2_CACHE_B = 2**20


class Machine(NamedTuple):
    """The part of a machine that a process may use."""

    core_speeds: tuple[float, ...]  # relative, of each physical core within the affinity, fastest first
    quota: float | None = None  # the CPU time that a container allows, in cores
    memory_B: int | None = None  # or a container's lower limit; None: unknown
    node_cores: int | None = None  # the most of those cores in one NUMA node, if there are several nodes

    def limit_to_quota(self, threads: int) -> int:
        """Return how many of these threads the quota pays for. A fraction counts as one, since they sometimes wait."""
        return min(threads, math.ceil(self.quota or threads))

    def count_useful_threads(self, threads: int) -> int:
        """Return among how many of these threads to divide work equally. All then wait for the one on the slowest core.

        Four performance cores finish sooner alone than with four efficiency cores; two do better with eight.
        """
        threads = self.limit_to_quota(threads)
        speeds = self.core_speeds[:threads]
        best = max(range(len(speeds), 0, -1), key=lambda count: count * speeds[count - 1])
        return threads if best == len(speeds) else best

    def count_tasks(self, threads: int) -> int:
        """Return the number of tasks of a kernel with ``threads`` threads, of which one NUMA node's take part.

        Equal cores get one each, since smaller tasks repeat work. Among unequal ones, the fast take several.
        """
        threads = min(self.limit_to_quota(threads), self.node_cores or threads)
        speeds = self.core_speeds[:threads]
        if speeds[0] == speeds[-1]:
            return threads
        ends = sorted(count / speed for speed in speeds for count in range(1, MAX_TASKS_PER_THREAD * threads + 1))
        powers = (1 << n for n in range((MAX_TASKS_PER_THREAD * threads).bit_length()))  # they divide most sizes evenly
        return min(
            speeds.count(speeds[0]), *powers, key=lambda count: ends[count - 1] / count * (1 + TASK_GROWTH * count)
        )


def describe_machine(pid: int = 0) -> Machine:
    """Describe what this process may use; on Linux with the affinity of process ``pid``, if that is given."""
    allowed = placement.read_allowed_cpus(pid)
    speeds = system.list_core_speeds(allowed) or (1.0,) * len(allowed)
    return Machine(speeds, quota.get_cpu_quota(), quota.get_usable_memory_B(), system.count_node_cores(allowed))


def count_allowed_cores() -> int:
    """Return the number of logical CPUs that the system lets this process run on."""
    return len(placement.read_allowed_cpus())


def count_physical_cores() -> int:
    """Return the number of cores, of any speed, within the affinity and the quota."""
    machine = describe_machine()
    return machine.limit_to_quota(len(machine.core_speeds))


def count_usable_cores(pid: int = 0) -> int:
    """Return the number of cores for workers and threads: the physical ones that would not hold the others back."""
    machine = describe_machine(pid)
    return machine.count_useful_threads(len(machine.core_speeds))


@functools.cache
def count_tasks(threads: int) -> int:
    """Return `Machine.count_tasks` of this machine. Cached, since the engine asks in every step."""
    return describe_machine().count_tasks(threads)


def get_load_average() -> float:
    """Return the machine's load in the last minute; 0 if the system does not report it."""
    with contextlib.suppress(OSError, AttributeError):
        return os.getloadavg()[0]
    return 0.0


def read_queued_s() -> float:
    """Return how long this thread has been ready but without a core; zero on a system that does not say."""
    try:
        descriptor = os.open("/proc/thread-self/schedstat", os.O_RDONLY)
        try:
            return int(os.read(descriptor, 128).split()[1]) / 1e9
        finally:
            os.close(descriptor)
    except unless_signaled(OSError, ValueError, IndexError):
        return 0.0


@functools.cache
def get_processor_name() -> str:
    """Return the processor's name."""
    return system.read_processor_name()


@functools.cache
def get_l2_cache_B() -> int:
    """Return the size of a core's second-level cache."""
    try:
        return 1024 * int(Path("/sys/devices/system/cpu/cpu0/cache/index2/size").read_text().strip().removesuffix("K"))
    except OSError, ValueError:
        return DEFAULT_L2_CACHE_B
