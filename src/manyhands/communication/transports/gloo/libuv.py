"""Make gloo's libuv transport, which torch uses on macOS and Windows, fail as its TCP transport does on Linux.

In ``gloo/transport/uv`` a broken connection fails no operation, a timeout ends only its own wait, and connecting has no
deadline. A wait can be repeated, though. So a rank waits in short spells, and asks in between which ranks have ended.

An unfinished operation is never destroyed, nor is its backend. The destructor would spin forever if the transfer had
begun, and otherwise a late message would abort the process.
"""

import contextlib
import ctypes
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from datetime import timedelta
from typing import Any

from torch import Tensor

#: How often a rank that waits asks for ended ranks.
CHECK_INTERVAL_S = 0.25
#: Lets gloo's own deadline for the store pass first, so that no thread is left if a rank never comes.
CONNECT_GRACE_S = 2.0


class LibuvBackend:
    """Wraps the backend that ``connect`` returns. Its errors have the words of the TCP transport."""

    def __init__(self, connect: Callable[[], Any], timeout_s: float, list_ended: Callable[[], list[int]]) -> None:
        connected: Future[Any] = Future()

        def run() -> None:
            try:
                connected.set_result(connect())
            except Exception as e:
                connected.set_exception(e)

        threading.Thread(target=run, daemon=True, name="gloo connects").start()
        try:
            self._backend = connected.result(timeout_s + CONNECT_GRACE_S)
        except TimeoutError:
            raise RuntimeError("Timed out while connecting") from None
        self.list_ended = list_ended
        #: Whether a wait for a message has timed out, which ends all other waits.
        self.is_closed = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._backend, name)

    def send(self, tensors: list[Tensor], peer: int, tag: int) -> _Work:
        """Start sending to a rank."""
        return _Work(self, self._backend.send(tensors, peer, tag), peer=peer)

    def recv(self, tensors: list[Tensor], peer: int, tag: int) -> _Work:
        """Start receiving from a rank."""
        return _Work(self, self._backend.recv(tensors, peer, tag), peer=peer)

    def recv_anysource(self, tensors: list[Tensor], tag: int) -> _Work:
        """Start receiving from any rank."""
        return _Work(self, self._backend.recv_anysource(tensors, tag))

    def allreduce(self, tensors: list[Tensor]) -> _Work:
        """Start a sum."""
        return _Work(self, self._backend.allreduce(tensors), is_collective=True)

    def broadcast(self, tensors: list[Tensor], options: Any) -> _Work:
        """Start a broadcast."""
        return _Work(self, self._backend.broadcast(tensors, options), is_collective=True)

    def barrier(self) -> _Work:
        """Start a barrier."""
        return _Work(self, self._backend.barrier(), is_collective=True)


class _Work:
    """An operation that fails when a rank that it needs has ended."""

    def __init__(self, owner: LibuvBackend, work: Any, *, peer: int | None = None, is_collective: bool = False) -> None:
        self._owner: LibuvBackend | None = owner  # until it has finished
        self._work = work
        self._peer = peer
        self._is_collective = is_collective
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(self))  # a global would not outlast the interpreter's shutdown

    def __getattr__(self, name: str) -> Any:
        return getattr(self._work, name)

    def wait(self, timeout: timedelta) -> None:
        if (owner := self._owner) is None:
            return
        deadline = time.monotonic() + timeout.total_seconds()
        ended: list[int] = []  # before the last spell, in which what they had sent could still arrive
        while not self._finishes_within(min(CHECK_INTERVAL_S, deadline - time.monotonic())):
            if owner.is_closed:
                raise RuntimeError("Application timeout caused pair closure")
            if self._peer in ended or (ended and self._is_collective):
                raise RuntimeError("Connection closed by peer")
            if time.monotonic() >= deadline:
                owner.is_closed |= not self._is_collective
                raise RuntimeError("Timed out")
            ended = owner.list_ended()
        self._owner = None
        ctypes.pythonapi.Py_DecRef(ctypes.py_object(self))

    def _finishes_within(self, seconds: float) -> bool:
        with contextlib.suppress(RuntimeError):  # a message can only time out
            self._work.wait(timedelta(seconds=max(seconds, 0.001)))
            return True
        if self._is_collective and self._work.is_completed():
            self._work.wait()  # raises its own error
            return True
        return False
