"""Keeps MPI's collectives moving while a rank computes. The library itself moves them only inside its calls."""

from __future__ import annotations

import threading
import time
from typing import Any

#: In this time a gigabit link sends 60 kB, which the sockets' buffers hold.
POLL_S = 0.5e-3


class ProgressThread:
    """Polls requests until they are complete, and leaves their results and errors to the rank.

    MPI allows one thread at a time on a request, so the rank tests them while it holds `lock`.
    """

    def __init__(self, error: type[Exception]) -> None:
        self.lock = threading.Lock()
        self._error = error
        self._requests: list[Any] = []
        self._thread: threading.Thread | None = None
        self._is_polling = False

    def watch(self, request: Any) -> None:
        """Poll a request from now on."""
        with self.lock:
            self._requests.append(request)
            if not self._is_polling:
                self._is_polling = True
                self._thread = threading.Thread(target=self._poll, name="MPI progress", daemon=True)
                self._thread.start()

    def _poll(self) -> None:
        while True:
            time.sleep(POLL_S)
            with self.lock:
                try:
                    while self._requests and self._requests[0].Get_status():  # any call moves all of them
                        del self._requests[0]
                except self._error:
                    self._requests.clear()
                if not self._requests:
                    self._is_polling = False
                    return

    def end(self) -> None:
        """Give up all requests, and wait for the thread."""
        with self.lock:
            self._requests.clear()
        if self._thread is not None:
            self._thread.join()
