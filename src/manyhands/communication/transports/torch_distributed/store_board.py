"""Counters and messages in torch.distributed's store, which a rank can read while others wait in a collective."""

import contextlib
import threading
import time
from collections.abc import Callable
from typing import Any

#: A thread writes the counter at most this often: a store takes longer than a small step, and its file only grows.
WRITE_INTERVAL_S = 0.05
#: A reader checks this often that the others are alive; the counter of a dead rank would only stand still.
PEER_CHECK_INTERVAL_S = 0.5

_NO_MESSAGE = "none"


class StoreCounters:
    """Per-rank progress counters in a torch.distributed store; ``check_peers`` raises if another rank has died."""

    def __init__(self, store: Any, rank: int, size: int, check_peers: Callable[[], None]) -> None:
        self._check_peers = check_peers
        self._checked_at = time.monotonic()
        self._store = store
        self._key = str(rank)
        self._keys = [str(p) for p in range(size)]
        self._value = 0
        self._written = -1
        self._lock = threading.Lock()
        self._closed = threading.Event()
        self._write()
        self._writer = threading.Thread(target=self._keep_writing, daemon=True, name="bulletin")
        self._writer.start()

    def post(self, value: int) -> None:
        self._value = value

    def read(self) -> list[int]:
        try:
            self._write()
            values = [int(value) for value in self._store.multi_get(self._keys)]
        except RuntimeError:
            self._check_peers()  # the store may have ended with the rank that held it
            raise
        if time.monotonic() - self._checked_at > PEER_CHECK_INTERVAL_S:
            self._checked_at = time.monotonic()
            self._check_peers()
        return values

    def close(self) -> None:
        """Stop the background thread that writes this rank's counter to the store."""
        self._closed.set()
        self._writer.join()

    def _write(self) -> None:
        with self._lock:
            if (value := self._value) != self._written:
                self._store.set(self._key, str(value))
                self._written = value

    def _keep_writing(self) -> None:
        with contextlib.suppress(RuntimeError):  # the store has ended, which the next read reports
            while not self._closed.wait(WRITE_INTERVAL_S):
                self._write()


class StoreRelay:
    """A `communicator.Relay` with one key for each rank. Setting a key of a ``TCPStore`` awaits no answer.

    Once ``is_disconnected`` it leaves the store alone, which would print a C++ stack trace.
    """

    def __init__(self, store: Any, rank: int, size: int, is_disconnected: Callable[[], bool] = bool) -> None:
        self._store = store
        self._is_disconnected = is_disconnected
        self._key = str(rank)
        self._keys = [str(p) for p in range(1, size)]
        self._are_keys_created = False

    def post(self, message: bytes) -> None:
        if not self._is_disconnected():
            self._store.set(self._key, message)

    def flush(self) -> None:
        if not self._is_disconnected():
            self._store.check([self._key])  # the answer follows what was sent before

    def collect(self) -> dict[int, bytes]:
        if self._is_disconnected():
            return {}
        if not self._are_keys_created:  # reading a missing key would block
            for key in self._keys:
                self._store.compare_set(key, "", _NO_MESSAGE)
            self._are_keys_created = True
        messages = self._store.multi_get(self._keys)
        return {rank: message for rank, message in enumerate(messages, 1) if message != _NO_MESSAGE.encode()}
