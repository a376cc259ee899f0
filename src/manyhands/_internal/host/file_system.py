"""Locks, renames, links and reads files, on Linux, macOS and Windows."""

import contextlib
import ctypes
import errno
import mmap
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path

from manyhands._internal.host import system

#: The errors of a lock that another process holds; any other error comes from a file system without locks.
_HELD_ERRORS = (errno.EWOULDBLOCK, errno.EACCES)
_LOCK_POLL_S = 0.05
#: Windows lets no other process read a locked byte, so this one lies beyond any content.
_LOCKED_BYTE = 2**30
#: How long a reader such as ``manyhands watch`` or a virus scanner may keep Windows from renaming a file.
RENAME_TIMEOUT_S = 5.0


def lock_file(fd: int, *, shared: bool = False, timeout_s: float = 0.0) -> bool:
    """Lock an open file until it is closed; return False if another holds it for longer than ``timeout_s``.

    Raises OSError on a file system without locks. On Windows a shared lock is exclusive, too. This is not filelock's
    `FileLock`, because that installs an audit hook, which slows every ``id()`` of the process that trains.
    """
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            _lock_at_once(fd, shared)
            return True
        except OSError as e:
            if e.errno not in _HELD_ERRORS:
                raise
        if time.monotonic() >= deadline:
            return False
        time.sleep(_LOCK_POLL_S)


def _lock_at_once(fd: int, shared: bool) -> None:
    if sys.platform == "win32":
        import msvcrt

        os.lseek(fd, _LOCKED_BYTE, os.SEEK_SET)
        try:
            msvcrt.locking(fd, msvcrt.LK_NBLCK, 1)
        finally:
            os.lseek(fd, 0, os.SEEK_SET)
    else:
        import fcntl

        fcntl.flock(fd, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)


def open_locked(path: Path) -> int | None:
    """Create or open a file and lock it, if its file system can. Return the descriptor; None if another holds it."""
    fd = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    with contextlib.suppress(OSError):
        if not lock_file(fd):
            os.close(fd)
            return None
    return fd


def retry_while_open(rename: Callable[[Path], object], target: Path) -> None:
    """Call a path's ``rename`` or ``replace``. Windows rejects that while either is open, so there it is repeated."""
    deadline = time.monotonic() + RENAME_TIMEOUT_S
    while system.IS_WINDOWS and time.monotonic() < deadline:
        with contextlib.suppress(PermissionError):
            rename(target)
            return
        time.sleep(0.02)
    rename(target)


def replace_link(link: str, folder: str) -> None:
    """Move a folder to the place of a link. On Linux no other process sees that place empty."""
    exchange = getattr(ctypes.CDLL(None), "renameat2", lambda *_: -1)
    if exchange(-100, os.fsencode(link), -100, os.fsencode(folder), 2) == 0:  # AT_FDCWD, RENAME_EXCHANGE
        os.unlink(folder)
    else:
        os.unlink(link)
        os.rename(folder, link)


def link_folder(link: Path, folder: Path) -> None:
    """Make or replace a link to a folder below the link's own. Windows lets every user make only a junction."""
    if sys.platform == "win32":
        import _winapi

        with contextlib.suppress(FileNotFoundError):
            link.rmdir()
        _winapi.CreateJunction(str(folder.absolute()), str(link))
    else:
        new_link = link.with_name(f".{link.name}-new")
        new_link.unlink(missing_ok=True)
        new_link.symlink_to(folder.relative_to(link.parent), target_is_directory=True)
        new_link.replace(link)


def encode_for_c(path: Path) -> bytes:
    """Return a path as C's ``open`` needs it. On Windows that is the ANSI code page, or the folder's short name."""
    if not system.IS_WINDOWS:
        return os.fsencode(path)
    short = ctypes.create_unicode_buffer(2**15)
    system.call_windows("GetShortPathNameW", str(path.parent), short, len(short))
    return os.path.join(short.value or path.parent, path.name).encode("mbcs")


def read_descriptor_path(fd: int) -> str:
    """Return the path of an open file or folder, on Linux and macOS."""
    if sys.platform == "darwin":
        import fcntl

        return os.fsdecode(fcntl.fcntl(fd, fcntl.F_GETPATH, bytes(1024)).partition(b"\0")[0])
    else:
        return os.readlink(f"/proc/self/fd/{fd}")


def read_at(fd: int, into: memoryview, offset: int) -> None:
    """Fill a buffer from a file, without using the position that other processes share."""
    if system.IS_WINDOWS:
        with mmap.mmap(fd, 0, access=mmap.ACCESS_READ) as pages:
            into[:] = memoryview(pages)[offset : offset + len(into)]
        return
    while into:
        count = os.preadv(fd, [into], offset)
        into, offset = into[count:], offset + count
