"""Background threads with which a parameter server receives from many peers at once over gloo."""

from __future__ import annotations

import threading
from datetime import timedelta
from queue import SimpleQueue
from typing import Any

from torch import Tensor

#: In effect no deadline: longer than any run, and gloo can still count it in nanoseconds.
NO_TIMEOUT = timedelta(days=10_000)


class Listener:
    """Waits for messages of many peers at once, and detects broken connections.

    Gloo does not report a dead peer to a rank that receives from any rank, and cannot say whether a message has
    arrived. So each peer has a thread, which waits for the next message of that peer alone.
    """

    def __init__(self) -> None:
        self.busy: set[int] = set()  # peers whose message a thread waits for
        self._tasks: dict[int, SimpleQueue[tuple[Any, Tensor] | None]] = {}  # by peer: what its thread must wait for
        self._received: SimpleQueue[tuple[int, Tensor, RuntimeError | None]] = SimpleQueue()
        self._threads: list[threading.Thread] = []

    def wait_for(self, peer: int, work: Any, buffer: Tensor) -> None:
        """Wait in the background for ``work``, which ends when the peer's next message is in ``buffer``."""
        self.busy.add(peer)
        if peer not in self._tasks:
            self._tasks[peer] = SimpleQueue()
            self._threads.append(threading.Thread(target=self._listen, args=(peer,), daemon=True))
            self._threads[-1].start()
        self._tasks[peer].put((work, buffer))

    def next(self) -> tuple[int, Tensor, RuntimeError | None]:
        """Wait for the next message from any peer, or for the error that ends that peer's messages."""
        peer, buffer, error = self._received.get()
        self.busy.discard(peer)
        return peer, buffer, error

    def end(self) -> None:
        """Stop the receiver threads, each of which exits once its pending receive has ended."""
        for tasks in self._tasks.values():
            tasks.put(None)
        for thread in self._threads:
            thread.join(1.0)

    def _listen(self, peer: int) -> None:
        while (task := self._tasks[peer].get()) is not None:
            work, buffer = task
            error = None
            try:
                work.wait(NO_TIMEOUT)
            except RuntimeError as e:
                error = e
            del work, task  # they would keep the group's connections open
            self._received.put((peer, buffer, error))
