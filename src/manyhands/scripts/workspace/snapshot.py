"""The user's project at the start of a sweep. Each trial gets its code and small files from here."""

import contextlib
import io
import itertools
import os
import re
import stat
import tarfile
from collections.abc import Collection, Iterable, Iterator, Sequence
from pathlib import Path
from typing import IO, NamedTuple

from manyhands.scripts.workspace.paths import is_within, is_within_any, iter_entries, iter_parents

#: What a snapshot holds besides the code that is known to run. Each trial copies it, in about 0.1 ms for each file.
MAX_CODE_FILES, MAX_FILES, MAX_FILE_B, MAX_TOTAL_B = 2000, 1000, 2**20, 2**25
#: The most entries that are looked at, of each folder in the project and in all.
MAX_SCANNED_EACH, MAX_SCANNED = 5000, 30_000
#: Up to `MAX_ROOTS` places outside are followed, to which the project's links and relative paths lead. Beyond
#: `MAX_SINGLE_FILES`, a link to a file stands for its whole folder.
MAX_SINGLE_FILES, MAX_ROOTS = 100, 300
#: Code, and what configures it.
CODE_SUFFIXES = ".py", ".sh"
CONFIGURATION_SUFFIXES = ".yaml", ".yml", ".toml", ".json", ".jsonnet", ".ini", ".cfg", ".conf", ".gin", ".env"
#: Marks the folder of a sweep.
SWEEP_FILE = "sweep.json"
#: Linux's and macOS's own folders, in which users keep no results.
SYSTEM_FOLDERS = "/bin", "/boot", "/dev", "/etc", "/lib", "/lib64", "/nix", "/proc", "/sbin", "/snap", "/sys", "/usr"
_TOOL_FOLDERS = ".git", ".cache", "__pycache__", "node_modules"
_TOOL_MARKS = SWEEP_FILE, "pyvenv.cfg", "conda-meta", "CACHEDIR.TAG"
_PATH_ABOVE = re.compile(rb"\.\./(?:\.\./)*\w[\w.-]*")


class FrozenFile(NamedTuple):
    """A file as it was."""

    content: bytes
    mode: int
    modified_ns: int


class ProjectSnapshot:
    """The project is the repository that holds the current folder, or else that folder. All paths are absolute.

    ``code`` names files to take in any case, ``words`` are the command lines, and ``skipped`` paths are left out.
    """

    def __init__(self, code: Iterable[str], words: Sequence[str], *, skipped: Collection[str]) -> None:
        self.current = os.getcwd()
        self.project = _find_repository(self.current)
        self.files: dict[str, FrozenFile] = {}
        #: The targets of the links that lead out of the project.
        self.links: dict[str, str] = {}
        #: The project, and all that its links and its relative paths lead to.
        self.roots = list(dict.fromkeys([self.current, self.project]))
        #: The files that it has not taken, with those of folders of data last.
        self.others: list[str] = []
        #: The folders of another user or group, which the kernel does not copy into an overlay.
        self.foreign: list[str] = []
        #: The limits that the project exceeds.
        self.warnings: set[str] = set()
        self._skipped = skipped
        self._caches = list_hidden_folders()
        self._words = words
        self._room = MAX_SCANNED
        self._total_B = 0
        for path in map(os.path.realpath, code):
            if not is_within_any(path, skipped):
                self._take(path, max_B=None)
        self._add_named_roots(self.list_texts())
        for index, root in enumerate(self.roots):  # which grows
            before = len(self.files)
            self._take_small_files(self._scan(root, self.roots[:index]))
            self._add_named_roots(self.list_texts(before))

    def list_texts(self, first: int = 0) -> list[bytes]:
        """Return the command lines, the code and the configuration, in which paths may be spelled out."""
        files = itertools.islice(self.files.items(), first, None)
        texts = [file.content for path, file in files if path.endswith(CODE_SUFFIXES + CONFIGURATION_SUFFIXES)]
        return [*map(os.fsencode, self._words), *texts]

    def _add_named_roots(self, texts: Sequence[bytes]) -> None:
        for name in dict.fromkeys(name for text in texts for name in _PATH_ABOVE.findall(text)):
            self._add_root(os.path.realpath(name.decode()))

    def _add_root(self, path: str) -> bool:
        """Add a place outside the project, if it is the user's. Return whether it lies in such a root."""
        if is_within(self.project, path) or is_within_any(path, [self.project, *self._skipped, *SYSTEM_FOLDERS]):
            return False
        if not is_within_any(path, self.roots) and len(self.roots) < MAX_ROOTS:
            self.roots.append(path)
        elif not is_within_any(path, self.roots):
            self.warnings.add(f"the project links to over {MAX_ROOTS} places; further ones in caches are not protected")
        return is_within_any(path, self.roots)

    def _add_link(self, link: os.DirEntry[str]) -> None:
        target = os.path.realpath(link)
        if "/.cache/" in target and target.endswith(".log"):
            return  # each run of wandb leaves such a link, and the next has to write there
        if len(self.roots) >= MAX_SINGLE_FILES and os.path.isfile(target):
            self._add_root(os.path.dirname(target))
        if self._add_root(target):
            self.links[link.path] = target

    def _scan(self, root: str, earlier: Sequence[str]) -> list[str]:
        """Return the files that are worth taking, and note the links. Of a folder of data, only code is."""
        found = [root] * os.path.isfile(root)
        skipped = {*self._skipped, *earlier, *self._caches} - {root}
        for top in sorted(itertools.islice(iter_entries(root), MAX_SCANNED), key=lambda x: (x.name[0] == ".", x.name)):
            is_folder = top.is_dir(follow_symlinks=False)
            limit = max(min(MAX_SCANNED_EACH, self._room), 1)
            entries = list(itertools.islice(iter_tree(top, skipped), limit))
            self._room -= len(entries) * is_folder
            is_data = is_folder and len(entries) >= min(limit, MAX_FILES)
            for entry in entries:
                if entry.is_symlink():
                    self._add_link(entry)
                elif entry.is_dir():
                    self.foreign += [entry.path] * (is_foreign(entry.path) and os.access(entry, os.W_OK))
                elif not is_data or (_rank(entry.name) < 2 and not entry.name.endswith(".json")):
                    found += [entry.path] * entry.is_file()
                else:
                    self.others.append(entry.path)
        return found

    def _take_small_files(self, paths: list[str]) -> None:
        for path in sorted(paths, key=lambda x: (_rank(x), x.count(os.sep))):
            if len(self.files) < (MAX_CODE_FILES if _rank(path) < 2 and not path.endswith(".json") else MAX_FILES):
                self._take(path, max_B=min(MAX_FILE_B, MAX_TOTAL_B - self._total_B))
            elif not _rank(path) and path not in self.files:
                self.warnings.add(f"the project has over {MAX_CODE_FILES:,} files of code, so trials see edits of some")
        self.others[:0] = (path for path in paths if path not in self.files)

    def _take(self, path: str, *, max_B: int | None) -> None:
        with contextlib.suppress(OSError):
            status = os.stat(path)
            if path not in self.files and stat.S_ISREG(status.st_mode) and (max_B is None or status.st_size <= max_B):
                self.files[path] = FrozenFile(Path(path).read_bytes(), stat.S_IMODE(status.st_mode), status.st_mtime_ns)
                self._total_B += status.st_size

    def store_files(self, target: IO[bytes]) -> None:
        """Write the files as an archive, for machines that start their trials later."""
        with tarfile.open(fileobj=target, mode="w") as archive:
            for path, file in self.files.items():
                entry = tarfile.TarInfo(path)
                entry.size = len(file.content)
                entry.mode = file.mode
                entry.pax_headers = {"comment": str(file.modified_ns)}
                archive.addfile(entry, io.BytesIO(file.content))

    def load_files(self, source: Path) -> None:
        """Take the files of `store_files` instead of today's."""
        with tarfile.open(source) as archive:
            self.files = {
                entry.name: FrozenFile(file.read(), entry.mode, int(entry.pax_headers["comment"]))
                for entry in archive
                if (file := archive.extractfile(entry))
            }


def get_home() -> str:
    """Return the home folder, without links."""
    return os.path.realpath(os.path.expanduser("~"))


def list_hidden_folders() -> list[str]:
    """Return those of the home folder, in which programs keep their caches and their state."""
    return [x.path for x in iter_entries(get_home()) if x.name[0] == "." and x.name != ".git" and x.is_dir()]


def is_foreign(path: str) -> bool:
    """Return whether a path belongs to a user or a group that is unknown in this user's namespace."""
    with contextlib.suppress(OSError):
        return bool(os.geteuid()) and ((status := os.stat(path)).st_uid, status.st_gid) != (os.geteuid(), os.getegid())
    return False


def _find_repository(current: str) -> str:
    """Return the project. A repository that holds the whole home folder is none."""
    found = next((x for x in (current, *iter_parents(current)) if os.path.exists(os.path.join(x, ".git"))), current)
    return current if is_within(get_home(), found) else found


def _rank(name: str) -> int:
    return 0 if name.endswith(CODE_SUFFIXES) else 1 if name.endswith(CONFIGURATION_SUFFIXES) else 2


def iter_tree(top: os.DirEntry[str], skipped: Collection[str]) -> Iterator[os.DirEntry[str]]:
    """Yield an entry and all below it, level by level, without entering links or the folders of tools."""
    levels: list[Iterator[os.DirEntry[str]]] = [iter([top])]
    for entry in itertools.chain.from_iterable(levels):  # which grows
        if entry.path not in skipped:
            yield entry
            if entry.is_dir(follow_symlinks=False) and not is_tool_folder(entry.path):
                levels.append(iter_entries(entry.path))


def is_tool_folder(path: str) -> bool:
    """Return whether a folder is the system's, git's, Python's, another sweep's or a hidden one at home."""
    is_named = path in SYSTEM_FOLDERS or os.path.basename(path) in _TOOL_FOLDERS
    is_hidden = os.path.basename(path)[:1] == "." and os.path.dirname(path) == get_home()
    return is_named or is_hidden or any(os.path.exists(f"{path}/{name}") for name in _TOOL_MARKS)
