"""A host's side of a sweep: a folder with its queue and its results. This is the entry of the host's one rank.

The rank is a `TrialRunner`, which ends when the queue is empty. All state lies on the disk, so the command that fills
the queue and fetches the results may leave, and another may take over.
"""

import array
import contextlib
import itertools
import json
import logging
import os
import shutil
import stat
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import IO, Any

from manyhands._internal.host_paths import LINKS_VARIABLE, link_sent_paths
from manyhands.errors import ManyhandsError
from manyhands.launch.hosts.channel import CHUNK_B
from manyhands.launch.supervision.signals import catch_stop
from manyhands.scripts.sweep.folder import SweepFolder
from manyhands.scripts.sweep.presence import CommandPresence
from manyhands.scripts.sweep.runner import TrialQueue, TrialRunner
from manyhands.scripts.sweep.sweep import ScriptSweep

#: The most attempts that are offered at a time.
MAX_OFFERED = 64
_NUMBER_B = array.array("I").itemsize
_ARRIVING = "arriving"


def list_attempt(top: Path) -> dict[str, Any]:
    """Return the size, permissions and time of each file of an attempt, and the target of each link."""
    files, links = {}, {}
    for folder, folders, names in os.walk(top):
        for path in (Path(folder, name) for name in (*folders, *names)):
            if stat.S_ISLNK((status := path.lstat()).st_mode):
                links[str(path.relative_to(top))] = os.readlink(path)
            elif stat.S_ISREG(status.st_mode):
                files[str(path.relative_to(top))] = status.st_size, stat.S_IMODE(status.st_mode), status.st_mtime_ns
    return {"files": files, "links": links}


class TrialSpool(TrialQueue):
    """Besides being the runner's queue, it answers the command's requests."""

    def __init__(self, path: str) -> None:
        self.folder = SweepFolder(path)
        self._state_file = self.folder.path / "state.json"
        self._state: tuple[list[int], int] | None = None

    @contextlib.contextmanager
    def _open_queue(self) -> Iterator[IO[bytes]]:
        """Yield the file of numbers, of which the last runs next."""
        import fcntl

        with open(self.folder.path / "queue", "a+b") as file:
            with contextlib.suppress(OSError):  # without locks a trial may run twice, and its first result counts
                fcntl.flock(file, fcntl.LOCK_EX)
            yield file

    def give(self, numbers: list[int]) -> None:
        """Add trials to the queue."""
        with self._open_queue() as file:
            file.write(array.array("I", reversed(numbers)))

    def withdraw(self, count: int) -> list[int]:
        """Take up to ``count`` trials out of the queue."""
        with self._open_queue() as file:
            start = file.seek(max(file.seek(0, os.SEEK_END) - count * _NUMBER_B, 0))
            numbers = array.array("I", file.read())
            file.truncate(start)
        return list(reversed(numbers))

    def take(self) -> int | None:
        """Return the next trial; None if there is none at present."""
        return next(iter(self.withdraw(1)), None)

    def count_waiting(self) -> int:
        """Return how many trials there are to take."""
        return (self.folder.path / "queue").stat().st_size // _NUMBER_B

    def note_state(self, held: list[int], limit: int) -> None:
        """Leave the runner's state for `describe`."""
        if self._state != (held, limit):
            self._state = held, limit
            (new := self._state_file.with_suffix(".new")).write_text(json.dumps({"held": held, "limit": limit}))
            new.replace(self._state_file)

    def reset(self, sweep: Mapping[str, Any]) -> None:
        """Empty the queue, and settle what the last runner has left. None may be at work."""
        self.folder.store(ScriptSweep.from_dict(sweep))
        self.folder.settle_leftovers()
        shutil.rmtree(self.folder.path / _ARRIVING, ignore_errors=True)
        (self.folder.path / "queue").write_bytes(b"")
        self._state_file.write_text("{}")

    def describe(self, is_running: bool) -> dict[str, Any]:
        """Return the runner's state, how many trials wait, and some attempts that have ended.

        While the runner ``is_running``, it keeps those from which it may resume.
        """
        state, ended = json.loads(self._state_file.read_bytes()), list[str]()
        for folder in self.folder.trials, self.folder.earlier:
            with os.scandir(folder) as entries:
                offered = (x for x in entries if not (is_running and self._is_paused(Path(x))))
                ended += (f"{folder.name}/{entry.name}" for entry in itertools.islice(offered, MAX_OFFERED))
        return {**state, "waiting": self.count_waiting(), "ended": ended}

    def _is_paused(self, attempt: Path) -> bool:
        return (self.folder.paused / attempt.stem).resolve() == attempt

    def list_files(self, attempt: str) -> dict[str, Any]:
        """Return the files and links of an attempt."""
        return list_attempt(self.folder.path / attempt)

    def write_chunk(self, path: str, offset: int, data: bytes = b"") -> None:
        """Write a part of a file of an interrupted attempt, which `take_paused` completes."""
        (target := self.folder.path / _ARRIVING / path).parent.mkdir(parents=True, exist_ok=True)
        with open(target, "r+b" if offset else "wb") as file:
            os.pwrite(file.fileno(), data, offset)

    def take_paused(self, name: str, listing: Mapping[str, Any]) -> None:
        """Let a trial resume from the files that have arrived."""
        top = self.folder.path / _ARRIVING
        for path, (_, mode, modified_ns) in listing["files"].items():
            (top / path).chmod(mode)
            os.utime(top / path, ns=(modified_ns, modified_ns))
        for path, link in listing["links"].items():
            (top / path).parent.mkdir(parents=True, exist_ok=True)
            (top / path).symlink_to(link)
        self.folder.forget_paused(name)
        self.folder.paused.mkdir(exist_ok=True)
        top.rename(self.folder.paused / name)

    def read_chunk(self, path: str, offset: int) -> bytes:
        """Return a part of a file."""
        with open(self.folder.path / path, "rb") as file:
            return os.pread(file.fileno(), CHUNK_B, offset)

    def remove(self, attempt: str) -> None:
        """Remove an attempt that has been fetched. It is moved first, so that no part of it is ever offered."""
        fetched = self.folder.path / f"fetched-{os.urandom(4).hex()}"
        shutil.rmtree((self.folder.path / attempt).rename(fetched), ignore_errors=True)

    def close(self) -> None:
        """Remove the spool, unless it has an attempt."""
        if not any(map(os.listdir, (self.folder.running, self.folder.trials, self.folder.earlier))):
            shutil.rmtree(self.folder.path, ignore_errors=True)


def preload(command: str) -> None:
    """Import nothing more, since trials are new Pythons."""


def answer(spool: str, method: str, **values: Any) -> Any:
    """Call a method of a `TrialSpool` for the command."""
    return getattr(TrialSpool(spool), method)(**values)


def main(arguments: list[str]) -> int:
    """Run the trials in the spool at the first argument."""
    logging.getLogger("manyhands").addHandler(logging.StreamHandler())
    link_sent_paths(json.loads(os.environ.get(LINKS_VARIABLE, "{}")))
    os.environ["PATH"] = os.pathsep.join([os.path.dirname(sys.executable), *os.get_exec_path()])  # as if it were active
    spool = TrialSpool(arguments[0])
    try:
        sweep = spool.folder.read()
        for path in sweep.shared:
            os.makedirs(os.path.dirname(path) or os.curdir, exist_ok=True)
        CommandPresence(spool.folder).begin()
        with catch_stop() as should_stop:
            TrialRunner(sweep, spool.folder, spool).run(should_stop)
    except (ManyhandsError, OSError) as e:
        sys.stderr.write(f"{e}\n")
        return 1
    return 0
