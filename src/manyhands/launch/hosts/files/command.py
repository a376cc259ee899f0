"""The supervisor's side of a command's files: from the snapshot, through all attempts, to the results."""

import contextlib
import dataclasses
import json
import logging
import os
import secrets
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from manyhands._internal import files
from manyhands._internal.cache import get_cache_root, hash_key
from manyhands.errors import BadInput, ManyhandsError
from manyhands.launch.hosts.channel import CHUNK_B
from manyhands.launch.hosts.connection import HostConnection, HostProblem, ask_all, call_for_all
from manyhands.launch.hosts.files import access, barrier, names, originals, start
from manyhands.launch.hosts.files.contents import ChecksumCache
from manyhands.launch.hosts.files.results import HostListings, ResultsFolder
from manyhands.launch.hosts.files.snapshot import FileSnapshot
from manyhands.launch.hosts.files.versions import NO_FILE, PERIODS_PER_ATTEMPT, Listing, parse_listing
from manyhands.launch.hosts.job import HostJob

log = logging.getLogger(__name__)

#: The pause between two looks for logs and other small files. After a slow look it is four times as long as that.
MIRROR_INTERVAL_S = 2.0
_STORED = "_command_id", "_secret", "_inputs", "_states", "_places", "_attempts", "_is_idle"


class CommandFiles:
    """The files of one job on this machine and on its hosts."""

    def __init__(self, job: HostJob, store_mirror: Callable[[Listing], None] | None = None) -> None:
        self._job = job
        self._store_mirror = store_mirror
        #: Names this command in the hosts' records, and lets the hosts read each other's files.
        self._command_id, self._secret = secrets.token_hex(8), secrets.token_hex(barrier.SECRET_B // 2)
        self._checksums = ChecksumCache()
        self._cache_file = get_cache_root() / "checksums" / f"{hash_key(ascii(os.getcwd()))}.json"
        self._snapshot = FileSnapshot(self._checksums)
        self._inputs: list[str] = []
        self._results = None if job.out is None else ResultsFolder(job, self._checksums)
        self._states: dict[str, str] = {}  # the folder of each host's records
        self._places: dict[str, str] = {}  # the working folder of each host that has had ranks
        self._in_users_folders: set[str] = set()  # the hosts that work in one
        self._attempts = 0
        self._is_idle = False  # all hosts work in the current folder
        self._copying = threading.Lock()
        self._closing = contextlib.ExitStack()

    def open(self, hosts: Sequence[HostConnection]) -> None:
        """Take the snapshot, and give it to all hosts. Raises `BadInput`."""
        job, results, snapshot = self._job, self._results, self._snapshot
        with contextlib.suppress(OSError, ValueError, TypeError):
            stored = dict(json.loads(self._cache_file.read_bytes()))
            self._checksums |= {path: (stamp, content) for path, (stamp, content) in stored.items()}
        self._closing.callback(self._store_checksums)
        snapshot.add(job.inputs.code)
        for sources in job.inputs.data.values():
            if not start.is_large([source.stat().st_size for source in sources.values()]):
                snapshot.add(sources)
        self._inputs = [name for name in snapshot.versions if not names.is_below(name, job.out_name)]
        self._is_idle = all(host.is_in_place for host in hosts)
        try:
            if results is not None:
                self._closing.callback(results.close)
                results.create()
            if self._is_idle:
                return
            self._find_shared_folders(hosts)
            if results is not None and not any(host.shares_out for host in hosts):  # otherwise a rank locks it
                results.lock()
            inventories = call_for_all(self._open_folder, hosts)
            if results is not None:
                results.collect_earlier(inventories)
                snapshot.versions |= results.tree.versions
                snapshot.add({name: name for name, version in results.tree.versions.items() if version.is_file})
        except OSError as e:
            raise BadInput(f"{job.out} cannot be written ({e.strerror or e}). Choose another with --out.") from None
        self._install(inventories)

    def admit(self, host: HostConnection) -> None:
        """Give a host that has come back what it lacks of the snapshot. It gets the newer files with its next ranks."""
        if not self._is_idle:
            self._find_shared_folders([host])
            self._install([self._open_folder(host)])

    def describe(self) -> dict[str, Any]:
        """Store the versions in the run's folder, and return all else that `restore` needs in another command."""
        with self._copying:
            self._note_mirror(self._results)
        snapshot = {"versions": self._snapshot.versions, "paths": self._snapshot.paths}
        others = {"run_id": self._results and self._results.run_id, "in_users_folders": sorted(self._in_users_folders)}
        return {name: getattr(self, name) for name in _STORED} | snapshot | others

    def restore(self, stored: Mapping[str, Any], mirror: Mapping[str, Any], hosts: Sequence[HostConnection]) -> None:
        """Go on with the files of an earlier command. Raises `BadInput`."""
        vars(self).update({name: stored[name] for name in _STORED}, _in_users_folders=set(stored["in_users_folders"]))
        self._snapshot.versions, self._snapshot.paths = parse_listing(stored["versions"]), stored["paths"]
        if self._results is None:
            return
        self._results.run_id, self._results.tree.versions = stored["run_id"], parse_listing(mirror)
        self._closing.callback(self._results.close)
        if not (self._is_idle or any(host.shares_out for host in hosts)):
            self._results.lock()

    def reopen(self, host: HostConnection, earlier: HostConnection) -> None:
        """Let a new agent offer what the ranks of an ``earlier`` one have written."""
        host.is_in_place, host.shares_out = earlier.is_in_place, earlier.shares_out
        host.relocated = earlier.relocated
        if not self._is_idle:
            self._open_folder(host)

    def _note_mirror(self, results: ResultsFolder | None) -> None:
        if self._store_mirror is not None:
            self._store_mirror({} if results is None else results.tree.versions)

    def close(self) -> None:
        """Release the run's folder, after the connections have ended."""
        with self._copying:
            self._closing.close()

    def _store_checksums(self) -> None:
        used = set(self._snapshot.paths.values())
        with contextlib.suppress(OSError):
            self._cache_file.parent.mkdir(parents=True, exist_ok=True)
            with files.open_atomic(self._cache_file) as file:
                file.write(
                    json.dumps({x: at for x, at in dict(self._checksums).items() if x in used or os.path.lexists(x)})
                )

    def _find_shared_folders(self, hosts: Sequence[HostConnection]) -> None:
        """Find out which hosts see the current folder or the run's, on a network disk."""

        def is_shared(host: HostConnection, folder: Path) -> bool:
            with contextlib.suppress(OSError), tempfile.NamedTemporaryFile(prefix=".probe-", dir=folder) as probe:
                return bool(host.call("get_sizes", paths=[str(folder / Path(probe.name).name)]) == [0])
            return False

        for host in hosts:
            host.is_in_place |= host.spec.folder is not None and is_shared(host, Path())
            host.shares_out = self._job.out is not None and (host.is_in_place or is_shared(host, self._job.out))

    def _open_folder(self, host: HostConnection) -> start.HostInventory:
        settings = {
            "command": self._command_id,
            "host": host.name,
            "kind": _get_kind(host),
            "out": self._job.out_name,
            "outputs": [] if host.is_in_place else list(map(str, self._job.outputs)),
        }
        folder, self._states[host.name] = host.call("open_folder", settings=settings, state=self._states.get(host.name))
        self._in_users_folders.update([host.name] * (_get_kind(host) != "default"))
        host.facts = dataclasses.replace(host.facts, folder=folder)
        return start.take_inventory(host, self._inputs)

    def _install(self, inventories: Sequence[start.HostInventory]) -> None:
        run_id = "" if self._results is None else self._results.run_id
        data = set[str]().union(*self._job.inputs.data.values())
        start.find_equal_files(inventories, self._snapshot, self._checksums, data)
        call_for_all(lambda found: start.install_snapshot(found, self._snapshot, self._job, run_id), inventories)

    # -- attempts ------------------------------------------------------------------------------------------------------

    def begin_attempt(self, hosts: Sequence[HostConnection], connected: Sequence[HostConnection]) -> None:
        """Give ``hosts`` what earlier attempts have written, and set their ``variables``. Raises `BadInput`."""
        self._attempts += 1
        for host in hosts:
            host.variables = self._keep_originals(host) if host.is_in_place else {}
            host.variables[access.FOLDER_KIND_VARIABLE] = _get_kind(host)
        if self._is_idle:
            return
        self._places |= {host.name: host.facts.folder for host in hosts if not host.shares_out}
        everyone = list(dict.fromkeys([*hosts, *connected]))
        ask_all(everyone, "end_period", period=self._attempts * PERIODS_PER_ATTEMPT)
        if self._job.command != "run" or len(self._states) == 1:
            return
        peers = {}
        for host in everyone if len(everyone) > 1 else ():
            with contextlib.suppress(HostProblem):  # the attempt reports a loss
                peers[host.name] = host.address, host.call("serve_peers", address=host.address, secret=self._secret)
                if len(hosts) > 1:
                    host.variables[barrier.AGENT_VARIABLE] = json.dumps([*peers[host.name], self._secret])
        ask_all(everyone, "set_peers", peers=peers)
        if self._attempts > 1:
            for report in ask_all(hosts, "exchange", hosts=[host.name for host in everyone], is_restart=True).values():
                for line in (*report["notes"], *report["problems"]):
                    log.warning("%s", line)
        ask_all(everyone, "set_backups", hosts=[host.name for host in hosts])

    def _keep_originals(self, host: HostConnection) -> dict[str, str]:
        """Return the variables with which ranks in the user's own folder import the code of the snapshot."""
        snapshot = self._snapshot
        changed = {snapshot.paths[name]: snapshot.get_held(name) for name in self._inputs if snapshot.has_changed(name)}
        code = {path: data for path, data in changed.items() if path.endswith(".py") and data is not None}
        if others := changed.keys() - (code if host.is_local else ()):
            raise HostProblem(
                host.name,
                f"it works in your own folder, where {names.format_names(others)} has changed since the command began, "
                "so its workers would not continue the same run.",
            )
        return self._closing.enter_context(originals.store_originals(code)) if code else {}

    @contextlib.contextmanager
    def follow(self, list_hosts: Callable[[], list[HostConnection]]) -> Iterator[None]:
        """Copy logs and other small files here while the block runs, and keep a second host for each host's files."""
        stopped, hosts = threading.Event(), list_hosts()

        def copy_periodically() -> None:
            present, pause_s = list(hosts), MIRROR_INTERVAL_S
            while not stopped.wait(pause_s):
                began = time.thread_time()
                if present != list_hosts():
                    present = list_hosts()
                    ask_all(present, "set_backups", hosts=[host.name for host in present])
                if self._results is not None and not any(host.shares_out for host in hosts):
                    with self._copying, contextlib.suppress(HostProblem, OSError):  # the last copy reports what lasts
                        if not stopped.is_set():
                            self._mirror(self._results, present)
                pause_s = max(MIRROR_INTERVAL_S, 4 * (time.thread_time() - began))

        thread = threading.Thread(target=copy_periodically, daemon=True, name="mirror")
        if not self._is_idle:
            thread.start()
        try:
            yield
        finally:
            stopped.set()
            if thread.is_alive():
                thread.join(MIRROR_INTERVAL_S)

    def _mirror(self, results: ResultsFolder, hosts: Sequence[HostConnection]) -> None:
        listings = [(host, parse_listing(x)) for host, x in ask_all(hosts, "list_small", max_size_B=CHUNK_B).items()]
        try:
            results.merge(listings, [host.name for host, _ in listings], is_final=False)
        finally:
            self._note_mirror(results)
        here = results.tree.versions
        for host, listing in listings:
            arrived = {
                name: at.content for name, at in listing.items() if at.content == here.get(name, NO_FILE).content
            }
            host.request("confirm", contents=arrived)

    # -- the end -------------------------------------------------------------------------------------------------------

    def fetch(self, hosts: Sequence[HostConnection], connected: Sequence[HostConnection]) -> None:
        """Copy all that was written from the ``hosts`` of the last attempt, and others. Raises `ManyhandsError`."""
        if self._is_idle:
            return
        everyone = [host for host in dict.fromkeys([*hosts, *connected]) if host.loss is None]
        order = [host.name for host in everyone]
        ask_all(everyone, "set_backups", hosts=[])
        with self._copying:
            try:
                listings = self._list_results(hosts, everyone)
                if self._results is not None and not listings:
                    raise HostProblem(hosts[0].name, hosts[0].loss or "")
                self._fetch_outputs(listings[:1])
                failed = set() if self._results is None else self._results.merge(listings, order, is_final=True)
            except (HostProblem, OSError) as e:
                place = f"{hosts[0].name}:{hosts[0].facts.folder}"
                raise ManyhandsError(f"the results remain in {place}, because copying them failed: {e}") from None
            finally:
                if self._results is not None:
                    with contextlib.suppress(OSError):
                        self._note_mirror(self._results)
        self._report(listings, failed)
        for host, listing in listings:
            arrived = {name: at.content for name, at in listing.items() if name not in failed and self._is_owned(name)}
            host.request("confirm", contents=arrived, only_present=True)
        ask_all(everyone, "finish", drops_backups=self._results is not None and not failed)
        if lost := {x: (host, at) for host, listing in listings for x, at in listing.items() if x in failed}:
            places = names.format_names(f"{host.name}:{Path(host.facts.folder, x)}" for x, (host, _) in lost.items())
            text = f"a link or another file is in the way of some results, which remain in {places}"
            if any(version.is_file for _, version in lost.values()):
                raise ManyhandsError(text)
            log.warning("%s", text)

    def _is_owned(self, name: str) -> bool:
        """Return whether this machine now has the copy that counts. A checkpoint elsewhere is loaded on the hosts."""
        job = self._job
        if names.is_below(name, job.out_name) or Path(name) in job.outputs:
            return True
        return job.out is not None and job.command == "run" and not names.is_checkpoint(name)

    def _list_results(self, last: Sequence[HostConnection], everyone: Sequence[HostConnection]) -> HostListings:
        """Return what hosts have written. Of those that were left out, only checkpoints that are further count."""
        answers = ask_all(everyone, "list_results", hosts=[host.name for host in everyone], may_fail=False)
        listings = [(host, parse_listing(listing)) for host, found in answers.items() for listing in found]
        self._drop_users_files(listings)
        current = [name for host, listing in listings if host in last for name, at in listing.items() if at.content]
        for host, listing in listings:
            for name in names.list_older_checkpoints(listing, current) if host not in last else ():
                del listing[name]
        return listings

    def _drop_users_files(self, listings: HostListings) -> None:
        """Leave out what ranks have written into a folder of the user's, outside the run's. It stays where it is."""
        job = self._job
        for host, listing in listings:
            written = {x: at.content for x, at in listing.items() if at.author in self._in_users_folders}
            staying = {
                x: at for x, at in written.items() if not (names.is_below(x, job.out_name) or Path(x) in job.outputs)
            }
            if _get_kind(host) == "default":  # its copies may go
                host.request("confirm", contents=staying, only_present=True)
            for name in staying:
                del listing[name]

    def _fetch_outputs(self, listings: HostListings) -> None:
        for host, listing in listings:
            for path in self._job.outputs:
                version = listing.get(name := str(path), NO_FILE)
                if version.is_file and self._checksums.find_content(name, version.size_B) != version.content:
                    path.parent.mkdir(parents=True, exist_ok=True)
                    with files.atomic_path(path) as unfinished, open(unfinished, "wb") as file:
                        for offset in range(0, version.size_B, CHUNK_B):
                            read = host.start_read(name=name, content=version.content, offset=offset, size_B=CHUNK_B)
                            file.write(read())

    def _report(self, listings: HostListings, failed: set[str]) -> None:
        """Say where the files are that the user will not find at the paths that the script has used."""
        out = self._job.out
        written = {x: host for host, listing in reversed(listings) for x, at in listing.items() if at.is_file}
        others = [x for x in written if not (names.is_below(x, self._job.out_name) or x in failed)]
        if others and self._job.command == "run" and out is not None:
            text = "the script wrote outside --out; these files are now in %s: %s"
            log.warning(text, out / names.ELSEWHERE_FOLDER, names.format_names(others))
        elif others and self._job.command == "run":
            places = names.format_names(f"{written[name].name}:{written[name].facts.folder}" for name in others)
            log.warning(
                "without --out nothing comes back; the script wrote %s in %s", names.format_names(others), places
            )
        if out is not None and (silent := self._places.keys() - {host.name for host, _ in listings}):
            places = names.format_names(f"{name}:{Path(self._places[name], out)}" for name in silent)
            log.warning("files that never arrived here may remain in %s", places)


def _get_kind(host: HostConnection) -> str:
    return "current" if host.is_in_place else "named" if host.spec.folder else "default"
