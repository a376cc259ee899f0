"""Workers inside this process: the process itself, or threads of it."""

import contextlib
from collections.abc import Collection
from typing import Any

from manyhands._internal.host.process_memory import Allocator, use_allocator
from manyhands._internal.registry import import_object
from manyhands.communication.communicator import Communicator
from manyhands.communication.transport import Transport
from manyhands.errors import ManyhandsError, WorkerFailed
from manyhands.launch.groups.base import ReportCallback, WorkerGroup
from manyhands.launch.interruption import HaltState, halt_together
from manyhands.launch.supervision.failures import format_user_traceback
from manyhands.launch.worker_process import WorkerContext


class InProcessGroup(WorkerGroup):
    """A worker group inside the calling process: either a single worker, or one thread per worker."""

    def __init__(
        self, transport: type[Transport], size: int, *, allocator: Allocator, threads: int, timeout_s: float, live: Any
    ) -> None:
        super().__init__(transport.name, size)
        self._kind, self._timeout_s = transport, timeout_s
        self._threads, self._live = threads, live
        self._closing = contextlib.ExitStack()
        self._allocator = self._closing.enter_context(
            use_allocator(allocator if transport.is_single_worker() else "plain")
        )
        self._halts = [HaltState() for _ in range(size)]

    def halt(self) -> bool:
        return halt_together(self._halts)

    def close(self) -> None:
        self._closing.close()

    def run(
        self,
        job: str,
        *arguments: Any,
        report: ReportCallback | None = None,
        deadline_s: float | None = None,
        may_lose: Collection[int] = (),
    ) -> list[Any]:
        """Run the job in the calling thread, or on new threads that end before this method returns or raises.

        ``deadline_s`` is ignored: a thread cannot be ended from outside. The waits inside have their own deadlines.
        """
        import torch

        function = import_object(job, kind="job")

        def work(comm: Communicator) -> Any:
            send = (lambda value: report(comm.rank, value)) if report else (lambda _: None)
            member = WorkerContext(
                comm, self._live, report=send, allocator=self._allocator, halt=self._halts[comm.rank]
            )
            return function(member, *arguments)

        world = self._kind.world(self.size, timeout_s=self._timeout_s)
        threads_before = torch.get_num_threads()
        torch.set_num_threads(self._threads)
        try:
            with torch.random.fork_rng(devices=[]):
                return world.run(work)
        except WorkerFailed as e:
            if isinstance(e.__cause__, ManyhandsError):
                raise e.__cause__ from None
            if e.__cause__ is not None:
                e.traceback = format_user_traceback(e.__cause__)
            raise
        finally:
            torch.set_num_threads(threads_before)
