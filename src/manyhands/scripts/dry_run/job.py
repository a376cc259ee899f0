"""Describes what a dry run does, and has the parts that all its jobs use in a worker."""

import contextlib
import dataclasses
import os
from collections.abc import Iterator, Sequence
from typing import Any

from manyhands._internal.registry import import_object
from manyhands.errors import WorkerFailed
from manyhands.launch.worker_process import WorkerContext
from manyhands.scripts.dry_run import protection

LAUNCHER_VARIABLES = "RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"


@dataclasses.dataclass(frozen=True)
class DryRunJob:
    """The context that encloses the script in each worker: ``module:function``, called with the worker's context and
    the ``arguments``. Ranks send it to each other, so it holds only plain values.
    """

    function: str
    arguments: list[Any]
    _: dataclasses.KW_ONLY
    #: Whether the script starts as under `manyhands accelerate`.
    is_accelerated: bool = False

    # On this machine:
    #: The options of the plan by which the workers start.
    options: dict[str, Any] = dataclasses.field(default_factory=dict)
    #: Whether a worker sees the others' writes.
    shares_files: bool = True

    # On the ranks of a launcher:
    #: The first keys of the reports after which a run goes on.
    interim: Sequence[str] = ()
    #: A folder in the scratch folder, which all hosts get. Its path there is the function's last argument.
    sent: str = ""


def run_protected(member: WorkerContext, folder: str, first_rank: int, job: str, arguments: list[Any]) -> Any:
    """Return the context of ``job`` for a worker that is in its workspace."""
    function = import_object(job, kind="job")
    protection.detach_worker(f"{folder}/output-{first_rank + member.comm.rank}")
    return function(member, *arguments)


def hide_launcher() -> None:
    """Remove the variables with which the script's libraries would join a launcher's ranks."""
    for name in LAUNCHER_VARIABLES:
        os.environ.pop(name, None)


@contextlib.contextmanager
def reject_exit(rank: int) -> Iterator[None]:
    """Turn a script's ``sys.exit`` into `WorkerFailed`, unless its status is 0."""
    try:
        yield
    except SystemExit as e:
        if e.code:
            raise WorkerFailed(rank, None, f"it exited with {e.code!r}") from None
