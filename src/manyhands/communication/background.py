"""Runs blocking communication code in the background, while the rank goes on computing.

    queue = BackgroundQueue(comm)
    job = queue.submit(lambda: compressor.aggregate(x, queue.comm, state))
    …                       # training steps, and any collectives on ``comm``
    mean = job.collect()

A job is ordinary code with any number of collectives, so every compressor works unchanged. Jobs run one after the
other, and all ranks submit the same ones in the same order. Where they run depends on the transport:

    gloo          in a thread, over connections of their own
    simulations   at once, but their communication takes virtual time only if it is not over when the rank waits for it
    others        at once, so nothing overlaps

Guarantee: results and counted bytes depend neither on timing nor on where a job runs, provided that the caller leaves
the job's tensors alone until it has ended. Bytes are counted when the result is collected. Only the time for which the
rank is blocked counts as communication.
"""

import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable

from torch import Tensor

from manyhands.communication.communicator import DONE, Communicator, Work
from manyhands.communication.counting import CommCounters


class BackgroundRunner(ABC):
    """A base class of the communicators that can run jobs in the background."""

    @abstractmethod
    def split_for_background(self) -> Communicator:
        """Return the communicator that background jobs use, with the same ranks and mesh. Collective."""

    @abstractmethod
    def run_in_background(self, job: Callable[[], None], waiter: Communicator) -> Work:
        """Start ``job`` after all earlier ones; called on the communicator from `split_for_background`. Time spent in
        ``wait()`` is counted for ``waiter``.
        """


class BackgroundJob[T]:
    """A handle on a job of a `BackgroundQueue`, or on the ``result`` of one that ended earlier."""

    def __init__(self, comm: Communicator, result: T) -> None:
        self.result = result
        self.work: Work = DONE
        self.traffic = CommCounters()
        self._comm = comm

    def wait(self) -> T:
        """Block until the job has ended; return its result, or raise its error."""
        self.work.wait()
        return self.result

    def collect(self) -> T:
        """Wait for the job, add its traffic to the rank's counters, and return its result."""
        result = self.wait()
        self._comm.counters.add_traffic(self.traffic)
        self.traffic = CommCounters()
        return result


class BackgroundQueue:
    """Runs one rank's jobs in order, in the background where the transport can. Creating it is collective."""

    def __init__(self, comm: Communicator) -> None:
        self._foreground = comm
        #: The communicator that jobs must use.
        self.comm = comm.split_for_background() if isinstance(comm, BackgroundRunner) and comm.size > 1 else comm

    def move_for_job(self, x: Tensor) -> Tensor:
        """Return ``x`` on the device of jobs: a thread must not call into a GPU, which may be capturing a graph."""
        return x if self.comm is self._foreground else x.cpu()

    def submit[T](self, run: Callable[[], T]) -> BackgroundJob[T | None]:
        """Start ``run`` once the earlier jobs have ended. Collective."""
        comm = self.comm
        job: BackgroundJob[T | None] = BackgroundJob(self._foreground, None)

        def run_and_count() -> None:
            with comm.counters.divert_traffic(job.traffic):
                job.result = run()

        if isinstance(comm, BackgroundRunner) and comm.size > 1:
            job.work = comm.run_in_background(run_and_count, self._foreground)
        else:
            run_and_count()
        return job


class ThreadWork:
    """The `Work` of a job that runs in a new thread once ``previous`` has ended; it fails if that has.

    Its wait needs no deadline of its own, as every operation of the job has one.
    """

    def __init__(self, job: Callable[[], None], previous: ThreadWork | None, waiter: Communicator) -> None:
        self._waiter = waiter
        self._error: BaseException | None = None
        self._previous = previous
        self.thread = threading.Thread(target=self._run, args=(job,), name="background exchange", daemon=True)
        self.thread.start()

    def _run(self, job: Callable[[], None]) -> None:
        previous, self._previous = self._previous, None  # else the newest job would keep all earlier ones alive
        if previous is not None:
            previous.thread.join()
            self._error = previous._error
        if self._error is None:
            try:
                job()
            except BaseException as e:
                self._error = e

    def wait(self) -> None:
        if self.thread.is_alive():
            began = time.perf_counter()
            self.thread.join()
            self._waiter.counters.communicate_s += time.perf_counter() - began
        if self._error is not None:
            raise self._error
