"""Notices which of some files a script opens, in any program. It uses Linux's inotify, and elsewhere notices none."""

import contextlib
import itertools
import os
import struct
import sys
from collections.abc import Sequence

from manyhands.scripts.workspace.libc import call_libc
from manyhands.scripts.workspace.paths import is_own, iter_entries
from manyhands.scripts.workspace.places import list_temporary_folders
from manyhands.scripts.workspace.plan import WorkspacePlan
from manyhands.scripts.workspace.snapshot import get_home

_OPEN, _ONCE = 0x20, 0x80000000  # of linux/inotify.h
#: Each costs a trial a few microseconds.
MAX_WATCHED = 300


def choose_watched(plan: WorkspacePlan, shared: Sequence[str]) -> list[str]:
    """Return the files beyond the snapshot that a trial is most likely to read."""
    seeds = (x for x in plan.seeds if is_own(plan.places, x) and x not in (get_home(), *list_temporary_folders()))
    named = [*seeds, *map(os.path.realpath, shared)]
    inner = (os.path.realpath(x) for y in named for x in itertools.islice(iter_entries(y), MAX_WATCHED // 3))
    paths = (x for x in (*named, *inner, *plan.snapshot.others) if x not in plan.snapshot.files and os.path.isfile(x))
    return list(itertools.islice(paths, MAX_WATCHED))


class OpenWatch:
    """The script's process calls `begin` between its fork and its start, since an overlay has files of its own."""

    def __init__(self, paths: Sequence[str]) -> None:
        self._paths = paths
        is_needed = paths and sys.platform == "linux"
        self._events = call_libc("inotify_init1", os.O_NONBLOCK | os.O_CLOEXEC) if is_needed else -1
        self._numbers, self._writing = os.pipe()
        self._watches: list[int] | None = None
        self._opened: set[int] = set()

    def begin(self) -> None:
        """Watch the files as this process sees them."""
        numbers = [
            call_libc("inotify_add_watch", self._events, x, _OPEN | _ONCE) for x in self._paths if self._events >= 0
        ]
        os.write(self._writing, struct.pack(f"{len(numbers)}i", *numbers))

    def list_opened(self) -> list[str]:
        """Return the paths that have been opened so far. Call it in a process that ends with the script."""
        if self._watches is None:
            os.close(self._writing)
            self._watches = list(memoryview(os.read(self._numbers, 2**16)).cast("i"))
        with contextlib.suppress(OSError):
            events = struct.iter_unpack("iIII", os.read(self._events, 2**16))
            self._opened.update(number for number, kind, _, _ in events if kind & _OPEN)
        return [path for path, number in zip(self._paths, self._watches, strict=False) if number in self._opened]
