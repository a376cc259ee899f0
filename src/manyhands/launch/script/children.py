"""Lets the child processes of an accelerated command share the cores, and publish their reports.

A pool may kill its workers, or keep them beyond the end of their parent. So a child publishes while it trains.
"""

import contextlib
import functools
import os
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.host import cpus
from manyhands._internal.torch_patches import exchange_attribute, intercept_torch
from manyhands.engine.acceleration import Acceleration
from manyhands.launch.script.reports import list_reports, publish_report

#: How often a training looks at the others, and how often it may change its threads, after which it records again.
LOOK_EVERY_S, SHARE_EVERY_S = 0.1, 1.0
#: A training counts for at least `MIN_BUSY_S` after a step, and for `BUSY_STEPS` times the length of that step.
MIN_BUSY_S, BUSY_STEPS = 2.0, 3
THREAD_VARIABLES = "OMP_NUM_THREADS", "MKL_NUM_THREADS"


class TrainingProcess:
    """The duties of this process. Until `begin` says that it is a child, it only divides its cores among threads."""

    def __init__(self, handle: Acceleration, folder: str, clock: Callable[[], float] = time.time) -> None:
        self._handle = handle
        self._folder = Path(folder)
        self._clock = clock
        self._path: Path | None = None
        self._shares = CoreShares()

    def watch_steps(self) -> None:
        """Call `note_step` after each backward pass from now on."""
        intercept_torch(Tensor, "backward", self._run_backward)

    def begin(self, folder: str = "") -> None:
        """Start anew, as a child of the process that has had this object so far, or of one that reads ``folder``."""
        self._folder = Path(folder or self._folder)
        if self._path is None:
            exchange_attribute(os, "_exit", self._wrap_exit(os._exit))  # how multiprocessing ends a forked process
        self.reset()

    def reset(self) -> None:
        """Take a new file, and the present number of threads as the most that this process uses."""
        self._path = self._folder / f"{os.getpid()}-{os.urandom(8).hex()}.json"
        self._shares = CoreShares()

    def publish(self, busy_until_s: float = 0.0) -> bool:
        """Publish the report, unless it is empty; return whether this process is still accelerated."""
        report = self._handle.report()
        if self._path is not None and report.has_work:
            publish_report(self._path, report, busy_until_s=busy_until_s)
        return not report.obstacle

    def note_step(self) -> None:
        """Publish, and take a share of the cores, if that is due. The first process's main thread keeps all."""
        busy_until_s = self._shares.note_step(now_s := self._clock())
        if busy_until_s is None or (self._path is None and threading.current_thread() is threading.main_thread()):
            return
        if self.publish(busy_until_s):
            self._shares.take_share(now_s, 1 + self._count_other_children(now_s))

    def _count_other_children(self, now_s: float) -> int:
        others = 0
        for path in list_reports(self._folder) if self._path else ():
            with contextlib.suppress(OSError):
                others += path != self._path and path.stat().st_mtime > now_s
        return others

    def _run_backward(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        result = original(*args, **kwargs)
        if not torch.compiler.is_compiling():
            self.note_step()
        return result

    def _wrap_exit(self, original: Callable[[int], None]) -> Callable[[int], None]:
        @functools.wraps(original)
        def exit_at_once(status: int) -> None:
            try:
                self.publish()
            finally:
                original(status)

        return exit_at_once


# -- core shares -------------------------------------------------------------------------------------------------------
# Divides the cores among the child processes and the Python threads of a command that train at the same time.
#
# Each of them would otherwise compute on all cores, as the trials of a tuner do.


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
