"""Lets other processes see whether a command runs a sweep, and which trials it has under way.

Even a moment's test of the folder's lock could keep a starting command out. So the command also locks a file that
decides nothing, and for which it waits. Where locks do not reach the reader, the age of that file stands in.
"""

import contextlib
import json
import math
import os
import re
import socket
import time
from collections.abc import Sequence
from typing import NamedTuple

import psutil

from manyhands._internal.host.file_system import lock_file
from manyhands._internal.host.folder_lock import LOCK_FILE
from manyhands.scripts.sweep.folder import SweepFolder

_FILE = ".manyhands-progress"
LOCK_TIMEOUT_S = 1.0
#: The command writes the file at least that often, and counts as gone after the second time.
WRITE_EVERY_S, SILENT_AFTER_S = 5.0, 60.0


class CommandState(NamedTuple):
    """How many trials are ``running``, and their numbers if the command knows those."""

    host: str = ""
    running: int = 0
    held: Sequence[int] = ()


class CommandPresence:
    """The command's side. Of several that follow one job array, only the first holds the file. Nothing here raises."""

    def __init__(self, folder: SweepFolder) -> None:
        self._path = folder.path / _FILE
        self._descriptor = -1
        self._state: CommandState | None = None
        self._write_at = 0.0

    @property
    def is_held(self) -> bool:
        """Whether this is the command that others see."""
        return self._descriptor >= 0

    def begin(self) -> None:
        """Take the file."""
        with contextlib.suppress(OSError):  # a file system may have no locks
            self._descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT, 0o644)
            if not lock_file(self._descriptor, timeout_s=LOCK_TIMEOUT_S):
                self._close()
        self.note(0, ())

    def note(self, running: int, held: Sequence[int]) -> None:
        """Store the state if it is new, or if that is due."""
        state = CommandState(socket.gethostname(), running, list(held))
        if self.is_held and (state != self._state or time.monotonic() >= self._write_at):
            self._state = state
            self._write_at = time.monotonic() + WRITE_EVERY_S
            with contextlib.suppress(OSError):  # readers take only the first line
                os.pwrite(self._descriptor, f"{json.dumps(state)}\n".encode(), 0)

    def end(self) -> None:
        """Empty the file and release it."""
        if self.is_held:
            with contextlib.suppress(OSError):
                os.ftruncate(self._descriptor, 0)
            self._close()

    def _close(self) -> None:
        os.close(self._descriptor)
        self._descriptor = -1


def find_command(folder: SweepFolder, now_s: float) -> CommandState | None:
    """Return the state of the command that runs or follows a sweep; None if there is none."""
    with contextlib.suppress(OSError), open(folder.path / _FILE, "rb") as file:
        state, is_locked = CommandState(), None
        with contextlib.suppress(ValueError, TypeError):
            state = CommandState(*json.loads(file.readline()))
        with contextlib.suppress(OSError):
            is_locked = not lock_file(file.fileno(), shared=True)
        is_recent = bool(state.host) and now_s - os.fstat(file.fileno()).st_mtime < SILENT_AFTER_S
        if is_locked or (is_recent and (is_locked is None or state.host != socket.gethostname())):
            return state
    return CommandState() if _has_local_owner(folder) else None


def has_left(spool: SweepFolder, now_s: float) -> bool:
    """Return whether the runner of a spool has shown its presence, and is gone."""
    return (spool.path / _FILE).exists() and find_command(spool, now_s) is None


def _has_local_owner(folder: SweepFolder) -> bool:
    """Return whether the process that the folder's lock names is alive here, as before and after its trials."""
    with contextlib.suppress(OSError, ValueError, psutil.Error):
        lock = folder.path / LOCK_FILE
        if (named := re.fullmatch(r"process (\d+) on (.*)", lock.read_text())) and named[2] == socket.gethostname():
            process = psutil.Process(int(named[1]))
            # A younger process has only inherited the number. The time of a start is known to about a second.
            return process.status() != psutil.STATUS_ZOMBIE and process.create_time() < lock.stat().st_mtime + 2
    return False


def estimate_left_s(mean_s: float, elapsed_s: Sequence[float | None], waiting: int) -> float:
    """Return the time until all trials have ended, if each takes the mean and follows one of those that run.

    A running trial whose ``elapsed_s`` is unknown counts as half done.

    >>> estimate_left_s(10, [2, 9], 0), estimate_left_s(10, [2, 9], 1), estimate_left_s(10, [2, 9], 4)
    (8, 11, 28)
    """
    left_s = sorted(mean_s / 2 if x is None else max(mean_s - x, 0) for x in elapsed_s)
    return max(x + mean_s * math.ceil((max(waiting, 0) - index) / len(left_s)) for index, x in enumerate(left_s))
