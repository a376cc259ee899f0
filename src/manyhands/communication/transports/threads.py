"""Workers are threads of one process: "Method 1" of a parallel-SGD course project of 2018.

    world = ThreadsWorld(4)
    losses = world.run(worker, task)        # worker(comm, task) on four threads

Nothing is copied to start a worker, any object can be passed to one (also a model that cannot be imported), and common
memory is simply one tensor. The drawbacks: Python's interpreter lock lets only one worker at a time run Python, so
threads help only when operations are large; and all workers share torch's global random generator, so a model that
draws random numbers is not reproducible here.

Ranks run freely. Each sleeps on its own condition; all conditions share one lock, which is never held while data moves.
Every wait has a deadline and ends at once when the world is aborted.
"""

import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager

from manyhands.communication.transport import StartMethod, Transport
from manyhands.communication.transports.common.events import RankGroup, WaitEvent
from manyhands.communication.transports.common.in_process import InProcessCommunicator
from manyhands.communication.transports.common.world import World
from manyhands.errors import DeadlineExceeded


class Threads(Transport):
    """Threads that run at the same time."""

    name = "threads"
    start = StartMethod.THREADS
    shares_memory = True
    measurable = True

    @classmethod
    def notes(cls, workers: int, device: str, *, launched: bool) -> Iterator[str]:
        if workers > 1:
            yield (
                "threads share one random number generator and one interpreter lock: results repeat only for models "
                "that draw no random numbers (no dropout), and the Python part of a step does not run in parallel"
            )

    @classmethod
    def world(cls, size: int, *, timeout_s: float) -> ThreadsWorld:
        return ThreadsWorld(size, timeout_s=timeout_s)


class ThreadsCommunicator(InProcessCommunicator):
    """One worker's communicator; made by `ThreadsWorld.communicator`."""

    transport = Threads.name


class ThreadsWorld(World[InProcessCommunicator]):
    """A group of ``size`` ranks that run as concurrent threads, started by `run` or by the caller, whose threads then
    each take a `communicator`.

    In the second case, call `abort` from a thread that fails, so that its peers need not wait for their deadline.
    """

    def __init__(self, size: int, *, timeout_s: float = 60.0) -> None:
        super().__init__(size, timeout_s=timeout_s)
        self._lock = threading.Lock()
        self._conditions = [threading.Condition(self._lock) for _ in range(size)]

    def join(self, group: RankGroup, index: int) -> ThreadsCommunicator:
        return ThreadsCommunicator(self, group, index)

    def exclusive(self) -> AbstractContextManager[object]:
        """Return the lock that guards all ranks' collectives and mailboxes."""
        return self._lock

    def wake(self, ranks: Sequence[int]) -> None:
        """Wake the threads of the given ranks, so that they recheck the events that they wait for."""
        for rank in ranks:
            self._conditions[rank].notify_all()

    def wait(self, comm: InProcessCommunicator, event: WaitEvent) -> None:
        """Sleep until ``event`` is due, the world is aborted or the deadline has passed."""
        with self._lock:
            if event.get_ready_time() is not None:
                return
            end = time.monotonic() + comm.timeout_s
            with comm._count_wait_time():
                while event.get_ready_time() is None:
                    if self.failure is not None:
                        raise self.make_abort_error(comm, str(event))
                    remaining_s = end - time.monotonic()
                    if remaining_s <= 0:
                        event.give_up(comm.world_rank)
                        raise DeadlineExceeded(
                            comm.world_rank, event.describe_missing_ranks(), comm.step, comm.timeout_s, str(event)
                        )
                    self._conditions[comm.world_rank].wait(remaining_s)
