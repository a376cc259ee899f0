"""Lock a folder, so that only one run or study at a time writes to it.

The writer holds a lock on a file in the folder. The system releases the lock when the process ends, however that
happens, so a killed run keeps nobody out. The content of the file decides nothing, and the file is removed when the
folder is released. A process id in it would be unreliable: it may belong to a new process by now, or to another
machine. Network file systems carry the lock to other hosts; where a file system has no locks, a run warns and goes on.
"""

import contextlib
import logging
import os
import socket
from multiprocessing import util
from pathlib import Path

from manyhands._internal.host.file_system import lock_file
from manyhands._internal.host.system import IS_WINDOWS
from manyhands.errors import BadInput

log = logging.getLogger(__name__)

LOCK_FILE = ".lock"


class FolderLock:
    """An exclusive lock on a folder, held until released. ``owner`` labels the folder in messages, e.g. "the run's".

    Raises `BadInput` if another process holds it, and OSError if the folder cannot be written. On a file system without
    locks, a warning says that nothing keeps a second writer out.
    """

    def __init__(self, folder: Path, owner: str) -> None:
        self._path = folder / LOCK_FILE
        self._fd = _open_and_lock(self._path, owner)
        # A process that is forked from this one would hold the lock, too, and may outlive it.
        util.register_after_fork(self, FolderLock._close)
        with contextlib.suppress(OSError):  # a full disk: the name is only there for the message
            os.ftruncate(self._fd, 0)
            os.write(self._fd, f"process {os.getpid()} on {socket.gethostname()}".encode())

    def release(self) -> None:
        """Release the lock, so that other processes can write to the folder. Safe to call twice."""
        if self._fd >= 0:
            with contextlib.suppress(OSError):
                if _is_file_at(self._fd, self._path):
                    if IS_WINDOWS:  # it removes no open file, so not the next holder's either
                        self._close()
                    self._path.unlink()
            self._close()

    def _close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


def check_free(folder: Path, owner: str) -> None:
    """Raise `BadInput` if another process writes to ``folder``; changes nothing there."""
    with contextlib.suppress(OSError):
        fd = os.open(folder / LOCK_FILE, os.O_RDONLY)
        try:
            if not lock_file(fd, shared=True):
                raise _make_in_use_error(fd, folder, owner)
        finally:
            os.close(fd)


def _open_and_lock(path: Path, owner: str) -> int:
    while True:
        fd = os.open(path, os.O_RDWR | os.O_CREAT, 0o644)
        try:
            is_locked = lock_file(fd)
        except OSError as e:
            log.warning(
                "%s folder %s cannot be locked (%s): nothing keeps a second process from writing there, so start "
                "only one",
                owner,
                path.parent,
                e.strerror or e,
            )
            return fd
        if not is_locked:
            error = _make_in_use_error(fd, path.parent, owner)
            os.close(fd)
            raise error
        if _is_file_at(fd, path):
            return fd
        os.close(fd)  # whoever held it has just removed it


def _is_file_at(fd: int, path: Path) -> bool:
    try:
        return os.path.samestat(os.fstat(fd), path.stat())
    except FileNotFoundError:
        return False


def _make_in_use_error(fd: int, folder: Path, owner: str) -> BadInput:
    holder = os.read(fd, 300).decode(errors="replace").strip() or "another process"
    return BadInput(
        f"{owner} folder {folder} is in use by {holder}: only one process may write there at a time. "
        "Wait until it ends, or choose another folder with out= (--out)."
    )
