"""The transport for a single rank: collectives do nothing, and messages go to the rank itself.

So the serial program is the parallel one with one worker, and needs no branches.
"""

import contextlib
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any

from manyhands.communication.transport import StartMethod, Transport
from manyhands.communication.transports.common.events import RankGroup, WaitEvent
from manyhands.communication.transports.common.in_process import InProcessCommunicator
from manyhands.communication.transports.common.world import World
from manyhands.errors import CommunicationError, Deadlock, Problem, WorkerFailed


class Single(Transport):
    """The calling process is the only worker."""

    name = "single"
    start = StartMethod.CALLER
    devices = ("cuda", "cpu")
    shares_memory = True

    @classmethod
    def find_problem(cls, workers: int, *, gpus: int, shared_memory: bool) -> Problem | None:
        if workers == 1:
            return None
        request = f"transport=single with {workers} workers"
        return Problem(request, "single has only one worker.", "Use workers=1, or transport=auto.")

    @classmethod
    def world(cls, size: int, *, timeout_s: float) -> _SingleWorld:
        return _SingleWorld(size, timeout_s=timeout_s)


class SingleCommunicator(InProcessCommunicator):
    """The communicator of a group that has only one rank."""

    transport = Single.name

    def __init__(self, *, timeout_s: float = 60.0, within: tuple[_SingleWorld, RankGroup] | None = None) -> None:
        if within is None:
            world = _SingleWorld(1, timeout_s=timeout_s)
            within = world, world.everyone
        super().__init__(*within, 0)


class _SingleWorld(World[InProcessCommunicator]):
    """A world of one rank, in which waiting for an event that has not happened is a deadlock."""

    def join(self, group: RankGroup, index: int) -> InProcessCommunicator:
        return SingleCommunicator(within=(self, group))

    def run(self, fn: Callable[..., Any], *args: Any) -> list[Any]:
        """Run ``fn`` on the caller's own thread."""
        comm = self.communicator(0)
        try:
            return [fn(comm, *args)]
        except CommunicationError:
            raise
        except Exception as e:
            raise WorkerFailed(0, comm.step, f"{type(e).__name__}: {e}") from e

    def exclusive(self) -> AbstractContextManager[object]:
        return contextlib.nullcontext()

    def wake(self, ranks: Sequence[int]) -> None:
        return

    def wait(self, comm: InProcessCommunicator, event: WaitEvent) -> None:
        if event.get_ready_time() is None:
            raise Deadlock(f"rank 0 waits in {event}, and there is no other rank that could end it")
