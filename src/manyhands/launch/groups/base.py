"""The interface of a team: ``size`` workers that do jobs together."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection
from typing import Any

Report = Callable[[int, Any], None]


class Team(ABC):
    """``size`` workers that do jobs together."""

    def __init__(self, transport: str, size: int) -> None:
        self.transport, self.size = transport, size
        self.lost: set[int] = set()  # ranks that were killed while the others went on
        #: Called a few times a second while worker processes do a job, unless they are halting or pausing.
        self.poll: Callable[[], None] | None = None

    @abstractmethod
    def run(
        self,
        job: str,
        *arguments: Any,
        report: Report | None = None,
        deadline_s: float | None = None,
        may_lose: Collection[int] = (),
    ) -> list[Any]:
        """Call ``module:function`` as ``function(member, *arguments)`` on every worker; return results in rank order.

        Raises `WorkerFailed` (or the worker's own `ManyhandsError`) if a worker fails; the team is then closed.

        report      called as ``report(rank, value)`` with values that workers send on the way
        deadline_s  ends a job that takes longer. Ignored by workers inside this process (single, threads, simulated),
                    which cannot be ended
        may_lose    ranks without which the team goes on if they are killed, on shared and gloo; their result is None.
                    Elsewhere, and if a worker raises, the team is told and ends
        """

    def halt(self) -> bool:
        """Ask the workers to end the current job together, before a step that none has begun (`interruption`).

        Call it from a signal handler. False: no worker has begun a step, or they cannot be asked.
        """
        return False

    def pause(self) -> None:
        """Like `halt`, but with `Halt.pauses`. Call it from `poll`; without effect until a worker has begun a step."""
        return

    def end_pause(self) -> None:
        """Note that the workers go on with their job after a `pause`, so that they can be asked again."""
        return

    def end_within(self, seconds: float) -> None:
        """Give the current job this long, also if a worker fails meanwhile. Ignored by workers inside this process."""
        return

    @property
    def pids(self) -> list[int]:
        """Process ids of the workers; empty if they are threads."""
        return []

    def dismiss(self) -> None:
        """Ask the workers to end without waiting, which `close` does; so several teams end at the same time."""
        return

    def close(self) -> None:
        """End the workers. Safe to call twice."""
        return

    def __enter__(self) -> Team:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
