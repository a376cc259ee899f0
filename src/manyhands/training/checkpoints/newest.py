"""Find the newest good checkpoint of a run on any host, and give it to all ranks. All functions are collective.

Folders that lack it get a copy, with the files that a resume continues. A rank whose folder cannot take it reads it
from a temporary folder, which lies in memory if the disk is full.
"""

import contextlib
import dataclasses
import logging
import os
import shutil
import tempfile
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import NamedTuple

from manyhands._internal.host import file_system
from manyhands.communication.communicator import Communicator
from manyhands.communication.rendezvous_folder import RendezvousFolder
from manyhands.errors import BadInput, DamagedFile
from manyhands.parallel.strategies.common.step_sync import all_gather_json
from manyhands.training.checkpoints import checkpoint, copies
from manyhands.training.checkpoints.checkpoint import MANIFEST_FILE, verify
from manyhands.training.checkpoints.host_folders import HostFolders, join_distinct, reject_together
from manyhands.training.checkpoints.lineage import CheckpointEntry, check_one_run, list_entries, read_entry
from manyhands.training.json_collectives import broadcast_value
from manyhands.training.logging.run_log import EVENTS

log = logging.getLogger(__name__)

#: A file system in memory, on Linux.
MEMORY_FOLDER = "/dev/shm"
#: Precedes the name of a checkpoint of an abandoned attempt, which is then neither resumed nor removed.
ABANDONED_PREFIX = "abandoned-"


class FolderSurvey(NamedTuple):
    """What one rank has found in its run's folder."""

    entries: list[CheckpointEntry]  # newest first
    damaged: list[tuple[int, str]]  # the step and problem of checkpoints that cannot even be listed
    events_B: int  # of two folders with the same checkpoint, the one with more events has seen more of the run
    is_checkpoint: bool  # the folder is not a run's, but one checkpoint


class FetchedCheckpoint(NamedTuple):
    """The result of `fetch_newest` on one rank."""

    path: Path  # where this rank can read it
    source: int  # the rank whose folder has provided the run's other files
    skipped: list[str]  # why newer ones are damaged


def survey_folders(comm: Communicator, folder: Path | None) -> list[FolderSurvey]:
    """Return what each rank finds in its ``folder``; nothing for a rank that passes None."""
    entries: list[CheckpointEntry] = []
    damaged: list[tuple[int, str]] = []
    is_checkpoint = folder is not None and os.path.exists(folder / MANIFEST_FILE)
    if folder is not None and is_checkpoint:
        try:
            entries = [read_entry(folder.resolve())]
        except DamagedFile as e:
            damaged = [(0, str(e))]
    elif folder is not None:
        entries, damaged = list_entries(folder / "checkpoints")
    events_B = os.path.getsize(folder / EVENTS) if folder is not None and os.path.isfile(folder / EVENTS) else 0
    with comm.count_as("control"):
        rows = all_gather_json(
            [[dataclasses.asdict(entry) for entry in entries], damaged, events_B, is_checkpoint], comm
        )
    return [FolderSurvey([CheckpointEntry(**entry) for entry in found], *rest) for found, *rest in rows]


def fetch_newest(folders: HostFolders, files: Sequence[str], spares: contextlib.ExitStack) -> FetchedCheckpoint | None:
    """Give all ranks the newest checkpoint that is undamaged on some host; return None if no host has any.

    The ``files`` beside it and the best checkpoint are copied, too. Temporary folders last until ``spares`` is closed.
    Raises `DamagedFile` if all are damaged, and `BadInput` if the hosts hold different runs.
    """
    comm = folders.comm
    surveys = survey_folders(comm, folders.own if folders.is_keeper else None)
    with reject_together(comm):
        check_one_run([survey.entries for survey in surveys], folders.hosts, folders.paths)
        chosen = _choose_newest(folders, surveys)
    if chosen is None:
        return None
    newest, names, skipped = chosen
    source = max(names, key=lambda rank: surveys[rank].events_B)
    path = locate_checkpoints(Path(folders.paths[source] or "")) / names[source]
    if not any(survey.is_checkpoint for survey in surveys):
        errors = folders.errors | copies.copy_files(folders, files, source=source)
        targets = [rank for rank in folders.writers if rank not in names]
        into = folders.own / "checkpoints" if comm.rank in targets else None
        failed = copies.copy_checkpoint(folders, path, into, source=source, targets=targets)
        name = checkpoint.get_checkpoint_path(path, newest.step).name
        names |= {rank: name for rank in targets if rank not in failed}
        updated = [rank for rank in folders.writers if rank in names]
        if comm.rank in updated:
            stale = [entry for entry in surveys[comm.rank].entries if entry.is_abandoned_by(newest)]
            _set_aside(folders, [entry.name for entry in stale if entry.name != names[comm.rank]])
        errors |= failed | _copy_best(folders, source, updated)
        folders.warn({rank: reason for rank, reason in errors.items() if rank not in names or rank in updated})
    lacking = [rank for rank in range(comm.size) if folders.keepers[rank] not in names]
    with reject_together(comm):
        spare = _copy_to_spare_folders(folders, path, spares, source=source, lacking=lacking)
    own = spare or locate_checkpoints(folders.own) / names[folders.keepers[comm.rank] or 0]
    return FetchedCheckpoint(own, source, skipped)


def locate_checkpoints(folder: Path) -> Path:
    """Return the folder in which the checkpoints of ``folder`` lie, which may itself be one. Not collective."""
    return folder.resolve().parent if os.path.exists(folder / MANIFEST_FILE) else folder / "checkpoints"


def _choose_newest(
    folders: HostFolders, surveys: Sequence[FolderSurvey]
) -> tuple[CheckpointEntry, dict[int, str], list[str]] | None:
    """Return the newest good checkpoint, its name at each keeper that has it, and the problems of newer ones."""
    damaged = [
        (step, f"on {folders.hosts[r]}, {why}") for r, found in enumerate(surveys) for step, why in found.damaged
    ]
    distinct = {entry.manifest_hash: entry for survey in surveys for entry in survey.entries}
    skipped: list[str] = []
    for newest in sorted(distinct.values(), key=lambda entry: entry.order, reverse=True):
        names = {
            rank: entry.name
            for rank, survey in enumerate(surveys)
            for entry in reversed(survey.entries)
            if entry.manifest_hash == newest.manifest_hash
        }
        own = names.get(folders.comm.rank)
        problems = folders.gather_errors("" if own is None else _find_damage(locate_checkpoints(folders.own) / own))
        skipped += [f"on {folders.hosts[rank]}, {why}" for rank, why in problems.items()]
        if good := {rank: name for rank, name in names.items() if rank not in problems}:
            skipped += [why for step, why in damaged if step >= newest.step]
            for why in skipped if folders.comm.rank == 0 else ():
                log.warning("this checkpoint is damaged and skipped: %s", why)
            return newest, good, skipped
    if reasons := [f"  {why}" for why in (*skipped, *(why for _, why in damaged))]:
        raise DamagedFile(
            f"All checkpoints in {folders.paths[0]} are damaged on every host ({join_distinct(folders.hosts)}), so "
            "there is nothing to resume from:\n" + "\n".join(reasons)
        )
    return None


def _find_damage(path: Path) -> str:
    """Return why the checkpoint in ``path`` does not match its manifest; an empty string if it does."""
    try:
        verify(path, checkpoint.parse_step(path))
    except BadInput as e:
        return str(e)
    except OSError as e:
        return f"{path}: cannot be read: {e.strerror or e}"
    return ""


def _set_aside(folders: HostFolders, names: Sequence[str]) -> None:
    """Rename checkpoints of an abandoned attempt, which a resume on this host alone would otherwise prefer."""
    for name in names:
        path = folders.own / "checkpoints" / name
        new_path = path.with_name(ABANDONED_PREFIX + name)
        with contextlib.suppress(OSError):
            shutil.rmtree(new_path, ignore_errors=True)
            file_system.retry_while_open(path.rename, new_path)
            host = folders.hosts[folders.comm.rank]
            log.warning("the run has gone on without %s on host %s, which is now %s", path, host, new_path.name)


def _copy_best(folders: HostFolders, source: int, writers: Collection[int]) -> dict[int, str]:
    """Give the ``writers`` the checkpoint that is linked as ``best`` in the folder of ``source``, and that link."""
    step = None
    if folders.comm.rank == source:
        with contextlib.suppress(OSError, BadInput):
            step = checkpoint.parse_step((folders.own / "best").readlink())
    if (step := broadcast_value(folders.comm, step, first=source)) is None:
        return {}
    targets = [rank for rank in writers if rank != source]
    errors = copies.copy_if_missing(folders, step, source=source, targets=targets)
    if folders.comm.rank in targets and folders.comm.rank not in errors:
        checkpoint.link_best(folders.own, step)
    return errors


def _copy_to_spare_folders(
    folders: HostFolders, path: Path, spares: contextlib.ExitStack, *, source: int, lacking: Sequence[int]
) -> Path | None:
    """Copy the checkpoint that ``source`` has at ``path`` to temporary folders; return its path on ``lacking`` ranks.

    Ranks with the same host and folder share one copy. Raises `BadInput` if a host has no room for it.
    """
    if not lacking:
        return None
    comm, into = folders.comm, None
    first_ranks = {(folders.hosts[rank], folders.keepers[rank]): rank for rank in reversed(lacking)}
    targets = sorted(first_ranks.values())
    size_B = sum(file.stat().st_size for file in path.iterdir()) if comm.rank == source else 0
    size_B, reason = broadcast_value(comm, size_B, first=source), ""
    if comm.rank in targets:
        try:
            into = spares.enter_context(contextlib.closing(make_spare_folder(size_B))).path
        except OSError as e:
            reason = e.strerror or str(e)
    errors = folders.gather_errors(reason) or copies.copy_checkpoint(
        folders, path, into, source=source, targets=targets
    )
    for rank, why in errors.items():
        raise BadInput(
            f"Host {folders.hosts[rank]} has no room for the checkpoint {path} of host {folders.hosts[source]}, in its "
            f"folder or in a temporary one: {why}. Free {size_B / 1e6:.1f} MB there, or leave that host out."
        )
    places = folders.all_gather(into and str(into))
    if comm.rank not in lacking:
        return None
    place = places[first_ranks[folders.hosts[comm.rank], folders.keepers[comm.rank]]]
    return checkpoint.get_checkpoint_path(Path(place), checkpoint.parse_step(path))


def make_spare_folder(size_B: int) -> RendezvousFolder:
    """Create a temporary folder with room for ``size_B``, which is removed even after a kill. Not collective."""
    with contextlib.suppress(OSError):  # also from `gettempdir`, if no candidate can be written
        if shutil.disk_usage(tempfile.gettempdir()).free > size_B + (1 << 20):
            return RendezvousFolder()
    return RendezvousFolder(MEMORY_FOLDER)
