"""Lets the child processes of an accelerated command share the cores, and publish their reports.

A pool may kill its workers, or keep them beyond the end of their parent. So a child publishes while it trains.
"""

from __future__ import annotations

import contextlib
import functools
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.host import cpus
from manyhands._internal.torch_patches import exchange_attribute, intercept_torch
from manyhands.autostart.reports import list_reports, publish_report
from manyhands.engines.acceleration import Acceleration

#: How often a child publishes, and how often it may change its number of threads, after which it records again.
PUBLISH_EVERY_S, SHARE_EVERY_S = 0.1, 1.0
#: A child counts as training for at least so long after a step, and for so many times the length of that step.
MIN_BUSY_S, BUSY_STEPS = 2.0, 3
THREAD_VARIABLES = "OMP_NUM_THREADS", "MKL_NUM_THREADS"


class ChildProcess:
    """The duties of this process once `begin` says that it is a child."""

    def __init__(self, handle: Acceleration, folder: str, clock: Callable[[], float] = time.time) -> None:
        self._handle = handle
        self._folder = Path(folder)
        self._clock = clock
        self._path: Path | None = None

    def begin(self, folder: str = "") -> None:
        """Start anew, as a child of the process that has had this object so far, or of one that reads ``folder``."""
        self._folder = Path(folder or self._folder)
        if self._path is None:
            intercept_torch(Tensor, "backward", self._run_backward)
            exchange_attribute(os, "_exit", self._wrap_exit(os._exit))  # how multiprocessing ends a forked process
        self.reset()

    def reset(self) -> None:
        """Take a new file, and the present number of threads as the most that this process uses."""
        self._path = self._folder / f"{os.getpid()}-{os.urandom(8).hex()}.json"
        self._published_s = self._shared_s = 0.0
        self._most_threads = self._threads = torch.get_num_threads()

    def publish(self, busy_until_s: float = 0.0) -> bool:
        """Publish the report, unless it is empty; return whether this process is still accelerated."""
        report = self._handle.report()
        if self._path is not None and report.has_work:
            publish_report(self._path, report, busy_until_s=busy_until_s)
        return not report.obstacle

    def note_step(self) -> None:
        """Publish, and take a share of the cores, if either is due."""
        now_s = self._clock()
        if (since_s := now_s - self._published_s) >= PUBLISH_EVERY_S:
            busy_s = max(MIN_BUSY_S, BUSY_STEPS * since_s if self._published_s else 0.0)
            self._published_s = now_s
            if self.publish(now_s + busy_s) and now_s - self._shared_s >= SHARE_EVERY_S:
                self._share_cores(now_s)

    def _share_cores(self, now_s: float) -> None:
        if torch.get_num_threads() != self._threads or any(map(os.environ.get, THREAD_VARIABLES)):
            return  # the script has chosen
        others = 0
        for path in list_reports(self._folder):
            with contextlib.suppress(OSError):
                others += path != self._path and path.stat().st_mtime > now_s
        threads = min(self._most_threads, max(_count_cores() // (1 + others), 1)) if others else self._most_threads
        if threads != self._threads:
            torch.set_num_threads(threads)
            self._threads, self._shared_s = torch.get_num_threads(), now_s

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


@functools.cache
def _count_cores() -> int:
    return cpus.count_usable_cores()
