"""Make a host's files those of the snapshot. What exists only on the host is moved aside there, never removed.

A host decides nothing about which files it gets. One that is not in the snapshot stays if it equals the file here.
"""

import logging
import os
import shlex
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from manyhands._internal.host_paths import OUTSIDE_FOLDER
from manyhands.launch.hosts.connection import HostConnection, HostProblem
from manyhands.launch.hosts.files import names
from manyhands.launch.hosts.files.contents import ChecksumCache
from manyhands.launch.hosts.files.snapshot import FileSnapshot
from manyhands.launch.hosts.files.versions import FOLDER, NO_FILE, Listing, parse_listing
from manyhands.launch.hosts.job import HostJob

log = logging.getLogger(__name__)

#: The largest data file or folder that is sent unasked: 100 s at 20 Mbit/s. Larger ones must be on the host already.
MAX_DATA_B = 250 * 10**6
MAX_DATA_FILES = 20_000


@dataclass
class HostInventory:
    """What a host has before it gets the snapshot."""

    host: HostConnection
    versions: Listing
    #: For each file, the last content that this machine has had too. Replacing that loses nothing.
    delivered: dict[str, str]
    #: The id of the run in each folder that has one.
    runs: dict[str, str]
    #: Whether the host has had the snapshot of this very command.
    is_returning: bool
    #: Its files that are not in the snapshot, but equal to those here.
    equal: set[str] = field(default_factory=set)

    def is_undelivered(self, name: str) -> bool:
        """Return whether the host has a version of a file that never was on this machine."""
        return self.versions.get(name, NO_FILE).content not in (NO_FILE.content, FOLDER, self.delivered.get(name))


def take_inventory(host: HostConnection, inputs: Collection[str]) -> HostInventory:
    """Ask a host for its files. In a folder of the user's it looks only at the ``inputs``, and at earlier ones."""
    found = host.call("take_inventory", inputs=list(inputs) if host.spec.folder and not host.is_in_place else [])
    versions = parse_listing(found["versions"])
    return HostInventory(host, versions, found["delivered"], found["runs"], found["is_returning"])


def is_large(sizes: Sequence[int]) -> bool:
    """Return whether files of these sizes are too much to be sent unasked."""
    return sum(sizes) > MAX_DATA_B or len(sizes) > MAX_DATA_FILES


def find_equal_files(
    inventories: Sequence[HostInventory], snapshot: FileSnapshot, checksums: ChecksumCache, data: Collection[str]
) -> None:
    """Set each inventory's ``equal``. Files that only some hosts have count if sending them again would take long.

    Those of other runs count only if the command names them as ``data``. Otherwise each run would stay for good.
    """
    for found in inventories:
        for name in found.versions.keys() - snapshot.versions.keys():
            version = found.versions[name]
            is_plain = names.is_below(name, os.curdir)
            if is_plain and checksums.find_content(_get_original(name), version.size_B) == version.content:
                if _find_run(name, found) is None or name in data:
                    found.equal.add(name)
                else:
                    found.delivered[name] = version.content
    copies = [found for found in inventories if found.host.spec.folder is None and not found.host.is_in_place]
    common = set.intersection(*(found.equal for found in copies)) if copies else set()
    for found in copies:
        if not is_large([found.versions[name].size_B for name in found.equal - common]):
            found.delivered |= {name: found.versions[name].content for name in found.equal}
            found.equal = common


def install_snapshot(found: HostInventory, snapshot: FileSnapshot, job: HostJob, run_id: str) -> None:
    """Bring a host's files up to date, and set its ``relocated``. Raises `HostProblem`."""
    host, out = found.host, job.out_name
    own = {name for name in (*snapshot.versions, *found.versions) if host.shares_out and names.is_below(name, out)}
    own |= {*snapshot.versions, *found.versions} if host.is_in_place else _find_originals(found, snapshot, job)
    wanted = {name: version for name, version in snapshot.versions.items() if name not in own}
    if found.is_returning:
        wanted = {name: version for name, version in wanted.items() if name not in found.versions}
    else:
        wanted |= dict.fromkeys(_list_leftovers(found, {*own, *wanted, *map(str, job.outputs)}, out), NO_FILE)
    differing = [name for name, at in wanted.items() if at.content != found.versions.get(name, NO_FILE).content]
    asides = [name for name in differing if name in found.versions and found.is_undelivered(name)]
    if host.spec.folder and (foreign := [name for name in asides if not names.is_below(name, out)]):
        raise HostProblem(
            host.name,
            f"{host.facts.folder}/{names.format_names(foreign)} differs from the file here, and was written or changed "
            "on that host, so it is not overwritten. Move it away there, or make the two equal.",
        )
    placed = snapshot.send(host, {name: wanted[name] for name in differing}, found.versions)
    equal = [*found.equal, *(name for name, version in wanted.items() if version == found.versions.get(name))]
    changes = {
        name: version for name, version in wanted.items() if name not in placed and version != found.versions.get(name)
    }
    kept_in = host.call("install", wanted=changes, asides=asides, equal=equal, run_id=run_id)
    if asides:
        text = "host %s had files that never came here, and keeps them in %s: %s"
        log.warning(text, host.name, kept_in, names.format_names(asides))
    gone = [_get_original(x) for x in differing if not (wanted[x].content or x.endswith(".py") or _find_run(x, found))]
    if job.command == "run" and (unsent := list(filter(os.path.isfile, gone))):
        text = "host %s no longer has its earlier copy of %s. Add --send for what the script reads"
        log.warning(text, host.name, names.format_names(unsent))


def _get_original(name: str) -> str:
    return name.removeprefix(OUTSIDE_FOLDER) if name.startswith(f"{OUTSIDE_FOLDER}/") else name


def _find_run(name: str, found: HostInventory) -> str | None:
    return next((folder for folder in names.iter_parents(name) if folder in found.runs), None)


def _list_leftovers(found: HostInventory, needed: set[str], out: str | None) -> set[str]:
    """Return what earlier commands have left on a host, and the script would not find on this machine.

    Work that a later command may continue stays: another run that has not come back whole, and checkpoints outside
    any run's folder. In a folder of the user's, only copies of inputs go.
    """
    others = {name for name in found.versions.keys() - needed if not names.is_below(name, out)}
    undelivered = set(filter(found.is_undelivered, others - found.equal))
    unfinished = {_find_run(name, found) for name in undelivered} - {None}
    saved = {x for x in undelivered if names.is_checkpoint(x) and not _find_run(x, found)}
    saved = {x for x in saved if not os.path.exists(x.rpartition("/step-")[0])}
    if saved:
        text = "host %s still has checkpoints of an earlier command in %s, and a script may load them"
        log.warning(text, found.host.name, names.format_names(name.rpartition("/step-")[0] for name in saved))
    staying = needed | found.equal | saved | {x for x in others if _find_run(x, found) in unfinished} | {f"{out}/"}
    if found.host.spec.folder:
        staying |= undelivered | {name for name in others if _find_run(name, found)}
    folders = {folder for name in staying for folder in names.iter_parents(name)}
    return found.versions.keys() - staying - folders


def _find_originals(found: HostInventory, snapshot: FileSnapshot, job: HostJob) -> set[str]:
    """Return the names of the data that a host has under its absolute path, and check that it has all large data."""
    host, unneeded = found.host, set[str]()
    host.relocated = dict(job.inputs.relocated)
    for typed, sources in job.inputs.data.items():
        is_small = sources.keys() <= snapshot.versions.keys()
        if os.path.isabs(os.path.expanduser(typed)) and _has_originals(host, sources, snapshot):
            host.relocated.pop(typed, None)
            unneeded |= {name for name in sources.keys() - job.inputs.code.keys() if name.startswith(OUTSIDE_FOLDER)}
        elif not (is_small or (found.is_returning and sources.keys() <= found.versions.keys())):
            unknown = [name for name in sources if name not in found.equal and name not in snapshot.versions]
            is_stale = any(name in found.versions for name in unknown)
            if is_stale or host.call("get_sizes", paths=unknown) != [sources[x].stat().st_size for x in unknown]:
                raise HostProblem(
                    host.name,
                    f"it lacks {typed} as it is here, which has more than {MAX_DATA_B // 10**6} MB or "
                    f"{MAX_DATA_FILES:,} files. Add --send {shlex.quote(typed)} to copy it there once, or put it at "
                    "the same absolute path on every host and name that.",
                )
    return unneeded


def _has_originals(host: HostConnection, sources: Mapping[str, Path], snapshot: FileSnapshot) -> bool:
    """Large files are recognized by their sizes alone. The ranks then compare their samples."""
    paths = [os.path.abspath(source) for source in sources.values()]
    if not sources.keys() <= snapshot.versions.keys():
        return bool(host.call("get_sizes", paths=paths) == list(map(os.path.getsize, paths)))
    return bool(host.call("has_files", wanted=dict(zip(paths, map(snapshot.versions.get, sources), strict=True))))
