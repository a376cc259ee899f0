"""Lets the child processes of an accelerated command share the cores, and publish their reports.

A pool may kill its workers, or keep them beyond the end of their parent. So a child publishes while it trains.
"""

from __future__ import annotations

import contextlib
import functools
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.torch_patches import exchange_attribute, intercept_torch
from manyhands.engine.acceleration import Acceleration
from manyhands.engine.autostart.core_shares import CoreShares
from manyhands.engine.autostart.reports import list_reports, publish_report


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
