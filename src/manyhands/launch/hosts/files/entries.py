"""Lists the entries below some folders: all of them at first, and later those that may have changed."""

import contextlib
import ctypes
import errno
import os
import stat
import struct
import sys
import weakref
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field

from manyhands.launch.hosts.files import names
from manyhands.launch.hosts.files.versions import FOLDER, NO_FILE, Listing

#: Of linux/inotify.h: an entry was modified, changed its attributes, was closed after writing, moved, made or removed.
_EVENTS = 0x2 | 0x4 | 0x8 | 0x40 | 0x80 | 0x100 | 0x200
_OVERFLOW = 0x4000
_HEADER = struct.Struct("iIII")


@dataclass
class FoundEntries:
    """The status of entries that exist, the known names at which there is none, and folders that cannot be listed."""

    present: dict[str, os.stat_result] = field(default_factory=dict)
    missing: set[str] = field(default_factory=set)
    unreadable: set[str] = field(default_factory=set)


class EntryLister:
    """Lists what lies below ``roots``, and single files, whose links are followed."""

    def __init__(self, roots: Sequence[str], *, is_watching: bool) -> None:
        self._roots = roots
        self._changes = FolderChanges() if is_watching else None
        self._identities: list[int] | None = None  # of the roots at the last full listing

    def list_all(self, singles: Collection[str], known: Listing) -> FoundEntries:
        """Return all entries."""
        if self._changes is not None:
            self._changes.take()
        self._identities, found = self._identify_roots(), FoundEntries()
        self._walk(list(self._roots), found)
        self._add_singles(set(singles) - found.present.keys(), found)
        found.missing = known.keys() - found.present.keys()
        return found

    def list_changed(self, singles: Collection[str], known: Listing, others: Iterable[str]) -> FoundEntries:
        """Return at least the entries that have changed since the last listing, and the ``others``."""
        changed = None if self._changes is None else self._changes.take()
        if changed is None or self._identities != self._identify_roots():
            return self.list_all(singles, known)
        changed.update(others)
        inside = {name for name in changed if any(names.is_below(name, root) for root in self._roots)}
        inside.difference_update(self._roots)
        found, folders = FoundEntries(), []
        for name in inside:
            with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                if not self._is_behind_link(name):
                    found.present[name] = status = os.lstat(name)
                    folders += [name] * stat.S_ISDIR(status.st_mode)
        self._walk(folders, found)
        self._add_singles(outside := {name for name in changed - inside if name in singles}, found)
        prefixes = tuple(f"{name}/" for name in inside if known.get(name, NO_FILE).content == FOLDER)
        below = [name for name in known if name.startswith(prefixes)] if prefixes else []
        found.missing = {name for name in (*inside, *outside, *below) if name in known and name not in found.present}
        return found

    def _is_behind_link(self, name: str) -> bool:
        inner = (x for x in names.iter_parents(name) if any(names.is_below(x, root) for root in self._roots))
        return any(os.path.islink(folder) for folder in inner if folder not in self._roots)

    def _identify_roots(self) -> list[int]:
        return [os.stat(root).st_ino if os.path.isdir(root) else 0 for root in self._roots]

    def _walk(self, folders: list[str], found: FoundEntries) -> None:
        for folder in folders:  # which grows
            if self._changes is not None:
                self._changes.watch(folder)
            try:
                parts = os.listdir(folder)
            except OSError as e:
                parts = []
                if e.errno not in (errno.ENOENT, errno.ENOTDIR):
                    found.unreadable.add(folder)
            prefix = "" if folder == os.curdir else f"{folder}/"
            for name in [prefix + part for part in parts if not names.is_private(part)]:
                if name not in self._roots and name not in found.present:
                    try:
                        found.present[name] = status = os.lstat(name)
                    except FileNotFoundError:
                        continue
                    if stat.S_ISDIR(status.st_mode):
                        folders.append(name)

    def _add_singles(self, singles: Collection[str], found: FoundEntries) -> None:
        if self._changes is not None:
            for folder in {os.path.dirname(name) or os.curdir for name in singles}:
                self._changes.watch(folder)
        for name in singles:
            with contextlib.suppress(OSError):
                found.present[name] = os.stat(name)


# -- changes -----------------------------------------------------------------------------------------------------------
# Tells which entries of some folders have changed, so that a scan need not look at the others.
#
# It uses Linux's inotify, whose events are queued before the call that causes them returns. Libraries for it deliver
# them from a thread, and so cannot say that all writes until now have been seen.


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
