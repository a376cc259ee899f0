"""Inspect and end all descendants of this process, also those that have left its session or lost their parent.

That takes Linux. Elsewhere the rank starter ends only the process groups of its ranks.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import stat
import sys
import time
from collections import defaultdict
from collections.abc import Collection
from pathlib import Path

_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
#: How long killed processes get to vanish. One that waits for a disk may take longer, and then ends by itself.
KILL_TIMEOUT_S = 2.5


def adopt_orphans() -> None:
    """Make this process the parent of every descendant whose own parent ends."""
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)


def set_killed_with_parent(is_killed: bool) -> None:
    """Set whether the kernel kills this process when its parent ends."""
    _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL if is_killed else 0)


def _prctl(option: int, value: int) -> None:
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0)))


def kill_descendants() -> None:
    """Kill and reap all descendants, including those that they start meanwhile."""
    deadline = time.monotonic() + KILL_TIMEOUT_S
    while (pids := _list_descendants()) and time.monotonic() < deadline:
        for pid in pids:
            with contextlib.suppress(OSError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(0.01)
        with contextlib.suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass


def find_open_files(paths: Collection[str], if_unknown_s: float = 2.0) -> list[str]:
    """Return the files that a descendant has open for writing; without Linux, those changed in the last seconds."""
    written, found = set(), []
    for pid in _list_descendants() if paths else ():
        with contextlib.suppress(OSError):
            for link in Path(f"/proc/{pid}/fd").iterdir():
                with contextlib.suppress(OSError):
                    if link.lstat().st_mode & stat.S_IWUSR:
                        written.add(os.readlink(link))
    for path in paths:
        with contextlib.suppress(OSError):
            is_recent = sys.platform != "linux" and abs(time.time() - os.path.getmtime(path)) < if_unknown_s
            if is_recent or os.path.realpath(path) in written:
                found.append(path)
    return found


def _list_descendants() -> list[int]:
    children = defaultdict(list)
    for name in filter(str.isdecimal, os.listdir("/proc") if sys.platform == "linux" else ()):
        with contextlib.suppress(OSError, IndexError):
            parent = Path(f"/proc/{name}/stat").read_bytes().rpartition(b")")[2].split()[1]
            children[int(parent)].append(int(name))
    found = children.pop(os.getpid(), [])
    for pid in found:  # which grows
        found += children.pop(pid, [])
    return found
