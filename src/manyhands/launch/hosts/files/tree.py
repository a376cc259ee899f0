"""The versions of a command's files on one disk: notice what has been written, and put other versions in place."""

import contextlib
import errno
import glob
import itertools
import math
import os
import shutil
import stat
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from manyhands._internal import files
from manyhands.launch.hosts.files import names
from manyhands.launch.hosts.files.contents import ChecksumCache, ContentFolder, hash_beginning, iter_chunks, make_stamp
from manyhands.launch.hosts.files.entries import EntryLister
from manyhands.launch.hosts.files.versions import ABSENT, FOLDER, LINK, NO_FILE, FileVersion, Listing


class FileTree:
    """All that lies below the folders ``roots``, and the `singles`. Changes on the disk count as ``author``'s."""

    def __init__(
        self, author: str, roots: Sequence[str], checksums: ChecksumCache, *, is_watching: bool = False
    ) -> None:
        self.author = author
        self.roots = roots
        self.checksums = checksums
        self.singles: set[str] = set()
        self.versions: Listing = {}
        #: The period in which changes are made now.
        self.period = 0
        #: The names that the next scan looks at even if nothing says that they have changed.
        self.doubtful: set[str] = set()
        #: Those that the last scan has found open.
        self.unfinished: set[str] = set()
        #: The number of the last version that a scan has made, or `apply` has put in place.
        self.count = 0
        self._counts: dict[str, int] = {}  # by name, in their order
        self._lister = EntryLister(roots, is_watching=is_watching)

    def scan(
        self,
        *,
        with_checkpoints: bool = True,
        max_size_B: float = math.inf,
        find_unfinished: Callable[[Collection[str]], Collection[str]] | None = None,
        is_thorough: bool = False,
    ) -> Listing:
        """Make a version for each change on the disk, and return those.

        Files that are too large or still being written wait for a later scan, unless they are logs. A tree that
        ``is_watching`` looks at all files only if the scan ``is_thorough``.
        """
        doubtful, self.doubtful = self.doubtful, set()
        if is_thorough:
            found = self._lister.list_all(self.singles, self.versions)
        else:
            found = self._lister.list_changed(self.singles, self.versions, doubtful)
        changed = {}
        for name, status in found.present.items():
            is_late = status.st_size > max_size_B and not names.is_log(name)
            if is_late or (not with_checkpoints and names.is_checkpoint(name)):
                self.doubtful.update([name] * (not stat.S_ISDIR(status.st_mode) or name not in self.versions))
                continue
            try:
                if (state := self._describe(name, status)) != self.versions.get(name, NO_FILE).state:
                    changed[name] = state
            except OSError:  # it was removed meanwhile
                continue
        if find_unfinished is not None:
            files = [x for x, at in changed.items() if at.is_file and not (names.is_log(x) or names.is_status(x))]
            self.unfinished = set(find_unfinished(files))
            for name in {*self.unfinished, *(x for x in files if not _is_as(x, found.present[x]))}:
                self.doubtful.add(name)
                del changed[name]
        for name in found.missing:
            if self.versions[name].content and found.unreadable.isdisjoint(names.iter_parents(name)):
                if with_checkpoints or not names.is_checkpoint(name):
                    changed[name] = NO_FILE
                else:
                    self.doubtful.add(name)
        new = {x: self.versions.get(x, NO_FILE).derive(at, self.author, self.period) for x, at in changed.items()}
        for name, version in new.items():
            self._put(name, version)
        return new

    def _put(self, name: str, version: FileVersion) -> None:
        self.versions[name] = version
        self.count += 1
        self._counts.pop(name, None)
        self._counts[name] = self.count

    def list_since(self, count: int) -> Listing:
        """Return the versions that are newer than an earlier `count`."""
        newer = itertools.takewhile(lambda name: self._counts[name] > count, reversed(self._counts))
        return {name: self.versions[name] for name in newer if name in self.versions}

    def forget_history(self) -> None:
        """Make the present state that of the snapshot."""
        self.versions = {name: x.state if x.author else x for name, x in self.versions.items() if x.content}

    def add_new_files(self, new: Iterable[tuple[str, FileVersion, memoryview]]) -> list[str]:
        """Write small files of the snapshot straight to their places; return the names at which nothing was before."""
        added, folders = [], dict[str, bool]()
        for name, version, data in new:
            if (folder := name.rpartition("/")[0]) not in folders:
                folders[folder] = self._make_plain_folder(folder)
            try:
                descriptor = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600) if folders[folder] else -1
            except FileExistsError:
                continue
            if descriptor >= 0:
                try:
                    while data:
                        data = data[os.write(descriptor, data) :]
                    self._set_attributes(name, version, descriptor)
                except OSError as e:
                    os.unlink(name)
                    raise OSError(e.errno, e.strerror, name) from None
                finally:
                    os.close(descriptor)
                self.versions[name] = version
                added.append(name)
        return added

    def _make_plain_folder(self, folder: str) -> bool:
        with contextlib.suppress(FileExistsError, NotADirectoryError):
            if not any(map(os.path.islink, names.iter_parents(f"{folder}/"))):
                os.makedirs(folder or os.curdir, exist_ok=True)
                return True
        return False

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
        except FileNotFoundError, NotADirectoryError:
            return NO_FILE

    def accepts(self, name: str, version: FileVersion) -> bool:
        """Return whether another machine may have a version put here: neither it nor its link leads out of a root."""
        paths = [name]
        if version.content.startswith(LINK):
            if (target := version.content.removeprefix(LINK)) != os.path.normpath(target):
                return False
            paths.append(os.path.normpath(os.path.join(os.path.dirname(name), target)))
        return name not in self.roots and any(all(names.is_below(x, root) for x in paths) for root in self.roots)

    def locate_contents(self, wanted: Iterable[FileVersion]) -> dict[str, str]:
        """Return a name for each content of the ``wanted`` files that is here."""
        contents = {version.content for version in wanted if version.is_file}
        return {x.content: name for name, x in self.versions.items() if x.content in contents} if contents else {}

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
        self._put(name, new._replace(mode=now.mode, mtime_ns=now.mtime_ns))
        return True

    def _set_attributes(self, name: str, version: FileVersion, descriptor: int | None = None) -> None:
        file = name if descriptor is None else descriptor
        try:  # some file systems have neither
            os.utime(file, ns=(version.mtime_ns, version.mtime_ns))
            os.chmod(file, version.mode & 0o777 | 0o600)
        except OSError:
            pass
        self.checksums[name] = make_stamp(os.stat(file)), version.content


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
