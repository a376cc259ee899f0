"""Counters of all ranks in torch.distributed's store, which a rank can read while others wait in a collective."""

from __future__ import annotations

import contextlib
import threading
from typing import Any

#: A thread writes the counter at most this often: a store takes longer than a small step, and its file only grows.
EVERY_S = 0.05


class StoreBulletin:
    """See `communicator.Bulletin`."""

    def __init__(self, store: Any, rank: int, size: int) -> None:
        self._store, self._key, self._keys = store, str(rank), [str(p) for p in range(size)]
        self._value, self._written = 0, -1
        self._lock, self._closed = threading.Lock(), threading.Event()
        self._write()
        self._writer = threading.Thread(target=self._keep_writing, daemon=True, name="bulletin")
        self._writer.start()

    def post(self, value: int) -> None:
        self._value = value

    def read(self) -> list[int]:
        self._write()
        return [int(value) for value in self._store.multi_get(self._keys)]

    def close(self) -> None:
        """End the thread."""
        self._closed.set()
        self._writer.join()

    def _write(self) -> None:
        with self._lock:
            if (value := self._value) != self._written:
                self._store.set(self._key, str(value))
                self._written = value

    def _keep_writing(self) -> None:
        with contextlib.suppress(RuntimeError):  # the store has ended, which the next read reports
            while not self._closed.wait(EVERY_S):
                self._write()
