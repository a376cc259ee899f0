"""How many threads each trial gets, and how many trials a machine runs at once."""

from __future__ import annotations

import contextlib
import os
from collections import defaultdict
from collections.abc import Collection, Sequence

import psutil

from manyhands._internal.host import cpus, quota
from manyhands.reports.formatting import format_bytes, format_count

#: The models of a sweep are mostly small, and gain little from more.
MAX_DEFAULT_THREADS = 8
#: What a trial is taken to need until one has ended well, or has had so long to load its data and take a step.
ASSUMED_B, SETTLED_AFTER_S = 2 * 10**9, 30.0
#: Trials are started in this part of the free memory. One is stopped if less than the other part is left.
USED_PART, MIN_FREE_PART = 0.85, 0.05


def count_cores(threads: int) -> int:
    """Return this machine's cores for trials. A slow core holds back no trial that has only one thread."""
    return cpus.count_usable_cores() if threads > 1 else cpus.count_physical_cores()


def choose_threads(cores: Sequence[int], trials: int) -> int:
    """Return the most threads with which machines of so many cores still run all trials at once.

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
        with contextlib.suppress(psutil.Error):
            sizes = psutil.Process(pid).memory_info()
            own_B = sizes.rss - getattr(sizes, "shared", 0)
            if len(pids) > 1 and psutil.LINUX:  # a loader's workers share most of their parent's pages
                own_B = min(own_B, psutil.Process(pid).memory_full_info().pss)
            total_B += own_B
    return total_B


def measure_free_B(used_B: int) -> int:
    """Return the memory that trials may take besides the ``used_B`` that they have."""
    free_B = int(psutil.virtual_memory().available)
    return min(free_B, (quota.get_usable_memory_B() or free_B + used_B) - used_B)


class TrialCapacity:
    """The limit of one machine. A number that the user has given as ``at_once`` is not questioned."""

    def __init__(self, threads: int, at_once: int | None) -> None:
        self._threads = threads
        self._is_given = at_once is not None
        self._cores = count_cores(threads)
        #: Among so many trials the cores are divided.
        self.slots = at_once or max(self._cores // threads, 1)
        #: Whether a trial has to be stopped, before the system swaps or kills.
        self.is_exhausted = False
        self._peak_B = 0
        self._is_settled = False
        self._budget_B = measure_free_B(0)

    def note_peak(self, peak_B: int, *, is_settled: bool) -> None:
        """Take what a trial has needed."""
        self._peak_B = max(self._peak_B, peak_B)
        self._is_settled |= is_settled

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
        return self.slots if self._is_given else min(self.slots, fitting)

    def explain(self) -> str:
        """Return the `limit` with its reason."""
        head = f"{format_count(self.limit, 'trial')} at once, with {format_count(self._threads, 'thread')} each"
        if self._is_given:
            return f"{head}, as you have asked"
        if self.limit == self.slots:
            return f"{head}, since the machine has {format_count(self._cores, 'core')}"
        need, free = format_bytes(self._need_B), format_bytes(self._budget_B)
        if self._need_B > self._peak_B:
            return f"{head}, until their memory is measured: one may take {need}, and {free} are free"
        return f"{head}, since one takes {need} and {free} are free. More --threads would use the idle cores"
