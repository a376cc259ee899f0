"""How a rank waits for MPI: with a deadline, and listening for ranks that fail.

Every operation is a nonblocking one that is polled, because MPI's blocking calls have no deadline and spin. Polling
yields the processor at first and then sleeps, never longer than a twentieth of the time waited so far. That is as fast
as the blocking call while each rank has a core, and faster otherwise. Means of 100 all_reduce of 28,938 floats with
MPICH 5.0.2 on 2 cores, in µs:

    ranks          2      4       8
    blocking      42    120    6561
    polling       43    131     859

MPI cannot tell a rank that another has failed. So a failing rank reports it on a communicator reserved for that
(`fail`). If a rank is killed, the launcher ends the others if it cleans up (mpiexec does); otherwise they run into a
deadline.
"""

import contextlib
import os
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

from manyhands.communication.transports.external import ExternalCommunicator
from manyhands.errors import CommunicationError, DeadlineExceeded

#: How often the processor is yielded before the first sleep: about a millisecond, as measured above.
MAX_YIELDS = 1000
#: The shortest sleep is the kernel's minimum (its timer slack); the longest is too short for a user to notice.
SLEEP_RANGE_S = (50e-6, 1e-3)
FAILED_TAG = 1

_give_way = getattr(os, "sched_yield", lambda: time.sleep(0))  # Windows has none
#: In this time a gigabit link sends 60 kB, which the sockets' buffers hold.
POLL_S = 0.5e-3


class PollingCommunicator(ExternalCommunicator):
    """Base class of `MpiCommunicator` that waits by polling, with a timeout and detection of failed peers."""

    _mpi: Any  # mpi4py's module
    _progress: ProgressThread
    _control: Any  # the MPI communicator on which failures are reported

    def _await(self, request: Any, doing: str, peer: int | None = None, status: Any = None) -> None:
        whom = None if peer is None else [peer]
        # While the rank polls, the thread need not.
        with self._translate_errors(doing, peer), self._count_time(doing), self._progress.lock:
            try:
                self._poll(lambda: request.Test(status), doing, lambda s: self._make_deadline_error(doing, s, whom))
            except CommunicationError:
                if doing == "recv":  # a late message must not be written to the caller's tensor
                    request.Cancel()
                    request.Wait()
                raise

    @contextlib.contextmanager
    def _translate_errors(self, doing: str, peer: int | None = None) -> Iterator[None]:
        """Re-raise MPI exceptions from the ``with`` block as `PeerLost` or `CommunicationError`."""
        try:
            yield
        except self._mpi.Exception as e:
            if "PROC_FAILED" in e.Get_error_string().upper():
                raise self._make_peer_lost_error(doing, peer) from e
            raise CommunicationError(f"rank {self._names[self.rank]} failed in {doing}: {e.Get_error_string()}") from e

    def _poll(self, done: Callable[[], bool], doing: str, late: Callable[[float], DeadlineExceeded]) -> None:
        """Poll until ``done()`` is true; raise `PeerLost` if a peer has failed, or ``late(seconds)`` on timeout."""
        t0 = time.perf_counter()
        for _ in range(MAX_YIELDS):
            if done():
                return
            _give_way()
        while not done():
            waited_s = time.perf_counter() - t0
            news = self._mpi.Status()
            if self._control.Iprobe(self._mpi.ANY_SOURCE, FAILED_TAG, news):
                raise self._world._make_peer_lost_error(doing, news.Get_source())
            if waited_s > self.timeout_s:
                raise late(waited_s)
            time.sleep(min(max(waited_s / 20, SLEEP_RANGE_S[0]), SLEEP_RANGE_S[1]))


# -- progress ----------------------------------------------------------------------------------------------------------
# Keeps MPI's collectives moving while a rank computes. The library itself moves them only inside its calls.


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
