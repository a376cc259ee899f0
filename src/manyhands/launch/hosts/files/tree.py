"""The versions of a command's files on one disk: notice what has been written, and put other versions in place."""

from __future__ import annotations

import contextlib
import errno
import glob
import math
import os
import shutil
import stat
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path

from manyhands._internal import files
from manyhands.launch.hosts.files import names
from manyhands.launch.hosts.files.contents import ChecksumCache, ContentFolder, hash_beginning, iter_chunks, make_stamp
from manyhands.launch.hosts.files.versions import ABSENT, FOLDER, LINK, NO_FILE, FileVersion, Listing


class FileTree:
    """All that lies below the folders ``roots``, and the `singles`. Changes on the disk count as ``author``'s."""

    def __init__(self, author: str, roots: Sequence[str], checksums: ChecksumCache) -> None:
        self.author = author
        self.roots = roots
        self.checksums = checksums
        self.singles: set[str] = set()
        self.versions: Listing = {}
        #: The period in which changes are made now.
        self.period = 0

    def scan(
        self,
        *,
        with_checkpoints: bool = True,
        max_size_B: float = math.inf,
        find_unfinished: Callable[[Collection[str]], Collection[str]] | None = None,
    ) -> Listing:
        """Make a version for each change on the disk, and return those.

        Files that are too large or still being written wait for a later scan, unless they are logs.
        """
        found, unreadable = self._list_entries()
        changed = {}
        for name, status in found.items():
            if (with_checkpoints or not names.is_checkpoint(name)) and (
                status.st_size <= max_size_B or names.is_log(name)
            ):
                with contextlib.suppress(OSError):  # it was removed meanwhile
                    if (state := self._describe(name, status)) != self.versions.get(name, NO_FILE).state:
                        changed[name] = state
        if find_unfinished is not None:
            doubtful = [x for x, at in changed.items() if at.is_file and not (names.is_log(x) or names.is_status(x))]
            for name in {*find_unfinished(doubtful), *(x for x in doubtful if not _is_as(x, found[x]))}:
                del changed[name]
        for name in self.versions.keys() - found.keys():
            is_hidden = not unreadable.isdisjoint(names.iter_parents(name))
            if self.versions[name].content and not is_hidden and (with_checkpoints or not names.is_checkpoint(name)):
                changed[name] = NO_FILE
        new = {x: self.versions.get(x, NO_FILE).derive(at, self.author, self.period) for x, at in changed.items()}
        self.versions |= new
        return new

    def forget_history(self) -> None:
        """Make the present state that of the snapshot."""
        self.versions = {name: version.state for name, version in self.versions.items() if version.content}

    def _list_entries(self) -> tuple[dict[str, os.stat_result], set[str]]:
        found, unreadable = {}, set()
        folders = list(self.roots)
        for folder in folders:  # which grows
            try:
                parts = os.listdir(folder)
            except OSError as e:
                parts = []
                if e.errno not in (errno.ENOENT, errno.ENOTDIR):
                    unreadable.add(folder)
            prefix = "" if folder == os.curdir else f"{folder}/"
            for name in [prefix + part for part in parts if not names.is_private(part)]:
                if name not in self.roots:
                    with contextlib.suppress(FileNotFoundError):
                        found[name] = status = os.lstat(name)
                        if stat.S_ISDIR(status.st_mode):
                            folders.append(name)
        for name in self.singles - found.keys():
            with contextlib.suppress(OSError):
                found[name] = os.stat(name)
        return found, unreadable

    def _describe(self, name: str, status: os.stat_result) -> FileVersion:
        if stat.S_ISREG(status.st_mode):
            return self.checksums.describe(name, status)
        if not stat.S_ISLNK(status.st_mode):
            return FileVersion(FOLDER) if stat.S_ISDIR(status.st_mode) else NO_FILE
        target = os.path.normpath(os.readlink(name))
        if any(names.is_below(target, os.path.abspath(root)) for root in self.roots):  # that path differs elsewhere
            target = os.path.relpath(target, os.path.dirname(name) or os.curdir)
        return FileVersion(LINK + target)

    def _read_state(self, name: str) -> FileVersion:
        try:
            return self._describe(name, os.stat(name, follow_symlinks=name in self.singles))
        except (FileNotFoundError, NotADirectoryError):
            return NO_FILE

    def accepts(self, name: str, version: FileVersion) -> bool:
        """Return whether another machine may have a version put here: neither it nor its link leads out of a root."""
        paths = [name]
        if version.content.startswith(LINK):
            if (target := version.content.removeprefix(LINK)) != os.path.normpath(target):
                return False
            paths.append(os.path.normpath(os.path.join(os.path.dirname(name), target)))
        return name not in self.roots and any(all(names.is_below(x, root) for x in paths) for root in self.roots)

    def locate_contents(self) -> dict[str, str]:
        """Return a name for each content."""
        return {version.content: name for name, version in self.versions.items() if version.is_file}

    def find_free_name(self, name: str, version: FileVersion) -> str:
        """Return ``name`` or a numbered form of it, under which there is nothing but ``version``."""
        return next(
            x for x in names.iter_alternatives(name) if self._read_state(x).content in (ABSENT, version.content)
        )

    def apply(self, wanted: Listing, staged: ContentFolder, asides: Mapping[str, str]) -> list[str]:
        """Put versions in place, after moving the present ones in ``asides`` to their new names.

        Return the names that were left alone: their contents are missing, they have changed since the last scan, or
        something is in their way. Nothing is removed while a content is missing, since it may be a renamed file's.
        """
        changes = {x: at for x, at in wanted.items() if at.content != self.versions.get(x, NO_FILE).content}
        left = {name for name, version in changes.items() if staged.lacks(version)}
        left |= {name for name, version in changes.items() if left and not version.content}
        uses = Counter(version.content for version in changes.values())
        for name in _iter_in_order({name: version for name, version in wanted.items() if name not in left}):
            version = wanted[name]
            uses[version.content] -= name in changes
            try:
                is_done = self._replace(name, version, staged, asides.get(name), is_last=not uses[version.content])
            except OSError as e:
                if e.errno not in (errno.ENOENT, errno.ENOTDIR, errno.EEXIST, errno.ENOTEMPTY):
                    raise OSError(e.errno, e.strerror, name) from None
                is_done = not version.content  # a folder stays while something else is in it
            if not is_done:
                left.add(name)
        return sorted(left)

    def _replace(self, name: str, new: FileVersion, staged: ContentFolder, aside: str | None, *, is_last: bool) -> bool:
        inner = (x for x in names.iter_parents(name) if any(names.is_below(x, root) for root in self.roots))
        if any(os.path.islink(folder) for folder in inner if folder not in self.roots):
            return not new.content
        now = self._read_state(name)
        if now.content != new.content:
            if now.content != self.versions.get(name, NO_FILE).content:
                return False
            source = staged.path / new.content
            if now.content == FOLDER:
                shutil.rmtree(Path(name, "__pycache__"), ignore_errors=True)
                os.rmdir(name)
            elif aside is not None:
                Path(aside).parent.mkdir(parents=True, exist_ok=True)
                shutil.move(name, aside)
            elif now.content and not (now.is_file and new.is_file):
                os.unlink(name)
            if aside is None and is_extension(name, now, new, staged):  # in place, for those who follow the log
                with open(name, "ab") as file:
                    file.writelines(iter_chunks(source, new.size_B, now.size_B))
            elif new.content:
                _create(Path(name), new, source, may_move=is_last)
            if new.is_file:
                self._set_attributes(name, new)
        elif new.is_file and not new.author and now != new and name not in self.singles:
            self._set_attributes(name, new)
        now = self._read_state(name)
        self.versions[name] = new._replace(mode=now.mode, mtime_ns=now.mtime_ns)
        return True

    def _set_attributes(self, name: str, version: FileVersion) -> None:
        with contextlib.suppress(OSError):  # some file systems have neither
            os.utime(name, ns=(version.mtime_ns, version.mtime_ns))
            self.checksums[name] = make_stamp(os.stat(name)), version.content
            os.chmod(name, version.mode & 0o777 | 0o600)
            self.checksums[name] = make_stamp(os.stat(name)), version.content


def is_extension(name: str, old: FileVersion, new: FileVersion, staged: ContentFolder) -> bool:
    """Return whether a staged version of a log begins with all of another."""
    if not (names.is_log(name) and old.is_file and old.size_B < new.size_B) or staged.lacks(new):
        return False
    return hash_beginning(staged.path / new.content, old.size_B) == old.content


def _is_as(name: str, status: os.stat_result) -> bool:
    with contextlib.suppress(OSError):
        return make_stamp(os.stat(name)) == make_stamp(status)
    return False


def _iter_in_order(wanted: Listing) -> Iterator[str]:
    """Yield removals that make room, new entries in the order of their writing, and then the other removals.

    A checkpoint counts once it has its manifest, so that comes after the other files.
    """
    new = {name for name, version in wanted.items() if version.content}
    others = {name for name in new if wanted[name].content != FOLDER}
    removed = sorted(wanted.keys() - new, reverse=True)
    yield from (name for name in removed if not others.isdisjoint(names.iter_parents(name)))
    yield from sorted(new, key=lambda name: (name.endswith("/manifest.json"), wanted[name].mtime_ns, name))
    yield from (name for name in removed if others.isdisjoint(names.iter_parents(name)))


def _create(path: Path, version: FileVersion, source: Path, *, may_move: bool) -> None:
    """Make a folder or link, or atomically write a file with the content of ``source``."""
    (path if version.content == FOLDER else path.parent).mkdir(parents=True, exist_ok=True)
    if version.content.startswith(LINK):
        path.symlink_to(version.content.removeprefix(LINK))
    if not version.is_file:
        return
    if path.suffix == ".py":  # Python compares only sizes and whole seconds
        for compiled in path.parent.glob(f"__pycache__/{glob.escape(path.stem)}.*.pyc"):
            compiled.unlink(missing_ok=True)
    files.check_regular(path)
    if may_move:
        with contextlib.suppress(OSError), open(source, "rb") as file:  # it may be on another file system
            if path.exists():
                os.fsync(file.fileno())
            source.replace(path)
            return
    with files.atomic_path(path) as unfinished:
        shutil.copyfile(source, unfinished)
