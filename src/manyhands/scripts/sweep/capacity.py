"""How many threads each trial gets, and how many trials a machine runs at once."""

import contextlib
import os
import re
from collections import defaultdict
from collections.abc import Collection, Sequence
from pathlib import Path

import psutil

from manyhands._internal.host import cpus, quota
from manyhands._internal.reports.formatting import format_bytes, format_count

#: The models of a sweep are mostly small, and gain little from more.
MAX_DEFAULT_THREADS = 8
#: The memory that a trial is assumed to need until one has ended well or had `SETTLED_AFTER_S` to take a step.
ASSUMED_B, SETTLED_AFTER_S = 2 * 10**9, 30.0
#: Trials are started in this part of the free memory. One is stopped if less than the other part is left.
USED_PART, MIN_FREE_PART = 0.85, 0.05
_OWN_PAGES = re.compile(rb"(?:Rss|Pss_)(?:Anon|Shmem):\s*(\d+)")


def count_cores(threads: int) -> int:
    """Return this machine's cores for trials. A slow core holds back no trial that has only one thread."""
    return cpus.count_usable_cores() if threads > 1 else cpus.count_physical_cores()


def choose_threads(cores: Sequence[int], trials: int) -> int:
    """Return the most threads with which machines with these ``cores`` still run all trials at once.

    >>> choose_threads([16], 20), choose_threads([16], 5), choose_threads([6, 6], 3)
    (1, 3, 3)
    """
    counts = range(1, min(*cores, MAX_DEFAULT_THREADS) + 1)
    return max((n for n in counts if sum(own // n for own in cores) >= trials), default=1)


def list_sessions(leaders: Collection[int]) -> dict[int, list[int]]:
    """Return the other processes in the session of each of these."""
    members = defaultdict(list)
    for pid in psutil.pids():
        with contextlib.suppress(OSError):
            if pid and (leader := os.getsid(pid)) in leaders and leader != pid:
                members[leader].append(pid)
    return members


def measure_memory_B(pids: Sequence[int]) -> int:
    """Return the memory that some processes take from others. The pages of libraries and mapped files do not count."""
    total_B = 0
    for pid in pids:
        with contextlib.suppress(psutil.Error, OSError):
            if psutil.LINUX:  # these give each process its part of the pages that a loader's workers share
                text = Path(f"/proc/{pid}", "smaps_rollup" if len(pids) > 1 else "status").read_bytes()
                sizes_kB = _OWN_PAGES.findall(text) or re.findall(rb"Pss:\s*(\d+)", text)[:1]  # before Linux 5.3
                total_B += 1024 * sum(map(int, sizes_kB))
            else:
                total_B += psutil.Process(pid).memory_info().rss
    return total_B


def measure_free_B(used_B: int) -> int:
    """Return the memory that trials may take besides the ``used_B`` that they have."""
    free_B = int(psutil.virtual_memory().available)
    limits_B = free_B, (quota.get_usable_memory_B() or free_B + used_B) - used_B, quota.read_memory_room_B()
    return min(x for x in limits_B if x is not None)


class TrialCapacity:
    """The limit of one machine. A number that the user has given as ``at_once`` is not questioned.

    The machine has ``gpu_slots`` GPUs or groups of them. They count while trials are ``expected`` to use them.
    """

    def __init__(self, threads: int, at_once: int | None, *, gpu_slots: int = 0, expected: bool = False) -> None:
        self._threads = threads
        self._is_given = at_once is not None
        self._cores = count_cores(threads)
        self._slots = at_once or max(self._cores // threads, 1)
        self._gpu_slots = gpu_slots
        self._expects_gpu = expected
        self._has_seen_gpu = False
        #: How many trials one slot serves.
        self.gpu_share = 1
        #: Whether a trial has to be stopped, before the system swaps or kills.
        self.is_exhausted = False
        self._peak_B = 0
        self._is_settled = False
        self._budget_B = measure_free_B(0)

    def note_peak(self, peak_B: int, *, is_settled: bool) -> None:
        """Take what a trial has needed."""
        self._peak_B = max(self._peak_B, peak_B)
        self._is_settled |= is_settled

    def note_gpu(self, *, has_used: bool) -> None:
        """Take whether a trial that is done has used its GPU. One that has counts for all."""
        self._expects_gpu = self._has_seen_gpu = self._has_seen_gpu or has_used

    def note_own_gpus(self) -> None:
        """Take that the script chooses its GPUs itself, so that all trials have the same."""
        self._gpu_slots = min(self._gpu_slots, 1)

    def note_use(self, used_B: int) -> None:
        """Take what all running trials hold now."""
        free_B = measure_free_B(used_B)
        self._budget_B = free_B + used_B
        self.is_exhausted = not self._is_given and free_B < MIN_FREE_PART * self._budget_B

    @property
    def _need_B(self) -> int:
        return max(self._peak_B, 1 if self._is_settled else ASSUMED_B)

    @property
    def limit(self) -> int:
        """How many trials may run now."""
        fitting = max(int(USED_PART * self._budget_B / self._need_B), 1)
        serving = self._gpu_slots * self.gpu_share if self._gpu_slots and self._expects_gpu else self._slots
        return self._slots if self._is_given else min(self._slots, fitting, serving)

    def explain(self) -> str:
        """Return the `limit` with its reason."""
        head = f"{format_count(self.limit, 'trial')} at once, with {format_count(self._threads, 'thread')} each"
        if self._is_given:
            return f"{head}, as you have asked"
        if self._expects_gpu and self.limit == self._gpu_slots * self.gpu_share:
            if self.gpu_share > 1:
                return f"{head}, since a GPU has time and memory for {self.gpu_share}. --gpus 1 gives each its own"
            return f"{head}, so that none shares a GPU. --at-once changes that"
        if self.limit == self._slots:
            return f"{head}, since the machine has {format_count(self._cores, 'core')}"
        need, free = format_bytes(self._need_B), format_bytes(self._budget_B)
        if self._need_B > self._peak_B:
            return f"{head}, until their memory is measured: one may take {need}, and {free} are free"
        return f"{head}, since one takes {need} and {free} are free. More --threads would use the idle cores"
