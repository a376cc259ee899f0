"""Measures how long a GPU works on replays, by events that are read later, so that nothing waits for them."""

import collections
from collections.abc import Callable
from typing import Any

#: Two events cost as much as a launch, so only one in this many runs gets them. A prime meets each program of a step.
PERIOD = 7


class GpuMeter:
    """The time from the first launch of each program to the end of its last."""

    def __init__(self, record_event: Callable[[], Any]) -> None:
        self._record_event = record_event
        self._runs = 0
        self._first: Any = None
        self._pending: collections.deque[tuple[Any, Any]] = collections.deque()
        self._total_s = 0.0

    def begin(self) -> None:
        """Note that a program is about to be launched."""
        self._runs += 1
        self._first = None if self._runs % PERIOD else self._record_event()

    def end(self) -> None:
        """Note that its last part has been launched."""
        if self._first is not None:
            self._pending.append((self._first, self._record_event()))
            self._first = None
            self.read_s()

    def read_s(self) -> float:
        """Return an estimate for all runs that the GPU has finished."""
        while self._pending and self._pending[0][1].query():
            first, last = self._pending.popleft()
            self._total_s += PERIOD * first.elapsed_time(last) / 1000
        return self._total_s
