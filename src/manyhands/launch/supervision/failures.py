"""Report a worker that fails or dies, and find which failure of several is the cause.

A worker that raises sends its error with its traceback; for one that is killed the launcher finds the exit status. The
others then fail as well, or wait in vain. The user sees the first cause, once.
"""

import signal
import traceback
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NoReturn

from manyhands import errors
from manyhands._internal.host.exit_codes import describe_exit_code
from manyhands.errors import ManyhandsError, PeerLost, WorkerFailed
from manyhands.launch.script.script_end import count_enclosing_frames
from manyhands.launch.transfer.messages import message_type

#: Files of ours that only pass on calls of a user's code.
_FORWARDING_FILES = (
    "launch/worker_process.py",
    "launch/groups/in_process.py",
    "api/tasks/user_objects.py",
    "api/plans/resolve_plan.py",
    "launch/script_worker.py",
    "launch/script/script_end.py",
    "scripts/run/job.py",
    "scripts/run/rank.py",
    "cli/hosts/rank.py",
    "cli/__init__.py",
    "scripts/user_loop/step/torch_hooks.py",
    "_internal/factories.py",
    "tasks/data/loading.py",
    "tasks/models/factory.py",
)


@message_type
@dataclass(frozen=True, kw_only=True)
class FailureReport:
    """A description of a worker's exception or death."""

    rank: int
    step: int | None
    reason: str
    peer_lost: bool = False  # the worker failed only because another one did
    kind: str | None = None  # the class in `errors`, if the exception is one of ours
    details: dict[str, Any] = field(default_factory=dict)  # the attributes of that exception
    traceback: str = ""


def describe_failure(rank: int, step: int | None, error: BaseException) -> FailureReport:
    """Return an exception in a form that can be sent to another process."""
    return FailureReport(
        rank=rank,
        step=step,
        reason=str(error) if isinstance(error, ManyhandsError) else f"{type(error).__name__}: {error}",
        peer_lost=isinstance(error, PeerLost),
        kind=get_error_class_name(error),
        details=error.details() if isinstance(error, ManyhandsError) else {},
        traceback=format_user_traceback(error),
    )


def make_exit_error(rank: int, code: int) -> WorkerFailed:
    """Return the error for a script's process that has ended with an exit code other than 0."""
    error = WorkerFailed(rank, None, f"its {'script' if code > 0 else 'process'} {describe_exit_code(code)}")
    error.exit_code = max(code, 1)
    return error


def format_user_traceback(error: BaseException) -> str:
    """Format the traceback of ``error``, omitting the manyhands and importlib frames that only forward a call."""
    passing_files = {str(Path(__file__).parents[2] / name) for name in _FORWARDING_FILES}
    passing_files |= {"<frozen importlib._bootstrap>", "<frozen importlib._bootstrap_external>"}
    frames = traceback.TracebackException.from_exception(error)
    del frames.stack[: count_enclosing_frames(error)]
    frames.stack = traceback.StackSummary.from_list([f for f in frames.stack if f.filename not in passing_files])
    return "".join(frames.format())


def raise_cause(failures: Sequence[FailureReport]) -> NoReturn:
    """Raise the root cause of ``failures``, preferring a rank's own error to its peers' `PeerLost` errors."""
    own = [f for f in failures if not f.peer_lost]
    cause = (own or list(failures))[0]
    step = cause.step
    if step is None:
        # A killed worker cannot say where it was; its peers can.
        step = next((f.step for f in failures if f.step is not None), None)
    if cause.kind is not None and not cause.peer_lost:
        error = rebuild_error(cause.kind, cause.reason)
        error.__dict__.update(cause.details)
        raise error
    raise WorkerFailed(cause.rank, step, cause.reason, cause.traceback)


def check_silent_exits(failures: Sequence[FailureReport], exit_codes: Mapping[int, int]) -> None:
    """Raise the error of a rank that has died without a report, if the ``failures`` may be the consequences."""
    silent = {rank: code for rank, code in exit_codes.items() if all(rank != failure.rank for failure in failures)}
    rank = min(silent, key=lambda rank: silent[rank] == -signal.SIGTERM, default=None)  # how the launcher ends the rest
    is_consequence = all(x.peer_lost or x.reason.startswith(("RuntimeError", "Dist")) for x in failures)
    if rank is not None and is_consequence and (silent[rank] != -signal.SIGTERM or not failures):
        raise make_exit_error(rank, silent[rank]) from None


def get_error_class_name(error: BaseException) -> str | None:
    """Return the name of the nearest class in manyhands' `errors` module of which ``error`` is an instance, or None.

    A user's class that only has the same name as one of ours does not count.
    """
    return next((c.__name__ for c in type(error).__mro__ if getattr(errors, c.__name__, None) is c), None)


def rebuild_error(kind: str, message: str) -> ManyhandsError:
    """Rebuild an error that was received from another process from its class name and message."""
    error_class: type[ManyhandsError] = getattr(errors, kind)
    error = error_class.__new__(error_class)
    Exception.__init__(error, message)
    return error
