"""A trial's own view of the user's files, so that trials which write to the same relative path keep their files.

The view repeats the current folder's absolute path below a root, so that ``../data`` is found too. It has copies of the
code and of small files, and links to all else. `own_writes` replaces a link before the script writes through it. Paths
are never translated, so compiled code and other programs see the same files as Python.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import shutil
import stat
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from manyhands.autostart.file_functions import is_within
from manyhands.sweeps.own_writes import LINK_MARK, choose_target

#: In an attempt's folder: the view, and what the script has written in and outside its current folder.
ROOT, FILES, ELSEWHERE = "view", "files", "elsewhere"
#: What each trial copies besides the code.
MAX_ENTRIES, MAX_FILE_B, MAX_COPIED_B = 1000, 2**20, 2**25
#: A folder more than so many levels up is left out if it has more entries than that, as ``/home`` may on a cluster.
NEAR_LEVELS, MAX_DISTANT_ENTRIES = 3, 1000
#: So many entries behind links are watched for changes, the topmost first.
MAX_WATCHED = 5000
#: Marks the folder of a sweep, which is not worth copying or watching.
SWEEP_FILE = "sweep.json"
_PATH_ABOVE = re.compile(rb"(?:\.\./)+\w[\w.-]*")


class _CopiedFile(NamedTuple):
    content: bytes
    status: os.stat_result


class WorkspacePlan:
    """The current folder as it is now, without the sweep's folder ``out``. ``code`` has contents by absolute paths."""

    def __init__(
        self, code: Mapping[str, bytes], words: Sequence[str] = (), *, shared: Sequence[str], out: str
    ) -> None:
        self.current = os.getcwd()
        self.shared = list(map(os.path.abspath, shared))
        self.out = out
        self._copies = {x: _CopiedFile(content, os.stat(x)) for x, content in code.items() if not self._is_shared(x)}
        self._links: list[str] = []
        self._copied_B = 0
        parents = {str(x) for path in (self.current, *self._copies, *self.shared) for x in Path(path).parents}
        self._folders = {x for x in parents if not self._is_shared(x)} | {self.current}
        self._room = MAX_ENTRIES
        self._distant_links: list[str] = []
        texts = [*code.values(), *map(os.fsencode, words)]
        named = {os.path.abspath(os.fsdecode(path)) for text in texts for path in _PATH_ABOVE.findall(text)}
        distant = set(map(str, Path(self.current).parents[NEAR_LEVELS:]))
        for folder in sorted(self._folders, key=lambda x: (not is_within(x, self.current), x)):
            entries = list(self._scan(folder))
            is_crowded = folder in distant and len(entries) > MAX_DISTANT_ENTRIES
            for entry in sorted(entries, key=lambda x: (x.is_dir(follow_symlinks=False), x.name[0] == ".", x.name)):
                if is_within(folder, self.current) or entry.path in named:
                    self._add(entry)
                elif not is_crowded:
                    self._distant_links.append(entry.path)
        self._watched = self._list_watched()

    def _list_watched(self) -> list[str]:
        paths = list(filter(_may_have_results, self._links))
        for path in paths:  # which grows
            inner = itertools.islice(self._scan(path), max(MAX_WATCHED - len(paths), 0))
            paths += filter(_may_have_results, (entry.path for entry in inner))
        shared = list(map(os.path.realpath, self.shared))
        return [x for x in paths if not any(is_within(os.path.realpath(x), other) for other in shared)]

    def _is_shared(self, path: str) -> bool:
        return any(is_within(path, x) for x in self.shared)

    def _scan(self, folder: str) -> Iterator[os.DirEntry[str]]:
        with contextlib.suppress(OSError), os.scandir(folder) as entries:
            for entry in entries:
                if not (
                    entry.path in self._folders or entry.path in self._copies or entry.path in (self.out, *self.shared)
                ):
                    yield entry

    def _add(self, top: os.DirEntry[str]) -> None:
        """Add a file, or a folder with all in it. A folder that has too much becomes one link."""
        room, entries = self._room, [top]
        for entry in entries:  # which grows
            if _is_plain_folder(entry):
                entries += itertools.islice(self._scan(entry.path), max(room, 1))
            if len(entries) > max(room, 1):
                self._links.append(top.path)
                return
        self._room -= len(entries)
        for entry in entries:
            if _is_plain_folder(entry):
                self._folders.add(entry.path)
            elif room <= 0 or not self._try_copy(entry):
                self._links.append(entry.path)

    def _try_copy(self, entry: os.DirEntry[str]) -> bool:
        with contextlib.suppress(OSError):
            status = entry.stat(follow_symlinks=False)
            if stat.S_ISREG(status.st_mode) and status.st_size <= min(MAX_FILE_B, MAX_COPIED_B - self._copied_B):
                self._copies[entry.path] = _CopiedFile(Path(entry).read_bytes(), status)
                self._copied_B += status.st_size
                return True
        return False

    def build(self, attempt: Path) -> str:
        """Make the view in an attempt's folder, where `FILES` leads to its current folder. Return its root."""
        root = str(attempt / ROOT)
        for folder in sorted(self._folders):
            os.mkdir(root + folder)
        for path in *self._links, *self._distant_links:
            os.symlink(choose_target(path, root=root, current=self.current, shared=self.shared), root + path)
        for path in {x for x in self.shared if os.path.dirname(x) in self._folders}:
            os.symlink(path, root + path)
        for path, (content, status) in self._copies.items():
            Path(root + path).write_bytes(content)
            os.chmod(root + path, stat.S_IMODE(status.st_mode))
            os.utime(root + path, ns=(status.st_atime_ns, status.st_mtime_ns))  # which keeps compiled modules valid
        os.symlink(ROOT + self.current, attempt / FILES)
        return root

    def has_copy(self, path: str) -> bool:
        """Return whether the view has a copy of the file at an absolute path."""
        return path in self._copies

    def stamp_copies(self) -> dict[str, tuple[int, int] | None]:
        """Return the size and time of each copy, as long as it is unchanged."""
        return {path: (len(content), status.st_mtime_ns) for path, (content, status) in self._copies.items()}

    def stamp_originals(self) -> dict[str, tuple[int, int] | None]:
        """Return the size and time of the user's entries behind links, where compiled code may write unseen."""
        return {path: _read_stamp(path) for path in self._watched}


def _may_have_results(path: str) -> bool:
    """Return whether an entry is none of git's, Python's or another sweep's."""
    is_marked = any(os.path.exists(os.path.join(path, name)) for name in (SWEEP_FILE, "pyvenv.cfg", "CACHEDIR.TAG"))
    return not is_marked and os.path.basename(path) not in (".git", ".cache", "__pycache__")


def _is_plain_folder(entry: os.DirEntry[str]) -> bool:
    return entry.is_dir(follow_symlinks=False) and _may_have_results(entry.path) and os.access(entry, os.R_OK)


def _read_stamp(path: str) -> tuple[int, int] | None:
    with contextlib.suppress(OSError):
        status = os.stat(path)
        return status.st_size, status.st_mtime_ns
    return None


def collect_files(attempt: Path, stamps: Mapping[str, tuple[int, int] | None] | None = None) -> None:
    """Replace an attempt's view by what the script has written, and force that to the disk."""
    root, link = str(attempt / ROOT), attempt / FILES
    if not os.path.isdir(root):
        return
    _prune(root, "", stamps or {})
    if link.is_symlink():
        current = attempt / link.readlink()
        link.unlink()
        if current.exists():
            os.renames(current, link)  # which removes the empty parents
    if os.path.exists(root):
        os.rename(root, attempt / ELSEWHERE)


def _prune(root: str, folder: str, stamps: Mapping[str, tuple[int, int] | None]) -> None:
    with os.scandir(root + folder) as listing:
        entries = list(listing)
    for entry in entries:
        original = f"{folder}/{entry.name}"
        if entry.is_symlink():
            _settle_link(root, original)
        elif entry.is_dir():
            with contextlib.suppress(PermissionError):
                _prune(root, original, stamps)
        elif (
            not entry.is_file()
            or folder.endswith("/__pycache__")
            or _read_stamp(entry.path) == (stamps.get(original) or _read_stamp(original))
        ):
            os.unlink(entry)
        else:
            with contextlib.suppress(PermissionError), open(entry, "rb") as file:
                os.fsync(file.fileno())
    with contextlib.suppress(OSError):  # it is not empty
        os.rmdir(root + folder)


def _settle_link(root: str, original: str) -> None:
    """Remove a link that the view has begun with, and let any other survive the move."""
    target = os.readlink(link := root + original)
    if target in (original, LINK_MARK + original) or target == root + os.path.realpath(original):
        os.unlink(link)
    elif target.startswith(f"{LINK_MARK}/") and os.path.isfile(target):  # a file that the script has moved
        os.unlink(link)
        shutil.copy2(target, link)
    elif is_within(target, root):
        os.unlink(link)
        os.symlink(os.path.relpath(target, os.path.dirname(link)), link)
