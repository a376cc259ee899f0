"""Tells which entries of some folders have changed, so that a scan need not look at the others.

It uses Linux's inotify, whose events are queued before the call that causes them returns. Libraries for it deliver them
from a thread, and so cannot say that all writes until now have been seen.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import struct
import sys
import weakref

#: Of linux/inotify.h: an entry was modified, changed its attributes, was closed after writing, moved, made or removed.
_EVENTS = 0x2 | 0x4 | 0x8 | 0x40 | 0x80 | 0x100 | 0x200
_OVERFLOW = 0x4000
_HEADER = struct.Struct("iIII")


class FolderChanges:
    """The changes in the folders given to `watch`, without their subfolders."""

    def __init__(self) -> None:
        self._prefixes: dict[int, str] = {}
        self._descriptor = -1
        if sys.platform == "linux":
            self._libc = ctypes.CDLL(None, use_errno=True)
            self._descriptor = self._libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        self._is_complete = self._descriptor >= 0
        if self._is_complete:
            weakref.finalize(self, os.close, self._descriptor)

    def watch(self, folder: str) -> None:
        """Begin to watch a folder, also one that has been moved. Call this before listing it."""
        if self._is_complete:
            number = self._libc.inotify_add_watch(self._descriptor, os.fsencode(folder), _EVENTS)
            if number >= 0:
                self._prefixes[number] = "" if folder == os.curdir else f"{folder}/"
            elif os.path.isdir(folder):  # the user's limit is reached, or it cannot be read
                self._is_complete = False

    def take(self) -> set[str] | None:
        """Return the names that have changed since the last call; None if that is not known."""
        names, is_known = set(), self._is_complete
        with contextlib.suppress(BlockingIOError):
            while self._is_complete:
                data, at = os.read(self._descriptor, 2**20), 0
                while at < len(data):
                    number, mask, _, length = _HEADER.unpack_from(data, at)
                    at += _HEADER.size + length
                    is_known &= not mask & _OVERFLOW
                    if length and number in self._prefixes:
                        names.add(self._prefixes[number] + os.fsdecode(data[at - length : at].rstrip(b"\0")))
        return names if is_known else None
