"""The command's end of one host's `spool`. Its methods wait for the host, and raise `HostProblem`."""

import dataclasses
import os
import tempfile
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import Any

from manyhands._internal.cache import hash_key
from manyhands._internal.host_paths import get_host_path
from manyhands.launch.hosts.channel import CHUNK_B, HostMessage, keep_in_flight
from manyhands.launch.hosts.connection import HostConnection, HostProblem
from manyhands.launch.hosts.job import HostJob
from manyhands.scripts.sweep.folder import SweepFolder, TrialRecord, UnfinishedAttempt
from manyhands.scripts.sweep.publication import OUTPUTS_FILE
from manyhands.scripts.sweep.spool import MAX_OFFERED, list_attempt
from manyhands.scripts.sweep.sweep import ScriptSweep

#: Files arrive in folders of this prefix, which a killed command leaves behind.
ARRIVING = ".arriving-"


@dataclasses.dataclass
class SpoolState:
    """What one visit has found."""

    #: Whether the runner is at work; if not, the host holds no trial.
    is_running: bool = False
    held: Sequence[int] = ()
    waiting: int = 0
    limit: int = 0
    withdrawn: Sequence[int] = ()


class RemoteSpool:
    """``deliver`` gets each result that has entered the sweep's ``folder``."""

    def __init__(
        self,
        host: HostConnection,
        job: HostJob,
        sweep: ScriptSweep,
        folder: SweepFolder,
        deliver: Callable[[TrialRecord], None],
    ) -> None:
        self.host = host
        self._job = job
        self._folder = folder
        self._deliver = deliver
        self._is_here = host.is_local and host.is_in_place
        name = f".manyhands-sweep-{sweep.id}-{hash_key(host.name, 8)}"  # hosts may share a disk
        self._path = os.path.join(folder.path if self._is_here else host.facts.folder, name)
        self._sweep = dataclasses.replace(
            sweep,
            at_once=host.spec.workers or sweep.at_once,
            code=sweep.code if host.is_in_place else list(map(get_host_path, sweep.code)),
            relocated=host.relocated,
            is_remote=not host.is_in_place,
        )
        #: How many trials the host's cores allow.
        self.slots = self._sweep.at_once or max(host.facts.cores // sweep.threads, 1)
        self._is_reset = False

    def _request(self, method: str, **values: Any) -> Future[HostMessage]:
        return self.host.request("ask_entry", spool=self._path, method=method, **values)

    def _call(self, method: str, **values: Any) -> Any:
        return self.host.wait(self._request(method, **values))["value"]

    def visit(self, given: list[int], withdrawn: int) -> SpoolState:
        """Change the host's queue, start its runner if needed, and fetch the attempts that have ended."""
        is_running = bool(self.host.call("count_ranks"))
        if not (is_running or self._is_reset):
            self._call("reset", sweep=self._sweep.as_dict())
        self._is_reset = not (is_running or given)
        numbers = self._call("withdraw", count=withdrawn) if withdrawn else []
        for name in filter(lambda x: (self._folder.paused / x).is_dir(), map(self._sweep.name, given)):
            self._send_paused(name)
        if given:
            self._call("give", numbers=given)
        if given and not is_running:
            self._start_runner()
        while True:
            state = self._call("describe", is_running=is_running or bool(given))
            for attempt in (ended := state.pop("ended")):
                self._fetch(attempt)
            if len(ended) < MAX_OFFERED:
                return SpoolState(is_running or bool(given), withdrawn=numbers, **{"limit": self.slots, **state})

    def _send_paused(self, name: str) -> None:
        """Give the host a copy of the attempt from which a trial resumes."""
        listing = list_attempt(top := (self._folder.paused / name).resolve())

        def send_chunks() -> Iterator[Future[HostMessage]]:
            for path, (size_B, *_) in listing["files"].items():
                with open(top / path, "rb") as file:
                    for offset in range(0, size_B or 1, CHUNK_B):
                        yield self._request("write_chunk", path=path, offset=offset, data=file.read(CHUNK_B))

        for answer in keep_in_flight(send_chunks()):
            self.host.wait(answer)
        if listing["files"]:
            self._call("take_paused", name=name, listing=listing)

    def _start_runner(self) -> None:
        self.host.call(
            "start_ranks",
            ranks=[{"rank": 0, "variables": {"MANYHANDS_HOST": self.host.name}, "streams": [None, "pipe"]}],
            arguments=[self._path],
            folder=self.host.facts.folder,
            import_paths=[] if self.host.is_in_place else self._job.inputs.import_paths,
            defaults={},
        )

    def close(self) -> None:
        """Remove the spool if it is empty."""
        self._call("close")

    def _fetch(self, attempt: str) -> None:
        kind, _, name = attempt.partition("/")
        with tempfile.TemporaryDirectory(prefix=ARRIVING, dir=self._folder.path) as staging:
            target = self._place(Path(staging), name if kind == "trials" else Path(name).stem)
            if self._is_here:
                target = Path(self._path, attempt)
            else:
                target.mkdir()
                self._copy(attempt, target)
            if not self.host.is_in_place:
                (target / OUTPUTS_FILE).unlink(missing_ok=True)  # a host decides nothing about where files go
                if note := UnfinishedAttempt.read(target):
                    dataclasses.replace(note, is_remote=True).store(target)
            if record := self._folder.settle(target):
                self._deliver(record)
        if not self._is_here:
            self._call("remove", attempt=attempt)

    def _place(self, top: Path, name: str) -> Path:
        """Return the path for a name, and make its folder. A host decides nothing about where files go."""
        if not (path := top / name).resolve().is_relative_to(top) or os.path.lexists(path):
            raise HostProblem(self.host.name, f"it offers {name}, which is no place for a file of a trial.")
        path.parent.mkdir(parents=True, exist_ok=True)
        return path

    def _copy(self, attempt: str, target: Path) -> None:
        listing = self._call("list_files", attempt=attempt)
        answers = keep_in_flight(
            self._request("read_chunk", path=f"{attempt}/{name}", offset=offset)
            for name, (size_B, *_) in listing["files"].items()
            for offset in range(0, size_B, CHUNK_B)
        )
        for name, (size_B, mode, modified_ns) in listing["files"].items():
            with open(self._place(target, name), "xb") as file:
                for _ in range(0, size_B, CHUNK_B):
                    file.write(self.host.wait(next(answers))["data"])
                if file.tell() != size_B:
                    raise HostProblem(self.host.name, f"{self._path}/{attempt}/{name} changed while it was fetched.")
                file.flush()
                os.fchmod(file.fileno(), mode & 0o777)
                os.utime(file.fileno(), ns=(modified_ns, modified_ns))  # by which scripts find their last checkpoint
                os.fsync(file.fileno())  # the host is about to remove its copy
        for name, link in listing["links"].items():
            # One that leads out of the trial would mean another file here.
            if (path := self._place(target, name)).parent.joinpath(link).resolve().is_relative_to(target):
                path.symlink_to(link)
