"""Divides the cores among the child processes and the Python threads of a command that train at the same time.

Each of them would otherwise compute on all cores, as the trials of a tuner do.
"""

from __future__ import annotations

import contextlib
import functools
import os
import threading
from dataclasses import dataclass

import torch

from manyhands._internal.host import cpus

#: How often a training looks at the others, and how often it may change its threads, after which it records again.
LOOK_EVERY_S, SHARE_EVERY_S = 0.1, 1.0
#: A training counts for at least `MIN_BUSY_S` after a step, and for `BUSY_STEPS` times the length of that step.
MIN_BUSY_S, BUSY_STEPS = 2.0, 3
THREAD_VARIABLES = "OMP_NUM_THREADS", "MKL_NUM_THREADS"


@dataclass
class _Training:
    """What is known of one Python thread."""

    #: Its number of torch's threads, unless the script has chosen one.
    threads: int
    seen_s: float = 0.0
    shared_s: float = 0.0
    busy_until_s: float = 0.0


class CoreShares:
    """The trainings of this process. Its present number of threads is the most that any of them gets."""

    def __init__(self) -> None:
        self._most_threads = torch.get_num_threads()
        #: What torch gives to a new Python thread.
        self._default_threads = self._most_threads
        self._trainings = {threading.current_thread(): _Training(self._most_threads)}
        self._lock = threading.RLock()

    def note_step(self, now_s: float) -> float | None:
        """Note a step of this thread. If a look is due, return until when the process counts as training."""
        own = self._trainings.get(thread := threading.current_thread())
        if own is not None and now_s - own.seen_s < LOOK_EVERY_S:
            return None
        with self._lock:
            if own is None:
                own = _Training(self._default_threads)
                self._trainings = {x: other for x, other in self._trainings.items() if x.is_alive()} | {thread: own}
            own.busy_until_s = now_s + max(MIN_BUSY_S, BUSY_STEPS * (now_s - own.seen_s) if own.seen_s else 0.0)
            own.seen_s = now_s
            return max(x.busy_until_s for x in self._trainings.values())

    def take_share(self, now_s: float, processes: int) -> None:
        """Give this thread its part of the cores, after `note_step`, while a number of ``processes`` train."""
        own = self._trainings[thread := threading.current_thread()]
        is_chosen = torch.get_num_threads() != own.threads or any(map(os.environ.get, THREAD_VARIABLES))
        if is_chosen or now_s - own.shared_s < SHARE_EVERY_S:
            return
        with self._lock:
            busy = sum(x.is_alive() and other.busy_until_s > now_s for x, other in self._trainings.items())
            of_process = min(self._most_threads, _count_cores() // processes) if processes > 1 else self._most_threads
            if (threads := max(of_process // max(busy, 1), 1)) == own.threads:
                return
            if thread is threading.main_thread():
                torch.set_num_threads(threads)
                self._default_threads = threads
            else:
                _set_own_threads(threads)
            own.threads, own.shared_s = torch.get_num_threads(), now_s


def _set_own_threads(threads: int) -> None:
    """Set the number of this thread alone. Torch also gives it to all later threads, so a helper takes that back."""
    has_read, has_set = threading.Event(), threading.Event()

    def restore_default() -> None:
        default = torch.get_num_threads()
        has_read.set()
        has_set.wait(MIN_BUSY_S)
        torch.set_num_threads(default)

    helper = threading.Thread(target=restore_default, name="manyhands-shares", daemon=True)
    with contextlib.suppress(RuntimeError):  # no thread starts while Python exits
        helper.start()
        if has_read.wait(MIN_BUSY_S):
            torch.set_num_threads(threads)
        has_set.set()
        helper.join(MIN_BUSY_S)


@functools.cache
def _count_cores() -> int:
    return cpus.count_usable_cores()
