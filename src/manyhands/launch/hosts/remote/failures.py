"""Report a rank's error to the supervisor, which prints the cause of a failure once for all ranks."""

import os
from pathlib import Path

from manyhands.errors import CommunicationError, DeadlineExceeded, ManyhandsError, PeerLost, WorkerFailed
from manyhands.launch.hosts.events import notify_supervisor
from manyhands.launch.supervision.failures import describe_failure

#: How far the chain of an error's causes is followed.
_MAX_CAUSES = 5


def report_failure(error: BaseException, step: int | None = None, *, may_be_caught: bool = False) -> int:
    """Send the notice ``failure``, or ``suspect`` for an error that a script may catch; return the exit status.

    An error ``is_secondary`` if it only says that another rank or a link has failed.
    """
    report = describe_failure(int(os.environ["RANK"]), step, error)
    own = (
        error if isinstance(error, ManyhandsError) else WorkerFailed(report.rank, step, report.reason, report.traceback)
    )
    where = f"\n\nWhere it failed:\n{own.traceback.rstrip()}" if isinstance(own, WorkerFailed) and own.traceback else ""
    is_secondary = isinstance(error, PeerLost | DeadlineExceeded) or type(error) is CommunicationError
    if not (may_be_caught and is_secondary):
        notify_supervisor(
            "suspect" if may_be_caught else "failure",
            message=f"{own}{where}",
            error_class=report.kind or type(error).__name__,
            status=own.exit_code,
            is_secondary=is_secondary,
            missing=_find_missing_file(error),
        )
    return own.exit_code


def _find_missing_file(error: BaseException | None) -> str | None:
    """Return the file whose absence has caused an error, from the working folder; empty if the error does not say."""
    for _ in range(_MAX_CAUSES):
        if isinstance(error, ModuleNotFoundError) and error.name:
            return f"{error.name.replace('.', '/')}.py"
        if isinstance(error, FileNotFoundError):
            if not isinstance(error.filename, str | os.PathLike):
                return ""
            path = Path(error.filename)
            return str(path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path)
        error = None if error is None else error.__cause__ or error.__context__
    return None
