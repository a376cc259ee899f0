"""The files in a run's ``status/`` folder, which workers replace once a second and ``manyhands watch`` reads.

``run.json`` is an `AttemptRecord`, and ``worker-3.json`` the newest `WorkerRecord` of rank 3. Every ``time_s`` is read
from the clock of rank 0's host. Nothing here imports torch.
"""

import contextlib
import dataclasses
import functools
import json
import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from types import UnionType
from typing import Any, Literal, cast, get_args, get_origin, get_type_hints

from manyhands._internal.files import parse_json, read
from manyhands._internal.host import file_system
from manyhands._internal.host.identity import is_launched_by_hosts
from manyhands._internal.number_checks import MAX_INTEGER
from manyhands._internal.own_files import find_files, is_foreign
from manyhands.errors import ManyhandsError, shorten

STATUS_FOLDER, ATTEMPT_FILE = "status", "run.json"
MAX_ERROR_LENGTH = 600

#: ``done``: this worker has taken its last step. The later states are those of the whole run; it is ``starting`` again
#: when it has been handed to a larger group.
WorkerState = Literal["running", "done", "finished", "interrupted", "failed", "starting"]


@dataclass(frozen=True, kw_only=True)
class AttemptRecord:
    """One attempt at a run: the steps of one group of workers. A resume or a restart begins another."""

    id: str
    time_s: float
    hosts: list[str]  # of each rank
    strategy: str
    transport: str
    is_lockstep: bool  # workers exchange in every step
    separates_wait: bool  # the transport can tell waiting for a peer from moving data
    split: str  # the mesh, if the model is partitioned
    is_user_loop: bool
    may_restart: bool  # a supervisor may start another attempt after a failure
    total_steps: int | None = None
    time_limit_s: float | None = None  # the training time that was left at the start
    state: WorkerState = "running"  # as the launcher saw it; it may have killed the workers before they could report
    error: str = ""


@dataclass(frozen=True)
class PhaseTotals:
    """How one worker has spent the time of some steps. The phases add up to the elapsed time."""

    steps: int
    fetch_s: float
    compute_s: float  # whatever the other phases leave: also the update, compression, callbacks and the user's code
    exchange_s: float
    wait_s: float
    evaluation_s: float
    checkpoint_s: float


@dataclass(frozen=True, kw_only=True)
class WorkerRecord:
    """One report of one worker."""

    attempt: str
    rank: int
    time_s: float
    state: WorkerState
    error: str
    step: int
    since_step_s: float  # since the last step ended, or since the start
    #: If no step has ended since the last report: whether the worker is inside a call to its transport, and otherwise
    #: what it does, such as ``evaluation`` or ``data.py:12 in __getitem__``.
    is_waiting: bool
    activity: str
    recent: PhaseTotals | None  # None before the second step
    total: PhaseTotals | None
    memory_B: int
    gpu_memory_B: int
    lost: list[int]  # the ranks without which the run continues


def get_status_path(folder: Path, rank: int | None = None) -> Path:
    """Return the file of a worker in the run's ``folder``, or without ``rank`` the file of the attempt."""
    return folder / STATUS_FOLDER / (ATTEMPT_FILE if rank is None else f"worker-{rank}.json")


def list_foreign_status(folder: Path) -> list[Path]:
    """Return the user's files that a run's reports would replace or remove."""
    paths = find_files(folder / STATUS_FOLDER, ATTEMPT_FILE, "worker-*.json")
    return [path for path in paths if is_foreign(path, "time_s", "state", "error", may_be_damaged=True)]


def encode_record(record: AttemptRecord | WorkerRecord) -> bytes:
    """Return a record as JSON."""
    return json.dumps(record, default=vars).encode()


def write_record(folder: Path, record: AttemptRecord | WorkerRecord) -> bool:
    """Replace the record's file atomically; return False, and leave the old file, if that fails.

    Unlike `open_atomic` it does not force the file to disk, which would be felt once a second on every worker.
    """
    path = get_status_path(folder, record.rank if isinstance(record, WorkerRecord) else None)
    new_path = path.with_name(f".{path.name}")
    try:
        new_path.write_bytes(encode_record(record))
        file_system.retry_while_open(new_path.replace, path)
    except OSError:
        with contextlib.suppress(OSError):
            new_path.unlink()
        return False
    return True


def read_record[RecordT: (AttemptRecord, WorkerRecord)](kind: type[RecordT], path: Path) -> RecordT | None:
    """Read a record; return None if the file is missing or damaged."""
    try:
        return parse_record(kind, read(path))
    except OSError, ValueError:
        return None


def parse_record[RecordT: (AttemptRecord, WorkerRecord)](kind: type[RecordT], text: str) -> RecordT:
    """Parse a record, ignoring unknown keys; raise `ValueError` if a field is missing or has another type."""
    return cast(RecordT, _convert(kind, parse_json(text)))


_get_field_types = functools.cache(get_type_hints)


def _convert(kind: Any, value: Any) -> Any:
    origin, options = get_origin(kind), get_args(kind)
    if origin is UnionType:  # with None
        return None if value is None else _convert(options[0], value)
    if origin is list and isinstance(value, list):
        return [_convert(options[0], item) for item in value]
    if isinstance(kind, type) and dataclasses.is_dataclass(kind) and isinstance(value, dict):
        return kind(**{name: _convert(hint, value.get(name)) for name, hint in _get_field_types(kind).items()})
    if kind is float and isinstance(value, int | float) and abs(value) <= MAX_INTEGER:  # so it is finite
        return value
    if (origin is Literal and value in options) or (kind in (int, str, bool) and type(value) is kind):
        return value
    raise ValueError(f"{value!r} is no {kind}")


def describe_end(error: BaseException | None) -> tuple[WorkerState, str]:
    """Return the state of a run that has ended with ``error``, and its message."""
    if error is None:
        return "finished", ""
    if isinstance(error, KeyboardInterrupt):
        return "interrupted", ""
    text = str(error) if isinstance(error, ManyhandsError) else f"{type(error).__name__}: {error}"
    return "failed", shorten(text, MAX_ERROR_LENGTH)


def record_end(folder: Path, error: BaseException | None) -> None:
    """Record in the folder's attempt, if it has one, that the run has finished or has ended with ``error``."""
    if (attempt := read_record(AttemptRecord, get_status_path(folder))) is not None:
        state, message = describe_end(error)
        write_record(
            folder, dataclasses.replace(attempt, state=state, error=message, may_restart=is_launched_by_hosts())
        )


@contextlib.contextmanager
def record_failure(out: str | os.PathLike[str] | None) -> Iterator[None]:
    """Record an error or interruption of the block, which launches workers, if they have begun an attempt."""
    if out is None:
        yield
        return
    path = get_status_path(Path(out))
    earlier = read_record(AttemptRecord, path)
    try:
        yield
    except BaseException as e:
        if read_record(AttemptRecord, path) != earlier:
            record_end(Path(out), e)
        raise
