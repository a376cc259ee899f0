"""What the ranks of torch's launcher leave in the command's folder, so that it can name one cause of a failure.

A rank loads this before its script, so it imports the rest only when it has failed.
"""

import contextlib
import io
import json
import os
import sys
import threading
import zlib
from pathlib import Path
from types import TracebackType
from typing import Any

from manyhands._internal.host.process_control import leave_terminal
from manyhands.errors import BadInput
from manyhands.launch.script.script_end import has_ended_script
from manyhands.launch.supervision.processes import set_killed_with_parent


def attach(folder: str) -> None:
    """Make this rank end with its launcher, and leave an uncaught error to it."""
    rank, pid, plain_show = int(os.environ["RANK"]), os.getpid(), sys.excepthook

    def show(kind: type[BaseException], error: BaseException, entry: TracebackType | None) -> None:
        is_last = os.getpid() == pid and has_ended_script(entry)
        is_told = is_last and (isinstance(error, KeyboardInterrupt) or note_failure(folder, rank, error))
        if not is_told or sum(not x.daemon for x in threading.enumerate()) > 1:  # Python may wait long for a thread
            plain_show(kind, error, entry)

    set_killed_with_parent(True)
    leave_terminal()
    if isinstance(sys.stdout, io.TextIOWrapper):  # torch starts Python unbuffered, which mixes the words of ranks
        sys.stdout.reconfigure(line_buffering=True, write_through=False)
    sys.excepthook = show


def note_failure(folder: str, rank: int, error: BaseException) -> bool:
    """Leave an error for the launcher; return whether that is possible."""
    with contextlib.suppress(OSError, ImportError, RuntimeError):
        from manyhands.launch.supervision.failures import describe_failure

        with Path(folder, "failures").open("ab", 0) as file:  # in the order in which they happen
            file.write(json.dumps(vars(describe_failure(rank, None, error)), default=str).encode() + b"\n")
        return True
    return False


def claim_rank(folder: str, owner: int, place: str) -> None:
    """Raise `BadInput` if the children of two ranks take the same ``place`` in a process group."""
    path = Path(folder, f"{zlib.crc32(place.encode())}.claim")
    with contextlib.suppress(FileExistsError):
        path.symlink_to(str(owner))
    if str(path.readlink()) != str(owner):
        error = BadInput(
            "The script starts its own ranks, so several workers would each start all of them. Start it once, with: "
            "manyhands accelerate SCRIPT"
        )
        note_failure(folder, owner, error)
        raise error


def read_failures(folder: Path) -> list[dict[str, Any]]:
    """Return the fields of each `FailureReport`, the earliest first."""
    failures = []
    with contextlib.suppress(OSError, ValueError):
        for line in (folder / "failures").read_bytes().splitlines():
            failures.append(json.loads(line))
    return failures
