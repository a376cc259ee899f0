"""The messages between the launcher and a worker process.

    worker → launcher   `WorkerHello` (only under mpiexec), `WorkerReady`
    launcher → worker   `StartJob`, and the job's arguments
    worker → launcher   any number of `JobReport`, then `JobResult` or `JobFailed`
    launcher → worker   the next job, or `EndWorker`

During a job the launcher may send `HALT`, to which each worker answers with `StepBegun`. It then sends `HALT` or
`PAUSE` followed by a step (`interruption`). These are raw bytes, which the worker's reader thread handles by itself.
"""

from dataclasses import dataclass
from typing import Any

from manyhands.launch.supervision.failures import FailureReport
from manyhands.launch.transfer.messages import message_type

#: Alone, asks which step a worker has begun; followed by a step, ends the run before that step. Encoded messages begin
#: with a length instead.
HALT = b"halt"
#: Followed by a step, stops the run before that step so that another worker group can continue it.
PAUSE = b"pause"


@message_type
@dataclass(frozen=True)
class StartJob:
    """Asks a worker to run a job function. The arguments follow separately, as the job's module defines their types."""

    function: str  # module:function


@message_type
@dataclass(frozen=True)
class EndWorker:
    """Asks a worker to exit."""


@message_type
@dataclass(frozen=True)
class WorkerHello:
    """Identifies a process that mpiexec has started."""

    rank: int
    pid: int


@message_type
@dataclass(frozen=True)
class WorkerReady:
    """The worker has joined its group and waits for a job."""


@message_type
@dataclass(frozen=True)
class JobReport:
    """A value that a running job has passed to `WorkerContext.report`."""

    value: Any


@message_type
@dataclass(frozen=True)
class JobResult:
    """The return value of a job."""

    value: Any


@message_type
@dataclass(frozen=True)
class JobFailed:
    """Tells the launcher that a job, or the worker's start-up, has raised an exception."""

    report: FailureReport
    is_final: bool = True  # False: sent early by `WorkerContext.report_failure`, while the job still cleans up


@message_type
@dataclass(frozen=True)
class StepBegun:
    """A worker's reply to a halt request: the last training step that it has begun (`HaltState.ask`)."""

    step: int
