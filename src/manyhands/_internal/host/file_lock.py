"""Lock an open file until it is closed or the process ends, on every operating system."""

from __future__ import annotations

import errno
import os
import sys

#: Errors of `lock` if another process holds the lock; any other error comes from a file system without locks.
HELD_ERRORS = (errno.EWOULDBLOCK, errno.EACCES)
#: Windows lets no other process read a locked byte, so this one lies beyond any content.
_LOCKED_BYTE = 2**30


def lock(fd: int, *, shared: bool = False) -> None:
    """Lock an open file without blocking, or raise OSError. On Windows a shared lock is exclusive, too."""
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
