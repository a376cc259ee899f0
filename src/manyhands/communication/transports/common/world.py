"""All ranks of one process, and how they wait for each other. Each in-process transport has its own `World`:

single     there is no other rank to wait for
threads    ranks run freely and sleep on conditions, each wait with a deadline
simulated  one rank runs at a time, the one whose virtual clock is earliest
"""

import itertools
import math
import queue
import threading
import time
import traceback
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any, Protocol

import torch
from torch import Tensor

from manyhands.communication.transports.common.events import CommOperation, RankGroup, WaitEvent
from manyhands.errors import CommunicationError, PeerLost, WorkerFailed


class _RankInfo(Protocol):
    """The attributes of a communicator that a world needs for error messages."""

    world_rank: int
    step: int | None


class World[Comm: _RankInfo](ABC):
    """Base class that runs all ranks inside one process and defines how they block on and wake each other."""

    #: Seconds from the release of a lock until the next rank continues; 0 where clocks are real and include it.
    lock_wakeup_s = 0.0

    def __init__(self, size: int, *, timeout_s: float = 60.0) -> None:
        self.size = size
        self.timeout_s = timeout_s
        self.everyone = RankGroup(tuple(range(size)))
        self.failure: tuple[int | None, str] | None = None
        # Common memory by the address of its storage. It is kept until `run` ends, because an address is unique only as
        # long as its memory is not freed.
        self.common: dict[int, tuple[Tensor, frozenset[int]]] = {}
        self._stamps = itertools.count()

    @abstractmethod
    def join(self, group: RankGroup, index: int) -> Comm:
        """Return the communicator of rank ``index`` of ``group``."""

    def zeros(self, numel: int, dtype: torch.dtype) -> Tensor:
        """Allocate the zeroed tensor that `Communicator.allocate` returns to one rank, or to all that share it."""
        return torch.zeros(numel, dtype=dtype)

    @abstractmethod
    def exclusive(self) -> AbstractContextManager[object]:
        """Return a context manager inside which no other rank changes collectives or mailboxes."""

    def now(self, rank: int) -> float:
        """Return the time of ``rank`` in seconds; wall time by default."""
        return time.perf_counter()

    def settle(self, comm: Comm) -> None:
        """Prepare a rank for an action that other ranks can observe; this hook does nothing by default."""
        return

    def charge(self, operation: CommOperation, ranks: Sequence[int]) -> tuple[float, float]:
        """Return the end time and simulated cost of an operation that ``ranks`` begin now. Call inside `exclusive`."""
        # Real time passes by itself; operations are only numbered, so that messages arrive in order.
        return float(next(self._stamps)), 0.0

    @abstractmethod
    def wake(self, ranks: Sequence[int]) -> None:
        """Make the given blocked ranks recheck the events that they wait for. Call inside `exclusive`."""

    @abstractmethod
    def wait(self, comm: Comm, event: WaitEvent) -> None:
        """Block the calling rank until ``event`` occurs. Call outside `exclusive`."""

    def communicator(self, rank: int) -> Comm:
        """Return the communicator of ``rank``."""
        return self.join(self.everyone, rank)

    def abort(self, rank: int | None, reason: str) -> None:
        """Record that ``rank`` (None: the caller of `run`) has failed; waiting peers raise `PeerLost`."""
        with self.exclusive():
            if self.failure is None:
                self.failure = rank, reason
            self.wake(range(self.size))

    def make_abort_error(self, comm: Comm, doing: str) -> CommunicationError:
        """Build the `PeerLost` error that a rank raises when it finds that the run has been aborted."""
        peer, reason = self.failure or (None, "")
        error = PeerLost(comm.world_rank, peer, comm.step, doing)
        error.add_note(reason)
        return error

    # -- running a function on every rank --------------------------------------------------------------------------

    def run(self, fn: Callable[..., Any], *args: Any) -> list[Any]:
        """Run ``fn(comm, *args)`` on every rank, each in its own thread; return the results in rank order.

        The error of the first rank that fails is raised here, and `PeerLost` ends the others. A `CommunicationError` is
        raised as it is, since it names its ranks; any other error becomes a `WorkerFailed` with the original as its
        cause.
        """
        if self.failure is not None:
            raise CommunicationError(f"this world was ended ({self.failure[1]}); make a new one for another run")
        outcomes: queue.SimpleQueue[tuple[int, Any, BaseException | None, int | None]] = queue.SimpleQueue()

        def body(rank: int) -> None:
            comm = self.communicator(rank)
            self._enter(rank)
            try:
                outcomes.put((rank, fn(comm, *args), None, None))
            except BaseException as e:
                # Report first, then abort: so the cause leaves the queue before its consequences.
                outcomes.put((rank, None, e, comm.step))
                self.abort(rank, f"{type(e).__name__}: {e}")
            finally:
                self._leave(rank)

        threads = [threading.Thread(target=body, args=(r,), name=f"rank {r}", daemon=True) for r in range(self.size)]
        results: dict[int, Any] = {}
        failed: tuple[int, BaseException, int | None] | None = None
        try:
            for thread in threads:
                thread.start()
            self._open()
            give_up_at = math.inf
            while len(results) < self.size:
                remaining_s = None if failed is None else max(0.0, give_up_at - time.monotonic())
                rank, results[rank], error, step = outcomes.get(timeout=remaining_s)
                if error is not None and failed is None:
                    failed = (rank, error, step)
                    give_up_at = time.monotonic() + self.timeout_s
        except queue.Empty:
            pass  # a rank still computes and has not noticed: it is a daemon thread, and the cause is known
        except BaseException:
            self.abort(None, "the run was interrupted")
            for thread in threads:
                if thread.is_alive():
                    thread.join(timeout=1.0)  # a rank that is inside an operation ends at once
            raise
        else:
            for thread in threads:
                thread.join()
            self.common.clear()
        if failed is None:
            return [results[rank] for rank in range(self.size)]
        rank, error, step = failed
        if isinstance(error, CommunicationError):
            raise error
        raise WorkerFailed(
            rank, step, f"{type(error).__name__}: {error}", "".join(traceback.format_exception(error))
        ) from error

    def _enter(self, rank: int) -> None:
        """Handle the start of ``rank``'s thread; does nothing by default."""
        return

    def _leave(self, rank: int) -> None:
        """Handle the end of ``rank``'s thread; does nothing by default."""
        return

    def _open(self) -> None:
        """Begin the run once all threads have started; does nothing by default."""
        return
