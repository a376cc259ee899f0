"""An agent's side of a command's files. Relative names begin in the working folder, which is the current one."""

import contextlib
import itertools
import json
import os
import shutil
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from manyhands._internal import files
from manyhands._internal.cache import hash_key
from manyhands._internal.host.file_system import open_locked
from manyhands.launch.hosts.files import names
from manyhands.launch.hosts.files.contents import ChecksumCache, ContentFolder
from manyhands.launch.hosts.files.names import iter_alternatives
from manyhands.launch.hosts.files.tree import FileTree
from manyhands.launch.hosts.files.versions import ABSENT, FOLDER, NO_FILE, FileVersion, Listing, parse_listing
from manyhands.launch.supervision import processes

#: Looking for changes in the background takes at most this part of the time.
BACKGROUND_LOAD = 0.05

_Document = Mapping[str, Sequence[Any]]
RECORDS_FOLDER = ".manyhands-files"
_RECORDS_FILE, _CHANGES_FILE, _RESERVATION_FILE = "records.json", "changes.jsonl", "reserved"
_MIN_CHANGES_B = 2**18
#: Where earlier releases have kept the checksums of the files that they sent.
_SENT_FILE = ".manyhands-sent.json"


class WorkingFolder:
    """The files of one command on this host. Whoever uses its attributes holds the `lock`."""

    settings: FolderSettings
    tree: FileTree
    #: Contents that are about to be put in place.
    staged: ContentFolder

    def __init__(self) -> None:
        self.lock = threading.RLock()
        #: By host, the versions of which this one holds a second copy.
        self.backups: dict[str, Listing] = {}
        #: The names that have changed since the last barrier.
        self.unshared: set[str] = set()
        #: The arguments of `open_folder` for an agent that continues this one's session.
        self.reopening: dict[str, Any] | None = None
        self._delivered: dict[str, str] = {}
        self._command = ""  # whose snapshot is installed
        self._look_at = 0.0
        self._saved_count = 0  # of the tree
        self._saved_backups: dict[str, Listing] = {}

    def list_requests(self) -> list[Callable[..., Any]]:
        """Return the functions that the supervisor may call."""
        at_start = [self.open_folder, self.take_inventory, self.has_files, self.find_lacking, self.add_chunk]
        later = [self.end_period, self.list_small, self.list_results, self.read_chunk, self.confirm, self.finish]
        return [get_sizes, list_missing, *at_start, self.add_files, self.install, *later]  # type: ignore[list-item]

    def open_folder(self, settings: Mapping[str, Any], state: str | None) -> tuple[str, str]:
        """Enter a free working folder; return it, and the folder of its records, which is ``state`` on a return."""
        self.settings = FolderSettings(**settings)
        self._first_folder = os.getcwd()
        self._records, self._claim = claim_records(self.settings, state)
        self.staged = ContentFolder(self._records / "arriving")
        out = self.settings.out
        if out is not None:
            _check_writable(out)
        roots = [*filter(None, [out]), *[os.curdir] * (self.settings.kind == "default")]
        tree = self.tree = FileTree(self.settings.host, roots, ChecksumCache(), is_watching=True)
        records = read_records(self._records)
        with contextlib.suppress(LookupError, TypeError, ValueError, AttributeError):
            self._delivered = dict(records["delivered"])
            tree.checksums |= {name: (stamp, content) for name, (stamp, content) in records["checksums"].items()}
            tree.versions, tree.period = parse_listing(records["versions"]), int(records["period"])
            self.backups = {host: parse_listing(listing) for host, listing in records["backups"].items()}
            self._command = records["command"]
        tree.singles = set(self.settings.outputs)
        if self.settings.kind == "named":
            tree.singles |= {x for x in self._delivered if names.is_below(x, os.curdir) and not names.is_below(x, out)}
        self.reopening = {"settings": settings, "state": str(self._records)}
        return os.getcwd(), str(self._records)

    def close(self, *, is_continued: bool) -> None:
        """Store the records, unless they are temporary. A thread that is busy with the files is not awaited."""
        if self.reopening is not None and self.settings.kind == "current" and not is_continued:
            shutil.rmtree(self._records, ignore_errors=True)
        elif self.reopening is not None and self.lock.acquire(timeout=1):
            self.save()
            os.close(self._claim)

    def save(self) -> None:
        """Store the records."""
        write_records(self._records, self._describe(self.tree.versions, self._delivered, self.backups))

    def save_changes(self, delivered: Mapping[str, str] | None = None) -> None:
        """Add to the records what has changed since they were stored, and newly ``delivered`` contents."""
        backups = {host: x for host, x in self.backups.items() if x is not self._saved_backups.get(host)}
        changes = self._describe(self.tree.list_since(self._saved_count), delivered or {}, backups)
        if append_records(self._records, changes):
            self.save()

    def _describe(self, versions: Listing, delivered: Mapping[str, str], backups: Mapping[str, Listing]) -> Any:
        tree = self.tree
        self._saved_count, self._saved_backups = tree.count, dict(self.backups)
        return {
            "command": self._command,
            "period": tree.period,
            "versions": versions,
            "checksums": {name: tree.checksums[name] for name in versions if name in tree.checksums},
            "delivered": delivered,
            "backups": backups,
        }

    def get_backup_folder(self, host: str) -> ContentFolder:
        """Return the folder with the second copies of a host's files."""
        return ContentFolder(self._records / "backups" / hash_key(host))

    # -- the start -----------------------------------------------------------------------------------------------------

    def take_inventory(self, inputs: Sequence[str]) -> dict[str, Any]:
        """Return the fields of a `HostInventory`. A file that went missing between two agents counts as never sent."""
        tree, is_returning = self.tree, self._command == self.settings.command
        tree.singles.update(inputs)
        new = tree.scan(is_thorough=True)
        tree.versions = {x: at for x, at in tree.versions.items() if at.content or (is_returning and x not in new)}
        if not is_returning:
            self._restore_backups()
        runs = {}
        parents = {name.rpartition("/")[0] for name in tree.versions}
        for folder in {folder for parent in parents for folder in names.iter_parents(f"{parent}/")}:
            with contextlib.suppress(OSError):
                runs[folder] = Path(folder, names.RUN_ID_FILE).read_text(errors="replace")[:64]
        versions, delivered = dict(tree.versions), dict(self._delivered)
        return {"versions": versions, "delivered": delivered, "runs": runs, "is_returning": is_returning}

    def _restore_backups(self) -> None:
        """Put in place the second copies that a killed command has left, since their host may be gone for good."""
        tree = self.tree
        for host, listing in self.backups.items():
            newer = {
                x: at for x, at in listing.items() if at.content and at.descends_from(tree.versions.get(x, NO_FILE))
            }
            wanted = {x: at for x, at in newer.items() if tree.accepts(x, at) and names.is_below(x, self.settings.out)}
            tree.apply(wanted, self.get_backup_folder(host), {})
        self._drop_backups()

    def _drop_backups(self) -> None:
        self.backups = {}
        shutil.rmtree(self._records / "backups", ignore_errors=True)

    def has_files(self, wanted: _Document) -> bool:
        """Return whether these versions are at their paths."""
        return all(ChecksumCache().find_content(x, at.size_B) == at.content for x, at in parse_listing(wanted).items())

    def find_lacking(self, sizes: Mapping[str, int]) -> list[str]:
        """Stage the contents that are on this host under other names, and return those that have to be sent."""
        versions = [FileVersion(content, size_B) for content, size_B in sizes.items()]
        self.staged.copy_known(versions, self.tree.locate_contents(versions))
        if self.settings.kind == "default" and self.staged.list_lacking(versions):
            self.staged.copy_known(versions, locate_other_copies(self._first_folder))
        return list(self.staged.list_lacking(versions))

    def add_files(self, new: _Document, data: bytes = b"") -> list[str]:
        """Put small files of the snapshot in place, given their joined contents; return those that had room."""
        parts, view, at = [], memoryview(data), 0
        for name, version in parse_listing(new).items():
            parts.append((name, version, view[at : at + version.size_B]))
            at += version.size_B
        added = self.tree.add_new_files(parts)
        self._delivered |= {name: self.tree.versions[name].content for name in added}
        return added

    def add_chunk(self, content: str, offset: int, is_last: bool, data: bytes = b"") -> None:
        """Stage the next part of a file."""
        self.staged.add_chunk(content, offset, is_last, data)

    def install(self, wanted: _Document, asides: Sequence[str], equal: Sequence[str], run_id: str) -> str:
        """Put the snapshot in place; the supervisor has the ``equal`` files too. Return where the ``asides`` are."""
        tree, out, versions = self.tree, self.settings.out, parse_listing(wanted)
        kept = self._records / "kept"
        before = dict(tree.versions)
        for name in [x for x, at in versions.items() if not at.content and before.get(x, NO_FILE).content == FOLDER]:
            Path(name, names.RUN_ID_FILE).unlink(missing_ok=True)
        places = {name: tree.find_free_name(f"{kept}/{name.lstrip('/')}", before[name]) for name in asides}
        left = tree.apply(versions, self.staged, places)
        if left := tree.apply({name: versions[name] for name in left}, self.staged, places):  # hosts may share a disk
            raise ValueError(f"{names.format_names(left)} cannot be replaced there, since something else changes it.")
        self.staged.clear()
        for name in (*versions, *equal):
            content = tree.versions[name].content if name in tree.versions else ABSENT
            # In a folder of the user's, a file that was there before is the user's too.
            is_ours = self.settings.kind == "default" or names.is_below(name, out) or name in self._delivered
            if is_ours or content != before.get(name, NO_FILE).content:
                self._delivered[name] = content
        if self._command != self.settings.command:
            tree.forget_history()
            self._command, tree.period = self.settings.command, 0
        self._delivered = {name: content for name, content in self._delivered.items() if self._exists(name)}
        for output in self.settings.outputs:
            with contextlib.suppress(OSError):  # rank 0 reports that
                Path(output).parent.mkdir(parents=True, exist_ok=True)
        if out is not None:
            os.makedirs(out, exist_ok=True)
            if not (marker := Path(out, names.RUN_ID_FILE)).exists() or marker.read_bytes() != run_id.encode():
                marker.write_text(run_id)
        parents = {name.rpartition("/")[0] for name in (*tree.versions, f"{out}/" if out else "")}
        folders = {folder for parent in parents for folder in names.iter_parents(f"{parent}/")}
        made = {x for x in folders - tree.versions.keys() if tree.accepts(x, NO_FILE) and os.path.isdir(x)}
        tree.versions |= dict.fromkeys(made, NO_FILE._replace(content=FOLDER))
        self.save()
        return str(kept)

    def _exists(self, name: str) -> bool:
        return bool(self.tree.versions.get(name, NO_FILE).content) or os.path.lexists(name)

    # -- while ranks run, and afterwards -------------------------------------------------------------------------------

    def scan(self, **options: Any) -> None:
        """Look for changes, with the options of `FileTree.scan`."""
        if self._command != self.settings.command or not self._records.exists():  # no reason to remove files elsewhere
            raise ValueError("its working folder was removed, or has been used by another command meanwhile.")
        if changed := self.tree.scan(**options):
            self.unshared.update(changed)
            self.save_changes()

    def end_period(self, period: int) -> None:
        """Count all changes so far for the present period, and begin ``period``, unless that has been done."""
        if period > self.tree.period:
            if self.tree.period:
                self.tree.doubtful.update(map(self._get_name, processes.list_writable_paths()))  # mapped ones
                self.scan(with_checkpoints=False)
            self.tree.period = period

    def _get_name(self, path: str) -> str:
        out = self.settings.out
        return path if out and os.path.isabs(out) and names.is_below(path, out) else os.path.relpath(path)

    def add_single(self, name: str) -> None:
        """Also follow a file in a folder of the user's, since a rank writes it."""
        if names.is_below(name, os.curdir):
            self.tree.singles.add(name)
            self.tree.doubtful.add(name)

    def list_written(self) -> Listing:
        """Return the versions that ranks have written, here or on another host."""
        return {name: version for name, version in self.tree.versions.items() if version.author}

    def list_small(self, max_size_B: int) -> Listing:
        """Return the logs and the small finished files in the run's folder."""
        if time.monotonic() >= self._look_at:
            began = time.thread_time()
            self.scan(with_checkpoints=False, max_size_B=max_size_B, find_unfinished=processes.find_unfinished_files)
            self._look_at = time.monotonic() + (time.thread_time() - began) / BACKGROUND_LOAD
        return {
            name: version
            for name, version in self.list_written().items()
            if names.is_below(name, self.settings.out) and not names.is_checkpoint(name)
            if version.size_B <= max_size_B or names.is_log(name)
        }

    def list_results(self, hosts: Sequence[str]) -> list[Listing]:
        """Return all that has been written, and the second copies for hosts that are not among ``hosts``."""
        self.scan(is_thorough=True)
        return [self.list_written(), *(listing for host, listing in self.backups.items() if host not in hosts)]

    def read_chunk(self, name: str, content: str, offset: int, size_B: int) -> bytes:
        """Return a part of a file or of its second copy; nothing if it is gone."""
        hosts = [host for host, listing in self.backups.items() if listing.get(name, NO_FILE).content == content]
        paths = [self.get_backup_folder(host).path / content for host in hosts]
        for path in paths + [Path(name)] * self.tree.versions.get(name, NO_FILE).is_file:
            with contextlib.suppress(FileNotFoundError, IsADirectoryError), open(path, "rb") as file:
                return os.pread(file.fileno(), size_B, offset)
        return b""

    def confirm(self, contents: Mapping[str, str], only_present: bool = False) -> None:
        """Record that the supervisor's machine has got these contents."""
        present = self.tree.versions
        arrived = {x: at for x, at in contents.items() if not only_present or present.get(x, NO_FILE).content == at}
        if arrived := {x: at for x, at in arrived.items() if self._delivered.get(x) != at}:
            self._delivered |= arrived
            self.save_changes(arrived)

    def finish(self, drops_backups: bool) -> None:
        """End the command, after its results were fetched."""
        if drops_backups:
            self._drop_backups()
        self.save()

    def reserve(self, *, is_reserved: bool) -> None:
        """Set whether other runs keep out of this folder also while no agent holds it."""
        if self.reopening is not None:
            reserve_records(self._records, self.settings.out if is_reserved else None)


def get_sizes(paths: Sequence[str]) -> list[int | None]:
    """Return the size of each file; None if there is none."""
    return [os.path.getsize(path) if os.path.isfile(path) else None for path in paths]


def list_missing(paths: Sequence[str]) -> list[str]:
    """Return the paths at which there is nothing."""
    return [path for path in paths if not os.path.exists(path)]


def _check_writable(folder: str) -> None:
    existing = next(path for path in (Path(folder).absolute(), *Path(folder).absolute().parents) if path.exists())
    if not (existing.is_dir() and os.access(existing, os.W_OK | os.X_OK)):
        raise ValueError(f"{folder} cannot be written there. A relative path would lie in its working folder.")


# -- folder records ----------------------------------------------------------------------------------------------------
# Where a command works on a host, and the records that it leaves there for the next.
#
# Commands that run at the same time get different working folders, and so do hosts with a common home folder.


@dataclass(frozen=True, kw_only=True)
class FolderSettings:
    """What the supervisor says about a host's working folder.

    Its ``kind`` is ``default`` if all in it belongs to manyhands, ``named`` by the user, or the command's ``current``.
    """

    command: str  # a random name
    host: str
    kind: Literal["default", "named", "current"]
    out: str | None
    outputs: list[str]


def claim_records(settings: FolderSettings, earlier: str | None) -> tuple[Path, int]:
    """Lock a folder for records, and enter its working folder. Return the former, and the descriptor of the lock.

    A host that comes back names its ``earlier`` one.
    """
    for path in [Path(earlier)] if earlier else _iter_candidates(settings):
        if not earlier and _is_reserved_for_other(path, settings.out):
            continue
        path.mkdir(0o700, parents=True, exist_ok=True)
        if (descriptor := open_locked(path / "lock")) is None:
            continue
        if not earlier:
            reserve_records(path, None)
        if settings.kind == "default":
            os.chdir(path.parent)
        return path, descriptor
    raise ValueError("another process uses its working folder.")


def _iter_candidates(settings: FolderSettings) -> Iterator[Path]:
    if settings.kind == "current":
        yield Path(tempfile.mkdtemp(prefix="mh-files-"))
    elif settings.kind == "named":
        yield from map(Path, iter_alternatives(os.path.abspath(RECORDS_FOLDER)))
    existing = itertools.takewhile(os.path.isdir, iter_alternatives(os.getcwd()))
    with_run = [folder for folder in existing if settings.out and Path(folder, settings.out).exists()]
    for folder in itertools.chain(with_run, iter_alternatives(os.getcwd())):
        yield Path(folder, RECORDS_FOLDER)


def read_records(folder: Path) -> dict[str, Any]:
    """Return the records in a folder; nothing if they are missing or damaged."""
    with contextlib.suppress(OSError, ValueError, TypeError):
        records = dict(json.loads((folder / _RECORDS_FILE).read_bytes()))
        with contextlib.suppress(OSError, ValueError, TypeError), open(folder / _CHANGES_FILE, "rb") as file:
            for line in file:  # the last may be cut off
                for key, value in dict(json.loads(line)).items():
                    records[key] = _merge(records.get(key), value)
        return records
    with contextlib.suppress(OSError, ValueError, TypeError):
        return {"delivered": dict(json.loads((folder.parent / _SENT_FILE).read_bytes()))}
    return {}


def _merge(earlier: Any, later: Any) -> Any:
    if isinstance(earlier, dict):
        earlier.update(later)
    return earlier if isinstance(earlier, dict) else later


def write_records(folder: Path, records: dict[str, Any]) -> None:
    """Store records if the disk has room. Without them, a later command keeps more versions than it would need to."""
    with contextlib.suppress(OSError), files.open_atomic(folder / _RECORDS_FILE) as file:
        file.write(json.dumps(records))
        (folder / _CHANGES_FILE).unlink(missing_ok=True)


def append_records(folder: Path, changes: dict[str, Any]) -> bool:
    """Store entries that replace those of `write_records`; return whether it is time to write all anew."""
    with contextlib.suppress(OSError), open(folder / _CHANGES_FILE, "ab") as file:
        file.write(json.dumps(changes).encode() + b"\n")
        return file.tell() > _MIN_CHANGES_B + (folder / _RECORDS_FILE).stat().st_size
    return False


def reserve_records(folder: Path, out: str | None) -> None:
    """Let only commands with this ``out`` claim a folder of records; with None, any."""
    (folder / _RESERVATION_FILE).unlink(missing_ok=True)
    if out is not None:
        (folder / _RESERVATION_FILE).write_bytes(os.fsencode(out))


def _is_reserved_for_other(folder: Path, out: str | None) -> bool:
    with contextlib.suppress(OSError):
        return os.fsdecode((folder / _RESERVATION_FILE).read_bytes()) != out
    return False


def locate_other_copies(first: str) -> dict[str, Path]:
    """Return a path for each content in the default working folder ``first`` and its siblings, except the current."""
    folders = [x for x in itertools.takewhile(os.path.isdir, iter_alternatives(first)) if x != os.getcwd()]
    delivered = {folder: read_records(Path(folder, RECORDS_FOLDER)).get("delivered", {}) for folder in folders}
    return {content: Path(folder, name) for folder in folders for name, content in delivered[folder].items()}
