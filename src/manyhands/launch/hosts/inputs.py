"""Send a command's files to a host's working folder, without overwriting anything that manyhands has not put there."""

from __future__ import annotations

import contextlib
import logging
import os
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path

from manyhands._internal.host_paths import OUTSIDE_FOLDER, get_host_path
from manyhands.errors import BadInput
from manyhands.launch.hosts.connection import HostConnection, HostProblem
from manyhands.launch.hosts.job import InputFiles
from manyhands.launch.hosts.remote import folders

log = logging.getLogger(__name__)

#: The largest data file or folder that is sent unasked: 100 s at 20 Mbit/s. Larger ones must be on the host already.
MAX_DATA_B = 250 * 10**6
MAX_DATA_FILES = 20_000
#: A transfer above this size is announced.
ANNOUNCED_B = 10 * 10**6


def send_inputs(host: HostConnection, inputs: InputFiles) -> None:
    """Bring a host's copies of the files up to date, and set its ``relocated``. Raises `BadInput`."""
    if host.is_in_place:
        return
    host.relocated = dict(inputs.relocated)
    try:
        wanted = dict(inputs.code)
        for typed, files in inputs.data.items():
            wanted |= _select_data(host, typed, files)
        sent = host.call("update_sent", checksums={})
        _remove_obsolete(host, sent, [get_host_path(name) + os.sep for name in inputs.folders])
        here = dict(zip(wanted, folders.hash_files([str(file) for file in wanted.values()]), strict=True))
        there = dict(zip(wanted, host.call("hash_files", paths=list(wanted)), strict=True))
        changed = {path: file for path, file in wanted.items() if there[path] != here[path]}
        if foreign := [path for path in changed if there[path] not in (None, sent.get(path))]:
            others = f" (and {len(foreign) - 1} more)" if foreign[1:] else ""
            raise HostProblem(
                host.name,
                f"{host.facts.folder}/{foreign[0]}{others} differs from the file here, and was written or changed on "
                "that host, so it is not overwritten. Move it away there, or make the two equal.",
            )
        announce_transfer(sum(file.stat().st_size for file in changed.values()), f"to {host.name}")
        try:
            host.send_files(changed)
        finally:  # also for the files of an interrupted transfer
            arrived = zip(changed, host.call("hash_files", paths=list(changed)), strict=True)
            host.call("update_sent", checksums={path: new for path, new in arrived if new and new != there[path]})
    except OSError as e:
        raise BadInput(f"{e.filename} cannot be read ({e.strerror}), so it cannot be sent to the hosts.") from None


def read_versions(inputs: InputFiles) -> dict[Path, tuple[int, int]]:
    """Return the size and modification time of each input that exists."""
    versions = {}
    for files in (inputs.code, *inputs.data.values()):
        for file in files.values():
            with contextlib.suppress(OSError):
                status = file.stat()
                versions[file] = status.st_size, status.st_mtime_ns
    return versions


def announce_transfer(size_B: int, where: str) -> None:
    """Log that files are being copied, if that may take a while."""
    if size_B > ANNOUNCED_B:
        log.warning("copying %.0f MB %s", size_B / 1e6, where)


def _select_data(host: HostConnection, typed: str, files: Mapping[str, Path]) -> Mapping[str, Path]:
    """Return the files of a data set that have to be compared and sent; none if the host has its own.

    Large ones are recognized by their sizes alone. The ranks then compare their samples.
    """
    sizes = [file.stat().st_size for file in files.values()]
    originals = [os.path.abspath(file) for file in files.values()]
    has_originals = os.path.isabs(os.path.expanduser(typed)) and host.call("get_sizes", paths=originals) == sizes
    if has_originals and (
        _is_large(sizes) or host.call("hash_files", paths=originals) == folders.hash_files(originals)
    ):
        host.relocated.pop(typed, None)
        return {}
    if not _is_large(sizes):
        return files
    if host.call("get_sizes", paths=list(files)) == sizes:
        return {}
    raise HostProblem(
        host.name,
        f"it lacks {typed}, which has more than {MAX_DATA_B // 10**6} MB or {MAX_DATA_FILES:,} files. Add --send "
        f"{shlex.quote(typed)} to copy it there once, or put it at the same absolute path on every host and name that.",
    )


def _is_large(sizes: Sequence[int]) -> bool:
    return sum(sizes) > MAX_DATA_B or len(sizes) > MAX_DATA_FILES


def _remove_obsolete(host: HostConnection, sent: Mapping[str, str], sent_folders: Sequence[str]) -> None:
    """Remove the unchanged copies of modules and samples that no longer exist here: they would still be found."""
    gone = [
        path
        for path in sent
        if (path.endswith(".py") or path.startswith(tuple(sent_folders)))
        and not os.path.lexists(path.removeprefix(OUTSIDE_FOLDER) if path.startswith(f"{OUTSIDE_FOLDER}/") else path)
    ]
    if gone:
        checksums = zip(gone, host.call("hash_files", paths=gone), strict=True)
        host.call("remove_files", paths=[path for path, checksum in checksums if checksum == sent[path]])
