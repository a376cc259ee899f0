"""Keep the run's folder on the supervisor's machine in step with that of rank 0, if the two are not the same.

Logs come back every few seconds, and everything at the end, except older checkpoints and files that no rank has
changed. A host decides nothing about
where: a name or link that leads out of the folder is ignored.
"""

from __future__ import annotations

import contextlib
import logging
import os
import re
import secrets
import threading
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future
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
#: A log has only grown if this much of the copy's end is still in its place.
_OVERLAP_B = 4096
_CHECKPOINT = re.compile(r"((?:.*/)?)step-(\d{8,})(?=/)")
_ABANDONED = re.compile(r"(?:^|/)abandoned-step-\d+")
_MANIFEST = "/manifest.json"

_Listing = Mapping[str, list[int] | str]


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
        self._copied: dict[str, list[int] | str] = {}
        self._at_start: dict[str, _Listing] = {}  # by host
        self._followed: str | None = None
        self._copying = threading.Lock()

    def open(self, hosts: Sequence[HostConnection]) -> None:
        """Create the folder here, prepare it on the hosts, and give the first what it lacks. Raises `BadInput`."""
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
            if not hosts[0].shares_out:
                self._send_missing(hosts[0], here)
            for host in hosts:
                self._at_start[host.name] = host.call("list_tree", path=str(out))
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
            if os.listdir(self._out) == [RUN_ID_FILE]:
                (self._out / RUN_ID_FILE).unlink()
            for path in self._created:
                path.rmdir()

    def _find_out_if_shared(self, host: HostConnection) -> None:
        probe = self._out / f".probe-{secrets.token_hex(8)}"
        with contextlib.ExitStack() as stack:
            if not host.is_in_place:
                probe.touch()
                stack.callback(probe.unlink, missing_ok=True)
            host.shares_out = host.is_in_place or host.call("get_sizes", paths=[str(probe)]) == [0]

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

    def _send_missing(self, host: HostConnection, here: _Listing) -> None:
        """Send the files and newer checkpoints that a host lacks, or all if the newest of all checkpoints is here."""
        there = host.call("list_tree", path=str(self._out))
        steps_here, steps_there = _find_newest_steps(here), _find_newest_steps(there)
        if max(steps_here.values(), default=-1) > max(steps_there.values(), default=-1):
            names = _select_current(here)
        else:
            names = [name for name in here if name not in there and not _CHECKPOINT.match(name)]
            newer = {parent for parent, step in steps_here.items() if step > steps_there.get(parent, -1)}
            names += [name for name in _select_current(here) if _get_checkpoint_folder(name) in newer]
            self._warn_of_differences(host, [name for name in here.keys() & there.keys() if not _is_ours(name)])
        sources = {str(self._out / name): self._out / name for name in names if not isinstance(here[name], str)}
        announce_transfer(sum(file.stat().st_size for file in sources.values()), f"of {self._out} to {host.name}")
        host.send_files(sources)
        for name in names:
            if isinstance(here[name], str):
                host.call("write_link", path=str(self._out / name), target=here[name])

    def _warn_of_differences(self, host: HostConnection, names: Sequence[str]) -> None:
        paths = [str(self._out / name) for name in sorted(names)]
        checksums = zip(paths, folders.hash_files(paths), host.call("hash_files", paths=paths), strict=True)
        if differing := [path for path, here, there in checksums if here != there]:
            log.warning(
                "host %s keeps its own %s, which differs from the one here", host.name, shorten(", ".join(differing))
            )

    @contextlib.contextmanager
    def follow(self, host: HostConnection) -> Iterator[None]:
        """Copy the logs of rank 0's host in the background while the block runs."""
        stopped = threading.Event()

        def copy_periodically() -> None:
            while not stopped.wait(MIRROR_INTERVAL_S):
                with contextlib.suppress(HostProblem, OSError):  # the copy at the end reports what lasts
                    self._copy(host, is_final=False)

        thread = threading.Thread(target=copy_periodically, daemon=True, name="mirror")
        self._copied = {}
        if self._followed not in (None, host.name) and self._job.command == "run" and not host.shares_out:
            # Rank 0 has moved. The ranks of `mh.train` copy their logs to each other, but those of a script do not.
            with self._copying, contextlib.suppress(HostProblem, OSError):
                host.send_files({str(path): path for path in self._out.glob("*.jsonl")})
        self._followed = host.name
        if not host.shares_out:
            thread.start()
        try:
            yield
        finally:
            stopped.set()
            if thread.is_alive():
                thread.join(MIRROR_INTERVAL_S)

    def fetch(self, hosts: Sequence[HostConnection]) -> None:
        """Copy all that has changed on the first host, and each folder's newest checkpoint from any host.

        The first may have been lost, or its disk full. Raises `HostProblem` and OSError.
        """
        answers = [(host, host.request("list_tree", path=str(self._out))) for host in hosts]
        steps = {}
        for host, answer in answers:
            with contextlib.suppress(HostProblem):
                steps[host] = _find_newest_steps(host.wait(answer)["value"])
        if (hosts[0] in steps or not steps) and not hosts[0].shares_out:
            self._copy(hosts[0], is_final=True)
        for parent in {parent for found in steps.values() for parent in found}:
            newest = max(steps, key=lambda host: steps[host].get(parent, -1))
            if newest is not hosts[0] and not newest.shares_out:
                self._copy(newest, is_final=True, only_folder=parent)

    def _copy(self, host: HostConnection, *, is_final: bool, only_folder: str | None = None) -> None:
        with self._copying:
            there: _Listing = host.call("list_tree", path=str(self._out))
            changed = {}
            for name in _select_current(there):
                entry, is_checkpoint = there[name], bool(_CHECKPOINT.match(name))
                is_wanted = only_folder in (None, _get_checkpoint_folder(name))
                if self._copied.get(name) == entry or not self._is_inside(name) or not is_wanted:
                    continue
                if self._at_start.get(host.name, {}).get(name) == entry and os.path.lexists(self._out / name):
                    continue  # no rank has written it, and the user may have edited it here
                if isinstance(entry, str):
                    if is_final and _is_plain_name(entry) and not (self._out / name).is_file():
                        (self._out / name).parent.mkdir(parents=True, exist_ok=True)
                        with contextlib.suppress(FileExistsError):  # a folder of the user's
                            folders.write_link(str(self._out / name), entry)
                elif _is_log(name) and not is_final and self._extend_log(host, name, entry[0]):
                    self._copied[name] = entry
                elif is_final or (not is_checkpoint and (_is_log(name) or entry[0] < CHUNK_B)):
                    changed[name] = entry
            paths = {str(self._out / name): entry[0] for name, entry in changed.items()}
            fetch_files(host, paths)
            self._copied |= changed

    def _is_inside(self, name: str) -> bool:
        parent = (self._out / name).parent
        return _is_plain_name(name) and Path(os.path.realpath(parent)).is_relative_to(os.path.realpath(self._out))

    def _extend_log(self, host: HostConnection, name: str, size_B: int) -> bool:
        """Append what a log has gained; return False if the copy here is not its beginning."""
        path = self._out / name
        if path.is_symlink() or not path.is_file() or not _OVERLAP_B <= (end := path.stat().st_size) <= size_B:
            return False
        with open(path, "r+b") as file:
            file.seek(end - _OVERLAP_B)
            overlap = file.read(_OVERLAP_B)
            chunks = _iter_chunks(host, {str(path): (end - _OVERLAP_B, size_B)})
            if not (first := next(chunks)).startswith(overlap):
                return False
            file.write(first[_OVERLAP_B:])
            file.writelines(chunks)
        return True


def fetch_files(host: HostConnection, sizes: Mapping[str, int]) -> None:
    """Copy the files that differ, given with their sizes, from a host to the same paths here; each atomically."""
    alike = [path for path, size_B in zip(sizes, folders.get_sizes(list(sizes)), strict=True) if size_B == sizes[path]]
    checksums = zip(alike, folders.hash_files(alike), host.call("hash_files", paths=alike), strict=True)
    equal = {path for path, here, there in checksums if here == there}
    ranges = {path: (0, size_B) for path, size_B in sizes.items() if path not in equal}
    announce_transfer(sum(end for _, end in ranges.values()), f"from {host.name}")
    chunks = _iter_chunks(host, ranges)
    for path, (start, end) in ranges.items():
        Path(path).parent.mkdir(parents=True, exist_ok=True)
        with files.atomic_path(Path(path)) as unfinished, open(unfinished, "wb") as file:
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
