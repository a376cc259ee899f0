"""Signal, inspect and end the descendants of this process.

Finding those that have left its session or lost their parent takes Linux. Elsewhere a host's rank starter ends only
the process groups of its ranks.
"""

import contextlib
import ctypes
import os
import re
import signal
import stat
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from manyhands._internal.host import process_control, system

if TYPE_CHECKING:
    from multiprocessing.process import BaseProcess

type ChildProcess = subprocess.Popen[bytes] | BaseProcess

_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
_SQLITE_HEADER = b"SQLite format 3\0"
_SHARED_MAPPING = re.compile(rb" rw-s [^/\n]*(/.*)")
#: How long killed processes get to vanish. One that waits for a disk may take longer, and then ends by itself.
KILL_TIMEOUT_S = 2.5
TRACKER_TIMEOUT_S = 1.0
#: A worker gets these without its children, since a script may need its loader's processes to save.
LEADER_SIGNALS = "SIGTERM", "SIGHUP", "SIGUSR1", "SIGUSR2"


def signal_processes(pids: Iterable[int], name: str) -> None:
    """Send a signal to those of some processes that still exist."""
    for pid in pids:
        with contextlib.suppress(OSError):
            os.kill(pid, signal.Signals[name])


def signal_workers(pids: Collection[int], name: str) -> None:
    """Signal workers that each lead a process group. Their children get Ctrl-C too, as they would from a terminal."""
    if name in LEADER_SIGNALS:
        signal_processes(pids, name)
    else:
        if name == "SIGKILL":
            _let_trackers_finish([pid for pid, _, group in _iter_processes() if group in pids])
        for pid in pids:
            process_control.signal_group(pid, name)


def _let_trackers_finish(pids: Collection[int]) -> None:
    """If multiprocessing's resource trackers are among some processes, kill the others and wait for them to end.

    They remove the semaphores of a loader's queues then, which would stay in /dev/shm until a reboot.
    """
    if trackers := set(filter(_is_tracker, pids)):
        signal_processes(set(pids) - trackers, "SIGKILL")
        deadline = time.monotonic() + TRACKER_TIMEOUT_S
        while any(map(_is_tracker, trackers)) and time.monotonic() < deadline:
            time.sleep(0.01)


def _is_tracker(pid: int) -> bool:
    try:
        return b"\0from multiprocessing.resource_tracker import" in Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return False


def get_exit_code(process: ChildProcess) -> int | None:
    """Return the exit code of a child; None while it runs."""
    return process.poll() if isinstance(process, subprocess.Popen) else process.exitcode


def wait_for_exit(process: ChildProcess, timeout_s: float | None = None) -> int | None:
    """Wait up to ``timeout_s`` for a child to end, and return `get_exit_code`."""
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(timeout_s) if isinstance(process, subprocess.Popen) else process.join(timeout_s)
    return get_exit_code(process)


def end_processes(children: Sequence[ChildProcess], grace_s: float) -> None:
    """Wait up to ``grace_s`` for some children to exit, then kill those that remain."""
    deadline = time.monotonic() + grace_s
    for process in children:
        if wait_for_exit(process, max(0.0, deadline - time.monotonic())) is None:
            process.kill()
    for process in children:
        wait_for_exit(process)
        system.remove_openmp_file(process.pid or 0)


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
    _let_trackers_finish(_list_descendants())
    deadline = time.monotonic() + KILL_TIMEOUT_S
    while (pids := _list_descendants()) and time.monotonic() < deadline:
        signal_processes(pids, "SIGKILL")
        time.sleep(0.01)
        with contextlib.suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass


def list_writable_paths() -> set[str]:
    """Return the files that a descendant has open or mapped for writing. Writes to a mapping cause no event."""
    paths = set(_list_open_files())
    for pid in _list_descendants():
        with contextlib.suppress(OSError):
            paths.update(map(os.fsdecode, _SHARED_MAPPING.findall(Path(f"/proc/{pid}/maps").read_bytes())))
    return {path for path in paths if path.startswith("/")}


def _list_open_files() -> dict[str, str]:
    """Return the files that descendants have open for writing, each with the place of a descriptor's flags."""
    written = {}
    for pid in _list_descendants():
        with contextlib.suppress(OSError):
            for number in os.listdir(f"/proc/{pid}/fd"):
                with contextlib.suppress(OSError):
                    if os.lstat(link := f"/proc/{pid}/fd/{number}").st_mode & stat.S_IWUSR:
                        written[os.readlink(link)] = f"/proc/{pid}/fdinfo/{number}"
    return written


def find_unfinished_files(paths: Collection[str]) -> list[str]:
    """Return the open files of which a copy would be of no use. SQLite's recover, and appending spoils nothing."""
    written = _list_open_files() if (found := find_open_files(paths)) else {}
    return [path for path in found if not _is_always_usable(path, written.get(os.path.realpath(path), ""))]


def _is_always_usable(path: str, flags_file: str) -> bool:
    with contextlib.suppress(OSError), open(re.sub(r"-(?:wal|shm|journal)$", "", path), "rb") as file:
        if file.read(len(_SQLITE_HEADER)) == _SQLITE_HEADER:
            return True
    with contextlib.suppress(OSError, IndexError):
        return bool(int(Path(flags_file).read_bytes().partition(b"flags:")[2].split()[0], 8) & os.O_APPEND)
    return False


def find_open_files(paths: Collection[str], if_unknown_s: float = 2.0) -> list[str]:
    """Return the files that a descendant has open for writing; without Linux, those changed in the last seconds."""
    written, found = _list_open_files() if paths else {}, []
    for path in paths:
        with contextlib.suppress(OSError):
            is_recent = sys.platform != "linux" and abs(time.time() - os.path.getmtime(path)) < if_unknown_s
            if is_recent or os.path.realpath(path) in written:
                found.append(path)
    return found


def _iter_processes() -> Iterator[tuple[int, int, int]]:
    """Yield each process with its parent and its group. Unlike psutil, skip those that ``hidepid`` makes unreadable."""
    for name in filter(str.isdecimal, os.listdir("/proc") if sys.platform == "linux" else ()):
        with contextlib.suppress(OSError, IndexError):
            fields = Path(f"/proc/{name}/stat").read_bytes().rpartition(b")")[2].split()
            yield int(name), int(fields[1]), int(fields[2])


def _list_descendants() -> list[int]:
    children = defaultdict(list)
    for pid, parent, _ in _iter_processes():
        children[parent].append(pid)
    found = children.pop(os.getpid(), [])
    for pid in found:  # which grows
        found += children.pop(pid, [])
    return found
