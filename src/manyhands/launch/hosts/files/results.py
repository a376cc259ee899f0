"""The run's folder on the supervisor's machine, and how the hosts' files come back into it.

A host decides nothing about where: a name or link that leads out of the folder is ignored.
"""

import contextlib
import logging
import os
import secrets
from collections import ChainMap
from collections.abc import Container, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from manyhands._internal.host.folder_lock import FolderLock
from manyhands.errors import BadInput
from manyhands.launch.hosts.connection import HostConnection
from manyhands.launch.hosts.files import names
from manyhands.launch.hosts.files.contents import ChecksumCache, ContentFolder
from manyhands.launch.hosts.files.snapshot import announce_transfer
from manyhands.launch.hosts.files.start import HostInventory
from manyhands.launch.hosts.files.tree import FileTree, is_extension
from manyhands.launch.hosts.files.versions import (
    FOLDER,
    NO_FILE,
    USER,
    FileVersion,
    Listing,
    group_offers,
    sort_current,
)
from manyhands.launch.hosts.job import HostJob

log = logging.getLogger(__name__)

#: Each host's own listing, and those that it holds for lost hosts.
HostListings = Sequence[tuple[HostConnection, Listing]]


@dataclass
class _MergePlan:
    """What one merge is going to do."""

    wanted: Listing = field(default_factory=dict)
    origins: dict[str, str] = field(default_factory=dict)  # the name that each of those has on the hosts
    rivals: set[str] = field(default_factory=set)  # those that are kept beside another version
    asides: dict[str, str] = field(default_factory=dict)  # the new names of files that have to make room
    failed: set[str] = field(default_factory=set)


class ResultsFolder:
    """The folder ``job.out`` on this machine. Its methods raise OSError and `HostProblem`."""

    def __init__(self, job: HostJob, checksums: ChecksumCache) -> None:
        assert job.out is not None
        self.path = job.out
        self.tree = FileTree(USER, [str(job.out)], checksums)
        self.run_id = ""
        self._job = job
        self._staged = ContentFolder(job.out / ".manyhands-arriving")
        self._created: list[Path] = []
        self._lock: FolderLock | None = None

    def create(self) -> None:
        """Make the folder, if it does not exist."""
        self._check_new_training()
        self._created = [path for path in (self.path, *self.path.parents) if not path.exists()]
        self.path.mkdir(parents=True, exist_ok=True)

    def lock(self) -> None:
        """Keep other commands out."""
        self._lock = FolderLock(self.path, "the run's")

    def close(self) -> None:
        """Unlock the folder, and remove it if nothing has come of the run."""
        if self.run_id:
            self._staged.clear()
        if self._lock is not None:
            self._lock.release()
        with contextlib.suppress(OSError):
            if os.listdir(self.path) == [names.RUN_ID_FILE]:
                (self.path / names.RUN_ID_FILE).unlink()
            for path in self._created:
                path.rmdir()

    def _check_new_training(self) -> None:
        if self._job.command == "train" and not self._job.resumes and any(self.path.glob("checkpoints/step-*")):
            raise BadInput(f"{self.path} already holds a run. Continue it with --resume, or choose another --out.")

    def collect_earlier(self, inventories: Sequence[HostInventory]) -> None:
        """Fetch what an earlier command of this run has left on the hosts, as when it was killed.

        An empty folder here begins a new run, unless the user resumes, or names a host's folder with unfetched work.
        """
        out, tree = str(self.path), self.tree
        tree.scan()
        inventories = [found for found in inventories if not found.host.shares_out]
        listings = [(x.host, {n: at for n, at in x.versions.items() if tree.accepts(n, at)}) for x in inventories]
        if tree.versions:
            with contextlib.suppress(FileNotFoundError):
                self.run_id = (self.path / names.RUN_ID_FILE).read_text(errors="replace")
        for found, (host, listing) in zip(inventories, listings, strict=True) if not tree.versions else ():
            is_named = host.spec.folder and self._job.command == "run" and any(map(found.is_undelivered, listing))
            if self._job.resumes or is_named:
                self.run_id = self.run_id or found.runs.get(out, "")
                found.delivered = {name: content for name, content in found.delivered.items() if name not in listing}
        self.run_id = self.run_id or secrets.token_hex(8)
        (self.path / names.RUN_ID_FILE).write_text(self.run_id)
        ours = {found.host: found for found in inventories if found.runs.get(out, self.run_id) == self.run_id}
        offers = group_offers((host, listing) for host, listing in listings if host in ours)
        wanted: Listing = {}
        for name in offers.keys() - names.list_older_checkpoints(offers, tree.versions):
            here = tree.versions.get(name, NO_FILE).content
            for version in sort_current([version for _, version in offers[name]], [host.name for host in ours]):
                holders = [ours[host] for host, offered in offers[name] if offered.content == version.content]
                if version.content != here and all(found.is_undelivered(name) for found in holders):
                    is_successor = any(found.delivered.get(name, NO_FILE.content) == here for found in holders)
                    if is_successor and name not in wanted:
                        wanted[name] = version
                    elif self._is_worth_keeping(name, version, offers):
                        wanted[self._name_other(name, version, holders[0].host.name, wanted)] = version
            for host, version in offers[name]:
                ours[host].delivered[name] = version.content
        self._fetch(wanted, listings)
        if left := tree.apply(wanted, self._staged, {}):
            raise BadInput(f"{names.format_names(left)} changed while it was fetched. Does another command still run?")
        if arrived := [name for name in wanted if not names.is_status(name)]:
            log.warning(
                "an earlier command left files on the hosts, which are here now: %s", names.format_names(arrived)
            )
        self._staged.clear()
        tree.forget_history()
        self._check_new_training()

    def merge(self, listings: HostListings, hosts: Sequence[str], *, is_final: bool) -> set[str]:
        """Take the newest version of each file that the ``hosts`` have written; return the names that have failed.

        Only the final call takes rival versions and files from outside the folder, or removes one of the snapshot.
        """
        tree, out = self.tree, str(self.path)
        tree.scan(with_checkpoints=is_final)
        for listing in [listing for host, listing in listings if host.shares_out]:  # these writes are not the user's
            for name, version in listing.items():
                if name in tree.versions and tree.versions[name].state == version.state:
                    tree.versions[name] = version
        plan, offers = _MergePlan(), group_offers(listings)
        for name in sorted(offers, reverse=True):  # NAME.from-HOST before NAME, which may need such a name
            offered = [version for _, version in offers[name]]
            is_inside = names.is_below(name, out)
            if not (is_inside or (is_final and self._is_elsewhere(name, offered[0]))):
                continue
            target = name if is_inside else f"{out}/{names.ELSEWHERE_FOLDER}/{name}"
            if not all(tree.accepts(target, version) for version in offered):
                plan.failed.add(name)
                continue
            own = tree.versions.get(target, NO_FILE)
            newest, *others = sort_current([own, *offered], hosts)
            if newest is not own and (newest.content or (is_inside and (is_final or own.author))):
                plan.wanted[target], plan.origins[target] = newest, name
                if own.is_file and own.content != newest.content and not (is_inside or own.author):
                    plan.asides[target] = tree.find_free_name(f"{target}.earlier", own)
            for other in others:
                if not (self._is_worth_keeping(name, other, offers) or (other.is_file and newest.author == USER)):
                    continue
                kept = self._name_other(target, other, offers[name][0][0].name, plan.wanted)
                if other is own and own.author not in hosts:  # otherwise its host still has it
                    plan.asides[target] = kept
                elif is_final and any(other.content == version.content for version in offered):
                    plan.wanted[kept], plan.origins[kept] = other, name
                    plan.rivals.add(kept)
        self._fetch(plan.wanted, listings)
        return self._carry_out(plan)

    def _carry_out(self, plan: _MergePlan) -> set[str]:
        tree, wanted = self.tree, plan.wanted
        asides = {
            x: to for x, to in plan.asides.items() if not is_extension(x, tree.versions[x], wanted[x], self._staged)
        }
        left = tree.apply(wanted, self._staged, asides)
        self._staged.clear()
        if kept := [*(to for name, to in asides.items() if name not in left), *plan.rivals.difference(left)]:
            log.warning("some files have several versions; the others are kept as %s", names.format_names(kept))
        return plan.failed | {plan.origins[name] for name in left}

    def _is_elsewhere(self, name: str, version: FileVersion) -> bool:
        """Return whether this is a file that a script has written in its working folder, outside the run's."""
        is_outside = names.is_below(name, os.curdir) and not names.is_below(name, str(self.path))
        return is_outside and self._job.command == "run" and version.content != FOLDER

    def _is_worth_keeping(self, name: str, version: FileVersion, offered: Container[str]) -> bool:
        """Return whether a host's version that has not got the name is the script's. Ranks copy and redo our own."""
        is_ours = names.is_status(name) or names.is_checkpoint(name) or names.is_run_log(name, offered)
        return version.is_file and self._job.command == "run" and not is_ours

    def _name_other(self, name: str, version: FileVersion, holder: str, planned: Listing) -> str:
        """Return the name for a version that has a rival."""
        known = ChainMap(planned, self.tree.versions)
        candidates = names.iter_alternatives(f"{name}.from-{(version.author or holder).replace('/', '_')}")
        return next(x for x in candidates if known.get(x, NO_FILE).content in (NO_FILE.content, version.content))

    def _fetch(self, wanted: Listing, listings: HostListings) -> None:
        """Stage the contents of versions, each from the first host that has it."""
        new = [at for name, at in wanted.items() if at.content != self.tree.versions.get(name, NO_FILE).content]
        self._staged.copy_known(new, self.tree.locate_contents(new))
        lacking = {version.content for version in new if self._staged.lacks(version)}
        for host, listing in listings:
            offered = {x: at for x, at in listing.items() if at.content in lacking and self._staged.lacks(at)}
            announce_transfer(sum(at.size_B for x, at in offered.items() if not names.is_log(x)), f"from {host.name}")
            self._staged.fetch(offered, host.start_read, self.tree.versions)
