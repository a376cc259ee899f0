"""The interface of a worker group."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection
from typing import Any, Self

ReportCallback = Callable[[int, Any], None]


class WorkerGroup(ABC):
    """A group of ``size`` workers that run jobs together."""

    def __init__(self, transport: str, size: int) -> None:
        self.transport = transport
        self.size = size
        self.lost: set[int] = set()  # ranks that were killed while the others went on
        #: Called a few times a second while worker processes do a job, unless they are halting or pausing.
        self.poll: Callable[[], None] | None = None

    @abstractmethod
    def run(
        self,
        job: str,
        *arguments: Any,
        report: ReportCallback | None = None,
        deadline_s: float | None = None,
        may_lose: Collection[int] = (),
    ) -> list[Any]:
        """Call ``module:function`` as ``function(member, *arguments)`` on every worker; return results in rank order.

        Raises `WorkerFailed` (or the worker's own `ManyhandsError`) if a worker fails; the group is then closed.

        report      called as ``report(rank, value)`` with values that workers send on the way
        deadline_s  ends a job that takes longer. Ignored by workers inside this process (single, threads, simulated),
                    which cannot be ended
        may_lose    ranks without which the group goes on if they are killed, on shared and gloo; their result is None.
                    Elsewhere, and if a worker raises, the group is notified and ends
        """

    def halt(self) -> bool:
        """Ask the workers to end the current job together, before a step that none has begun (`interruption`).

        Call it from a signal handler. False: no worker has begun a step, or they cannot be asked.
        """
        return False

    def pause(self) -> None:
        """Ask the workers to stop so that another worker group can take over the run (`HaltState.pauses`).

        Call it from `poll`. It is ignored before the first step.
        """
        return

    def end_pause(self) -> None:
        """Note that the workers go on with their job after a `pause`, so that they can be asked again."""
        return

    def end_within(self, seconds: float) -> None:
        """Set the current job's deadline, which holds even if a worker fails. Ignored by in-process workers."""
        return

    @property
    def pids(self) -> list[int]:
        """Process ids of the workers; empty if they are threads."""
        return []

    def request_exit(self) -> None:
        """Ask the workers to exit without waiting for them, so that several groups can shut down concurrently."""
        return

    def close(self) -> None:
        """End the workers. Safe to call twice."""
        return

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
