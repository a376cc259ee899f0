"""A view without an overlay: clones or copies of the project's files, and links to what is too large and to all else.

The view repeats the current folder's absolute path below its root, so that ``../data`` is found too. Paths are never
translated, so compiled code and other programs see the same files as Python.
"""

import contextlib
import itertools
import os
import tempfile
from collections.abc import Collection, Iterable, Iterator, Mapping

from manyhands.scripts.workspace import paths
from manyhands.scripts.workspace.libc import copy_file, try_clone
from manyhands.scripts.workspace.paths import is_own, is_within, is_within_any, iter_entries, iter_parents
from manyhands.scripts.workspace.snapshot import ProjectSnapshot, is_tool_folder, iter_tree

#: What each view copies besides the snapshot. Clones take no space, so only their number counts.
MAX_ENTRIES, MAX_COPIED_B = 3000, 2**27
#: A folder more than `NEAR_LEVELS` up is left out if it has more than `MAX_DISTANT_ENTRIES`, as a cluster's ``/home``.
NEAR_LEVELS, MAX_DISTANT_ENTRIES = 3, 1000


class CopiedView:
    """What the views in the folder ``hidden`` consist of. They lead to the ``seeds``, and lack the ``masked`` files."""

    def __init__(
        self,
        snapshot: ProjectSnapshot,
        places: Mapping[str, bool],
        seeds: Iterable[str],
        hidden: str,
        masked: Collection[str],
    ) -> None:
        self._places = places
        self._hidden = hidden
        #: The files and folders of the project that are too large to be copied.
        self.linked: list[str] = []
        self._other_links: list[str] = []
        self._files: list[str] = []
        self._room = MAX_ENTRIES
        self._room_B = MAX_COPIED_B
        self._can_clone: bool | None = None
        roots, seeds = snapshot.roots, set(seeds)
        common = {path for path in places if not places[path] and is_within_any(path, roots)}
        self._folders = {x for path in (*roots, *snapshot.files, *common, *masked) for x in iter_parents(path)}
        self._folders.add(snapshot.current)
        distant = set(itertools.islice(iter_parents(snapshot.current), NEAR_LEVELS, None))
        # Only Python replaces a link to a folder, so other programs need real ones to make files near a seed.
        for path in {paths.find_existing(x) for x in seeds if is_own(places, x) and not is_within_any(x, roots)}:
            distant.update(above := set(iter_parents(path)) - self._folders)
            self._folders.update(above, [path] * is_small_folder(path))
        self._skipped = {hidden, *masked, *snapshot.files, *common, *self._folders}
        self._other_links += common - self._folders
        needed = {x for path in seeds for x in (path, *iter_parents(path))}
        tops = []
        for folder in self._folders:
            entries = [entry for entry in iter_entries(folder) if entry.path not in self._skipped]
            is_crowded = folder in distant and len(entries) > MAX_DISTANT_ENTRIES
            is_inside = is_within_any(folder, roots)
            for entry in entries:
                if is_inside or entry.path in roots:
                    tops.append(entry)
                elif not is_crowded or entry.path in needed:
                    self._other_links.append(entry.path)
        sizes_B: dict[str, int] = {}
        for top in sorted(tops, key=lambda x: (x.is_dir(), not is_within(x.path, snapshot.current), x.path)):
            sizes_B.update(self._add(top))
        for path in sorted(sizes_B, key=sizes_B.__getitem__):
            self._room_B -= sizes_B[path]
            (self._files if self._room_B >= 0 or self._is_cloned(path) else self.linked).append(path)

    def _add(self, top: os.DirEntry[str]) -> Iterator[tuple[str, int]]:
        """Add a file or a whole folder, and yield the sizes of its files. A folder that has too much is one link."""
        entries = list(itertools.islice(iter_tree(top, self._skipped), self._room + 1))
        if len(entries) > self._room and not top.is_symlink():
            self.linked.append(top.path)
            return
        self._room = max(self._room - len(entries), 0)
        for entry in entries:
            is_readable = os.access(entry, os.R_OK)
            if is_readable and entry.is_dir(follow_symlinks=False) and not is_tool_folder(entry.path):
                self._folders.add(entry.path)
            elif is_readable and entry.is_file(follow_symlinks=False):
                with contextlib.suppress(FileNotFoundError):
                    yield entry.path, entry.stat().st_size
            else:
                self._other_links.append(entry.path)

    def _is_cloned(self, path: str) -> bool:
        if os.stat(path).st_dev != os.stat(self._hidden).st_dev:
            return False
        if self._can_clone is None:
            with tempfile.TemporaryDirectory(prefix=".probe-", dir=self._hidden) as probe:
                self._can_clone = try_clone(path, f"{probe}/file")
        return self._can_clone

    def build(self, root: str) -> list[str]:
        """Make a view without the snapshot's files, and return the originals of those that it has copied."""
        for folder in sorted(self._folders):
            os.mkdir(root + folder)
        copied = []
        for path in self._files:
            with contextlib.suppress(FileNotFoundError):  # the user has removed it meanwhile
                copy_file(path, root + path)
                copied.append(path)
        return copied

    def link(self, root: str) -> None:
        """Complete a view that has all its files."""
        for path in sorted([*self.linked, *self._other_links], key=os.path.islink):
            os.symlink(paths.choose_target(path, root=root, places=self._places), root + path)


def is_small_folder(path: str) -> bool:
    """Return whether a path is a folder for whose entries each view can have links."""
    return os.path.isdir(path) and not any(itertools.islice(iter_entries(path), MAX_DISTANT_ENTRIES, None))
