"""What the workers of `manyhands run` tell their launcher about a script that calls `mh.join`."""

from dataclasses import dataclass
from typing import Literal

from manyhands.errors import OutOfStep, WorkerFailed
from manyhands.launch.supervision.failures import FailureReport
from manyhands.launch.transfer.messages import message_type


@message_type
@dataclass(frozen=True)
class WorkerStage:
    """How far a script has come. It ``exits`` by ``sys.exit(0)``, and is ``stranded`` if it has lost another worker."""

    name: Literal["begins", "joins", "exits", "ends", "stranded"]


@message_type
@dataclass(frozen=True)
class ErrorLine:
    """A line of standard error."""

    text: str


class ScriptProgress:
    """The launcher's view of each worker's script, built from the workers' reports."""

    def __init__(self) -> None:
        #: For each worker whose script has begun, how often it has joined.
        self.joins: dict[int, int] = {}
        #: The first error that has closed a worker. Its script may catch it, or clean up for long.
        self.first_failure: WorkerFailed | None = None
        #: The workers that have failed only because they lost another.
        self.stranded: set[int] = set()
        #: Whether the script has called ``sys.exit(0)``, as after --help.
        self.has_exited = False
        self._ended: set[int] = set()

    def note(self, rank: int, report: WorkerStage | FailureReport) -> None:
        """Record a worker's progress report; raise if a worker waits in `join` for one whose script has ended."""
        match report:
            case WorkerStage("begins" | "joins"):
                self.joins[rank] = self.joins.get(rank, -1) + 1
            case WorkerStage("ends"):
                self._ended.add(rank)
            case WorkerStage("exits"):
                self.has_exited = True
            case WorkerStage("stranded"):
                self.stranded.add(rank)
            case FailureReport(step=step, reason=reason, traceback=traceback):
                self.first_failure = self.first_failure or WorkerFailed(rank, step, reason, traceback)
        for left in self._ended:
            if waiting := [other for other, joins in self.joins.items() if joins > self.joins[left]]:
                raise OutOfStep(
                    f"Worker {min(waiting)} calls mh.join(), but worker {left} has ended its script. All workers have "
                    "to join equally often. Join first, and decide together with `if worker.any(…):`."
                )
