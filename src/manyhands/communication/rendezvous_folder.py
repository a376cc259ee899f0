"""The temporary folder for a worker group's rendezvous. It is deleted eventually, however the processes die.

The launcher holds a lock on a file in the folder, which the kernel releases when the launcher ends for any reason.
Workers whose launcher is gone delete the folder. If they were killed too, the next worker group deletes all folders
whose lock is free. A process id would not do: another process may have it by then, and the processes of another
container that shares the temporary directory are not visible from here.
"""

import contextlib
import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

from manyhands._internal.host import file_system, system
from manyhands.communication.transport import Rendezvous

PREFIX = "manyhands-"
LOCK_FILE = "owner"


class RendezvousFolder(Rendezvous):
    """A temporary folder for the file or socket through which workers connect, owned by this process until closed.

    It lies in ``place``, by default the temporary directory.
    """

    def __init__(self, place: str | None = None) -> None:
        for abandoned in _find_abandoned_folders(Path(place or tempfile.gettempdir())):
            shutil.rmtree(abandoned, ignore_errors=True)
        self.path = Path(tempfile.mkdtemp(prefix=f"{PREFIX}{os.getpid()}-", dir=place))
        self.folder = str(self.path)
        # The lock file gets its final name once it is locked: a process that cleans up meanwhile finds no file and
        # leaves the folder alone. Windows renames no open file, but removes none either.
        unnamed_lock = self.path / (LOCK_FILE if system.IS_WINDOWS else f".{LOCK_FILE}")
        self._lock = os.open(unnamed_lock, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
        with contextlib.suppress(OSError):  # a file system without locks: then nobody can clean up either
            if file_system.lock_file(self._lock):
                unnamed_lock.rename(self.path / LOCK_FILE)

    def close(self) -> None:
        """Delete the folder."""
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1
        shutil.rmtree(self.path, ignore_errors=True)


def _find_abandoned_folders(place: Path) -> Iterator[Path]:
    """Yield this user's folders whose owners have ended."""
    own_folders: list[Path] = []
    with contextlib.suppress(OSError), os.scandir(place) as entries:
        own_folders = [
            Path(entry.path) for entry in entries if entry.name.startswith(PREFIX) and _is_owned_by_user(entry)
        ]
    for folder in own_folders:
        with contextlib.suppress(OSError):
            lock = os.open(folder / LOCK_FILE, os.O_RDWR | getattr(os, "O_NOFOLLOW", 0))
            try:
                is_free = file_system.lock_file(lock)
            finally:
                os.close(lock)
            if is_free:
                yield folder


def _is_owned_by_user(entry: os.DirEntry[str]) -> bool:
    return entry.is_dir(follow_symlinks=False) and (
        system.IS_WINDOWS or entry.stat(follow_symlinks=False).st_uid == os.geteuid()
    )
