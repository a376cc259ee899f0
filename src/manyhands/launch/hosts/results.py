"""Keep the run's folder on the supervisor's machine in step with that of rank 0, if the two are not the same.

Logs come back every few seconds, and everything at the end, except older checkpoints and files that no rank has
changed. A host decides nothing about where: a name or link that leads out of the folder is ignored.

A script's own files follow rank 0 from host to host, and from command to command. Clocks of different machines are
never compared: a copy is the newer one if only it has changed since the two were last alike. Otherwise the one here
wins, and the other is kept too.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import re
import secrets
import threading
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath

from manyhands._internal import files
from manyhands._internal.host.folder_lock import FolderLock
from manyhands.errors import BadInput, shorten
from manyhands.launch.hosts.channel import CHUNK_B, MAX_CHUNKS_IN_FLIGHT, HostMessage
from manyhands.launch.hosts.connection import HostConnection, HostProblem
from manyhands.launch.hosts.inputs import announce_transfer
from manyhands.launch.hosts.job import HostJob
from manyhands.launch.hosts.remote import folders

log = logging.getLogger(__name__)

MIRROR_INTERVAL_S = 2.0
#: In the run's folder on every machine: a random name of the run, which tells it from earlier ones at the same path.
RUN_ID_FILE = ".run-id"
#: In the run's folder here: the `_HostFolder` of each host, for later commands.
RECORDS_FILE = ".host-copies.json"
#: A log has only grown if this much of the copy's end is still in its place.
_OVERLAP_B = 4096
_CHECKPOINT = re.compile(r"((?:.*/)?)step-(\d{8,})(?=/)")
_ABANDONED = re.compile(r"(?:^|/)abandoned-step-\d+")
_MANIFEST = "/manifest.json"
#: What the ranks copy to each other or write anew: their checkpoints, those of Hugging Face's Trainer, and the status.
_LEFT_TO_RANKS = re.compile(r"(?:^|/)(?:(?:abandoned-)?step-\d{8,}|checkpoint-\d+)/|^status/")
#: The logs of manyhands, whose lines after a checkpoint a restart abandons.
_OWN_LOGS = ("metrics.jsonl", "events.jsonl")

_Listing = Mapping[str, list[int] | str]


@dataclass
class _HostFolder:
    """What this machine knows of the run's folder on a host, or on several that share a disk."""

    #: Each file's entry there and here when the two were last alike, also in an earlier command.
    there: dict[str, list[int] | str] = field(default_factory=dict)
    here: dict[str, list[int] | str] = field(default_factory=dict)
    #: The entries there when this command began.
    initial: _Listing = field(default_factory=dict)
    #: The newest step of each checkpoint folder, as last seen.
    steps: dict[str, int] = field(default_factory=dict)
    #: Whether rank 0 has run there since the script's files were last collected.
    is_pending: bool = False
    #: ``host:path``, for messages; empty unless a script's rank 0 has run there.
    place: str = ""


class RunFolderMirror:
    """The folder ``job.out`` on this machine and on the hosts."""

    def __init__(self, job: HostJob) -> None:
        assert job.out is not None
        self._job = job
        self._out = job.out
        self._run_id = ""
        #: Whether this machine says which run lies at this path. Otherwise the hosts do: the folder here was lost.
        self._is_authority = False
        self._created: list[Path] = []
        self._folder_lock: FolderLock | None = None
        self._known: dict[str, _HostFolder] = defaultdict(_HostFolder)  # by host
        self._records: dict[str, _HostFolder] = {}  # the same and those of earlier commands, by ``host:path``
        self._unsent: set[str] = set()  # files that the script has removed, and versions that were set aside
        self._followed: str | None = None
        self._copying = threading.Lock()

    def open(self, hosts: Sequence[HostConnection]) -> None:
        """Create the folder here, prepare it on the hosts, and bring the first up to date. Raises `BadInput`."""
        job, out = self._job, self._out
        try:
            here = folders.list_tree(str(out)) if out.is_dir() else {}
            is_new_training = job.command == "train" and not job.resumes
            if is_new_training and any(name.startswith("checkpoints/step-") for name in here):
                raise BadInput(f"{out} already holds a run. Continue it with --resume, or choose another --out.")
            self._is_authority = is_new_training or bool(here)
            self._created = [path for path in (out, *out.parents) if not path.exists()]
            out.mkdir(parents=True, exist_ok=True)
            with contextlib.suppress(FileNotFoundError):
                self._run_id = (out / RUN_ID_FILE).read_text(errors="replace")
            for host in hosts:
                self._find_out_if_shared(host)
            if not any(host.shares_out for host in hosts):  # otherwise a rank locks it
                self._folder_lock = FolderLock(out, "the run's")
            if not self._is_authority:
                self._run_id = next(filter(None, map(self._read_run_id, hosts)), self._run_id)
            self._run_id = self._run_id or secrets.token_hex(8)
            (out / RUN_ID_FILE).write_text(self._run_id)
            for host in hosts:  # one after the other, since they may share a disk
                self._claim(host)
            self._load_records([host for host in hosts if not host.shares_out])
            if job.command == "run":
                self._collect_pending(hosts[1:])
            if not hosts[0].shares_out:
                if job.command == "run":
                    self._exchange(hosts[0])
                self._send_missing(hosts[0])
        except OSError as e:
            raise BadInput(f"{out} cannot be written ({e.strerror or e}). Choose another folder with --out.") from None

    def admit(self, host: HostConnection) -> None:
        """Prepare the folder on a host that has come back."""
        self._find_out_if_shared(host)
        self._claim(host)

    def close(self) -> None:
        """Unlock the folder, and remove it if nothing has come of the run."""
        if self._folder_lock is not None:
            self._folder_lock.release()
        with contextlib.suppress(OSError):
            if (names := set(os.listdir(self._out))) <= {RUN_ID_FILE, RECORDS_FILE}:
                folders.remove_files([str(self._out / name) for name in names])
            for path in self._created:
                path.rmdir()

    def _load_records(self, hosts: Sequence[HostConnection]) -> None:
        """Read what earlier commands knew of the hosts. Without a record, both versions of a file are kept."""
        with contextlib.suppress(OSError, ValueError, TypeError, LookupError):
            self._records = {
                place: _HostFolder(dict(x["there"]), dict(x["here"]), is_pending=bool(x["is_pending"]))
                for place, x in dict(json.loads((self._out / RECORDS_FILE).read_bytes())).items()
            }
        for host in hosts:
            self._known[host.name] = self._records.get(self._get_place(host), _HostFolder())
            self._known[host.name].initial = host.call("list_tree", path=str(self._out))
        if self._job.command == "run":
            self._find_common_disks(hosts)
        self._records |= {self._get_place(host): self._known[host.name] for host in hosts}

    def _save_records(self) -> None:
        """Store the records at each change, since the command may be killed."""
        table = {at: {"there": x.there, "here": x.here, "is_pending": x.is_pending} for at, x in self._records.items()}
        with contextlib.suppress(OSError), files.open_atomic(self._out / RECORDS_FILE) as file:
            file.write(json.dumps(table))

    def _get_place(self, host: HostConnection) -> str:
        return f"{host.name}:{PurePosixPath(host.facts.folder, self._out)}"

    def _find_out_if_shared(self, host: HostConnection) -> None:
        probe = self._out / f".probe-{secrets.token_hex(8)}"
        with contextlib.ExitStack() as stack:
            if not host.is_in_place:
                probe.touch()
                stack.callback(probe.unlink, missing_ok=True)
            host.shares_out = host.is_in_place or host.call("get_sizes", paths=[str(probe)]) == [0]

    def _find_common_disks(self, hosts: Sequence[HostConnection]) -> None:
        """Let hosts that see the same folder share their record."""
        for index, host in enumerate(hosts[:-1]):
            probe = str(self._out / f".probe-{secrets.token_hex(8)}")
            with contextlib.suppress(HostProblem), contextlib.ExitStack() as stack:
                host.call("write_chunk", path=probe, offset=0, mode=0o644)
                stack.callback(host.call, "remove_files", paths=[probe])
                for other in hosts[index + 1 :]:
                    if other.call("get_sizes", paths=[probe]) == [0]:
                        self._known[other.name] = self._known[host.name]

    def _read_run_id(self, host: HostConnection) -> str:
        with contextlib.suppress(HostProblem):
            answer = host.request("read_chunk", path=str(self._out / RUN_ID_FILE), offset=0, size_B=64)
            return bytes(host.wait(answer)["data"]).decode("ascii", errors="ignore")
        return ""

    def _claim(self, host: HostConnection) -> None:
        """Mark the host's folder as this run's, after moving aside that of another run, which could be resumed."""
        if host.shares_out:
            return
        out, run_id = str(self._out), self._read_run_id(host)
        host.call("check_writable", folder=out)
        if host.call("list_tree", path=out):
            if run_id not in ("", self._run_id):
                new = host.call("move_aside", folder=out)
                log.warning("host %s had another run in %s; that is now %s", host.name, out, new)
            elif not (self._is_authority or self._job.resumes or self._followed):
                log.warning("host %s still has %s from an earlier command, and the script may load it", host.name, out)
        if run_id != self._run_id:
            host.call("write_chunk", path=f"{out}/{RUN_ID_FILE}", offset=0, mode=0o644, data=self._run_id.encode())

    def _send_missing(self, host: HostConnection) -> None:
        """Send what a host lacks or has an older version of, or all if the newest of all checkpoints is here."""
        known = self._known[host.name]
        here, there = folders.list_tree(str(self._out)), host.call("list_tree", path=str(self._out))
        unchanged = {name for name in there if there[name] == known.there.get(name)}
        settled = self._unsent | {name for name in unchanged if here.get(name) == known.here.get(name)}
        steps_here, steps_there = _find_newest_steps(here), _find_newest_steps(there)
        if max(steps_here.values(), default=-1) > max(steps_there.values(), default=-1):
            names = _select_current(here)
        else:
            names = [name for name in here if name not in there and not _CHECKPOINT.match(name)]
            newer = {parent for parent, step in steps_here.items() if step > steps_there.get(parent, -1)}
            replaceable = {name for name in unchanged if type(there[name]) is type(here.get(name))}
            names += [
                name for name in _select_current(here) if name in replaceable or _get_checkpoint_folder(name) in newer
            ]
            undecided = (here.keys() & there.keys()) - replaceable
            self._warn_of_differences(host, [name for name in undecided if not _is_ours(name)])
        self._send(host, [name for name in names if name not in settled], here)

    def _send(self, host: HostConnection, names: Sequence[str], here: _Listing) -> None:
        sources = {str(self._out / name): self._out / name for name in names if not isinstance(here[name], str)}
        announce_transfer(sum(file.stat().st_size for file in sources.values()), f"of {self._out} to {host.name}")
        host.send_files(sources)
        for name in names:
            if isinstance(here[name], str):
                host.call("write_link", path=str(self._out / name), target=here[name])
        with self._observe(host) as (known, there, _):
            known.there |= {name: there[name] for name in names if name in there}
            known.here |= {name: here[name] for name in names}

    def _warn_of_differences(self, host: HostConnection, names: Sequence[str]) -> None:
        paths = [str(self._out / name) for name in sorted(names)]
        checksums = zip(paths, folders.hash_files(paths), host.call("hash_files", paths=paths), strict=True)
        if differing := [path for path, here, there in checksums if here != there]:
            log.warning(
                "host %s keeps its own %s, which differs from the one here", host.name, shorten(", ".join(differing))
            )

    @contextlib.contextmanager
    def follow(self, host: HostConnection, connected: Sequence[HostConnection]) -> Iterator[None]:
        """Give rank 0's host the script's files, and copy its logs in the background while the block runs."""
        stopped = threading.Event()

        def copy_periodically() -> None:
            while not stopped.wait(MIRROR_INTERVAL_S):
                with contextlib.suppress(HostProblem, OSError):  # the copy at the end reports what lasts
                    self._copy(host, is_final=False)

        thread = threading.Thread(target=copy_periodically, daemon=True, name="mirror")
        if self._job.command == "run":
            if self._followed not in (None, host.name):
                self._collect_pending(connected)
                self._hand_over(host)
            if not host.shares_out:
                self._known[host.name].is_pending = True
                self._known[host.name].place = self._get_place(host)
                self._save_records()
        self._followed = host.name
        if not host.shares_out:
            thread.start()
        try:
            yield
        finally:
            stopped.set()
            if thread.is_alive():
                thread.join(MIRROR_INTERVAL_S)

    def fetch(self, hosts: Sequence[HostConnection], connected: Sequence[HostConnection] = ()) -> None:
        """Copy all that has changed on the first host, and each folder's newest checkpoint from any host.

        The first may have been lost, or its disk full. Of the ``connected`` hosts, those that had rank 0 earlier add
        the script's files. Raises `HostProblem` and OSError.
        """
        answers = [(host, host.request("list_tree", path=str(self._out))) for host in hosts]
        steps = {}
        for host, answer in answers:
            with contextlib.suppress(HostProblem):
                steps[host] = _find_newest_steps(host.wait(answer)["value"])
        if (hosts[0] in steps or not steps) and not hosts[0].shares_out:
            if self._copy(hosts[0], is_final=True):
                self._collect(hosts[0])
            self._known[hosts[0].name].is_pending = False
            self._save_records()
        for parent in {parent for found in steps.values() for parent in found}:
            newest = max(steps, key=lambda host: steps[host].get(parent, -1))
            if newest is not hosts[0] and not newest.shares_out:
                self._copy(newest, is_final=True, only_folder=parent)
        self._collect_pending(connected)
        here = _find_newest_steps(folders.list_tree(str(self._out)))
        if places := {
            known.place
            for known in self._known.values()
            if known.place and (known.is_pending or any(step > here.get(at, -1) for at, step in known.steps.items()))
        }:
            log.warning("files that never arrived here may remain in %s", ", ".join(sorted(places)))

    def _collect_pending(self, connected: Sequence[HostConnection]) -> None:
        """Collect the script's files from the hosts that had rank 0, beginning with the last."""
        for host in sorted(connected, key=lambda host: host.name != self._followed):
            if self._known[host.name].is_pending:
                with contextlib.suppress(HostProblem, OSError):  # it stays pending, which `fetch` reports
                    self._collect(host)

    def _collect(self, host: HostConnection) -> set[str]:
        """Copy the script's files that are newer on a host, and set aside those for which that is unknown.

        Return the names of the files that are alike on both sides afterwards.
        """
        with self._observe(host) as (known, there, here):
            sizes = {name: size_B for name, size_B in _list_script_files(there).items() if self._is_inside(name)}
            equal = _find_equal(host, {str(self._out / name): size_B for name, size_B in sizes.items()})
            newer, aside, outdated = {}, {}, set()
            for name, size_B in sizes.items():
                path = self._out / name
                is_new_there = there[name] != known.there.get(name)
                is_new_here = here.get(name) != known.here.get(name)
                if str(path) in equal or (is_new_there and _is_log(name) and self._extend_log(host, name, size_B)):
                    continue
                # Written by other ranks than 0, so the script saves it on every host, and it matches their other files.
                is_hosts_own = is_new_there and not (
                    known.is_pending or _is_log(name) or there[name] == known.initial.get(name)
                )
                is_users = all(here.get(name) != other.here.get(name) for other in self._known.values())
                if name not in here or is_new_there > is_new_here or (is_hosts_own and not is_users):
                    newer[name] = size_B
                else:
                    outdated.add(name)
                    if is_new_there == is_new_here and path.name not in _OWN_LOGS:
                        aside[str(path)] = size_B
            self._fetch(host, newer)
            suffix = f".from-{host.name}"
            while any(os.path.lexists(path + suffix) for path in aside):
                suffix += "~"
            fetch_files(host, aside, suffix=suffix)
            if aside:
                self._unsent |= {name + suffix for name in outdated}
                kept = shorten(", ".join(path + suffix for path in aside))
                log.warning("host %s had other versions of some files, which are kept as %s", host.name, kept)
            known.there |= {name: there[name] for name in sizes}
            known.here = {name: entry for name, entry in known.here.items() if name not in outdated}
            known.here |= {name: here[name] for name in (sizes.keys() & here.keys()) - outdated}
            known.is_pending = False
            return sizes.keys() - outdated

    def _exchange(self, host: HostConnection) -> None:
        """Give a host the script's files, after collecting its own."""
        alike = self._collect(host)
        here = folders.list_tree(str(self._out))
        self._send(host, sorted(_list_script_files(here).keys() - alike - self._unsent), here)

    def _hand_over(self, host: HostConnection) -> None:
        """Exchange files with the host to which rank 0 has moved. The run goes on if that fails."""
        if host.shares_out:
            return
        try:
            self._exchange(host)
        except (HostProblem, OSError) as e:
            if host.loss is None:  # otherwise the attempt reports that
                log.warning("the script continues on %s without some of its files in %s: %s", host.name, self._out, e)

    @contextlib.contextmanager
    def _observe(self, host: HostConnection) -> Iterator[tuple[_HostFolder, _Listing, _Listing]]:
        """Yield a host's record and the listings there and here; store the record afterwards, also on an error."""
        with self._copying:
            known, there = self._known[host.name], host.call("list_tree", path=str(self._out))
            known.steps = _find_newest_steps(there)
            if host.name == self._followed:
                self._unsent = (self._unsent | known.there.keys()) - there.keys()
            try:
                yield known, there, folders.list_tree(str(self._out))
            finally:
                self._save_records()

    @contextlib.contextmanager
    def _record_writes(self, host: HostConnection, names: Iterable[str]) -> Iterator[None]:
        """Record which of these files the block writes for a host, also if it fails. Other changes are the user's."""
        before = {name: self._get_entry(name) for name in names}
        try:
            yield
        finally:
            for name, entry in before.items():
                if (after := self._get_entry(name)) and after != entry:
                    self._known[host.name].here[name] = after

    def _get_entry(self, name: str) -> list[int] | str | None:
        return folders.list_tree(str(self._out / name)).get("")

    def _fetch(self, host: HostConnection, sizes: Mapping[str, int]) -> None:
        with self._record_writes(host, sizes):
            fetch_files(host, {str(self._out / name): size_B for name, size_B in sizes.items()})

    def _copy(self, host: HostConnection, *, is_final: bool, only_folder: str | None = None) -> list[str]:
        """Copy what has changed on a host; return the script's files that are left out, having changed here too."""
        with self._observe(host) as (known, there, here):
            changed, conflicts = {}, []
            guarded = _list_script_files(here) if self._job.command == "run" else {}
            for name in _select_current(there):
                entry, parent = there[name], _get_checkpoint_folder(name)
                if only_folder not in (None, parent) or not self._is_inside(name):
                    continue
                if entry in (known.there.get(name), known.initial.get(name)) and name in here:
                    continue  # no rank has written it since, and the user may have edited it here
                is_new_here = here.get(name) != known.here.get(name)
                if isinstance(entry, str):
                    if is_final and _is_plain_name(entry) and not (is_new_here and (self._out / name).is_file()):
                        (self._out / name).parent.mkdir(parents=True, exist_ok=True)
                        with contextlib.suppress(FileExistsError):  # a file or folder of the user's
                            folders.write_link(str(self._out / name), entry)
                            known.there[name] = known.here[name] = entry
                elif is_new_here and name in guarded and PurePosixPath(name).name not in _OWN_LOGS:
                    conflicts.append(name)
                elif _is_log(name) and not is_final and self._extend_log(host, name, entry[0]):
                    known.there[name] = entry
                elif is_final or (parent is None and (_is_log(name) or entry[0] < CHUNK_B)):
                    changed[name] = entry
            self._fetch(host, {name: entry[0] for name, entry in changed.items()})
            known.there |= changed
            return conflicts

    def _is_inside(self, name: str) -> bool:
        parent = (self._out / name).parent
        return _is_plain_name(name) and Path(os.path.realpath(parent)).is_relative_to(os.path.realpath(self._out))

    def _extend_log(self, host: HostConnection, name: str, size_B: int) -> bool:
        """Append what a log has gained; return False if the copy here is not its beginning."""
        path = self._out / name
        if path.is_symlink() or not path.is_file() or (end := path.stat().st_size) > size_B:
            return False
        start = max(end - _OVERLAP_B, 0)
        with self._record_writes(host, [name]), open(path, "r+b") as file:
            file.seek(start)
            overlap = file.read(_OVERLAP_B)
            chunks = _iter_chunks(host, {str(path): (start, size_B)})
            if not (first := next(chunks)).startswith(overlap):
                return False
            file.write(first[len(overlap) :])
            file.writelines(chunks)
        return True


def _find_equal(host: HostConnection, sizes: Mapping[str, int]) -> set[str]:
    """Return those of a host's files, given with their sizes, that have the same content here."""
    alike = [path for path, size_B in zip(sizes, folders.get_sizes(list(sizes)), strict=True) if size_B == sizes[path]]
    checksums = zip(alike, folders.hash_files(alike), host.call("hash_files", paths=alike), strict=True)
    return {path for path, here, there in checksums if here == there}


def fetch_files(host: HostConnection, sizes: Mapping[str, int], *, suffix: str = "") -> None:
    """Copy the files that differ, given with their sizes, from a host to their paths plus ``suffix``, atomically."""
    equal = _find_equal(host, sizes)
    ranges = {path: (0, size_B) for path, size_B in sizes.items() if path not in equal}
    announce_transfer(sum(end for _, end in ranges.values()), f"from {host.name}")
    chunks = _iter_chunks(host, ranges)
    for path, (start, end) in ranges.items():
        Path(path).parent.mkdir(parents=True, exist_ok=True)
        with files.atomic_path(Path(path + suffix)) as unfinished, open(unfinished, "wb") as file:
            file.writelines(next(chunks) for _ in range(start, end + 1, CHUNK_B))


def _iter_chunks(host: HostConnection, ranges: Mapping[str, tuple[int, int]]) -> Iterator[bytes]:
    """Yield the parts of files from a start to at least an end, while the next ones are already requested."""
    answers: deque[Future[HostMessage]] = deque()
    for path, (start, end) in ranges.items():
        for offset in range(start, end + 1, CHUNK_B):
            answers.append(host.request("read_chunk", path=path, offset=offset))
            if len(answers) > MAX_CHUNKS_IN_FLIGHT:
                yield host.wait(answers.popleft())["data"]
    while answers:
        yield host.wait(answers.popleft())["data"]


def _is_plain_name(name: str) -> bool:
    """Return whether a path leads downward only, and to nothing hidden."""
    return "\0" not in name and all(part and not part.startswith(".") for part in name.split("/"))


def _is_log(name: str) -> bool:
    return name.endswith((".jsonl", ".log")) or ".tfevents." in name


def _is_ours(name: str) -> bool:
    """Return whether a file is a log, status or checkpoint, which change with every attempt."""
    return _is_log(name) or name.startswith("status/") or _CHECKPOINT.match(name) is not None


def _list_script_files(listing: _Listing) -> dict[str, int]:
    """Return the sizes of the files that have to follow rank 0."""
    return {name: at[0] for name, at in listing.items() if not (isinstance(at, str) or _LEFT_TO_RANKS.search(name))}


def _get_checkpoint_folder(name: str) -> str | None:
    """Return the folder of the checkpoint to which a file belongs; None for other files."""
    return None if (match := _CHECKPOINT.match(name)) is None else match[1]


def _find_newest_steps(listing: _Listing) -> dict[str, int]:
    """Return the highest step of a complete checkpoint in each folder that has one."""
    found = filter(None, (_CHECKPOINT.match(name) for name in listing if name.endswith(_MANIFEST)))
    return dict(sorted((match[1], int(match[2])) for match in found))


def _select_current(listing: _Listing) -> list[str]:
    """Return all names but those in older checkpoints to which no link leads. Manifests come last."""
    linked = {str(PurePosixPath(name).parent / entry) for name, entry in listing.items() if isinstance(entry, str)}
    matches = {name: _CHECKPOINT.match(name) for name in listing}
    newest = _find_newest_steps(listing)
    names = [name for name, m in matches.items() if m is None or int(m[2]) >= newest.get(m[1], -1) or m[0] in linked]
    names = [name for name in names if not _ABANDONED.search(name)]
    return sorted(names, key=lambda name: (name.endswith(_MANIFEST), name))
