"""Which of the user's files a trial has read, so that its numbers can be traced to its own code and its own work.

Its Pythons log what they open. For all other programs, the access times of its copies of the snapshot tell.
"""

import contextlib
import functools
import hashlib
import os
import shutil
from collections import defaultdict
from collections.abc import Collection
from pathlib import Path

from manyhands._internal.host_paths import OUTSIDE_FOLDER
from manyhands.engine.autostart.workspace import audit
from manyhands.engine.autostart.workspace.paths import (
    CODE_SUFFIXES,
    COMMON,
    CONFIGURATION_SUFFIXES,
    find_kind,
    is_within,
    is_within_any,
)
from manyhands.engine.autostart.workspace.plan import LOG_FILE, UNREAD_NS, Workspace
from manyhands.engine.autostart.workspace.snapshot import MAX_FILE_B, SYSTEM_FOLDERS
from manyhands.engine.autostart.workspace.written import CONTROL
from manyhands.launch.hosts.files.names import format_names
from manyhands.scripts.sweeps.folder import BEFORE, TrialRecord
from manyhands.scripts.sweeps.readings import is_metric_file
from manyhands.scripts.sweeps.sweep import ScriptSweep

#: The checksum of a file that has changed since the trial read it.
CHANGED = "changed"
_SOURCE_SUFFIXES = CODE_SUFFIXES + CONFIGURATION_SUFFIXES


def _hash(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:12]


def _hash_file(path: str) -> str | None:
    with contextlib.suppress(OSError):
        return _hash(Path(path).read_bytes())
    return None


class TrialLog:
    """What a trial that has ended has left in its workspace. It has ``written`` these files, by their real paths."""

    def __init__(self, workspace: Workspace, written: Collection[str]) -> None:
        self._workspace = workspace
        self._snapshot = workspace.plan.snapshot
        self._written = written
        #: For each kind of `audit`'s entries, their texts with the first number.
        self.entries: dict[str, dict[str, int]] = defaultdict(dict)
        with contextlib.suppress(FileNotFoundError):
            for entry in os.fsdecode((workspace.folder / CONTROL / LOG_FILE).read_bytes()).split("\0")[:-1]:
                kind, number, text = entry.split(" ", 2)
                self.entries[kind].setdefault(text, int(number))
        self._continued = [path for path in written if self._has_read_original(path)]

    def _has_read_original(self, path: str) -> bool:
        with contextlib.suppress(OSError, KeyError):
            frozen = self._snapshot.files.get(path)
            modified_ns = frozen.modified_ns if frozen else os.stat(path).st_mtime_ns
            return abs(self.entries[audit.READ][path] - modified_ns) < 1000  # a copy's disk may round it
        return False

    def hash_inputs(self, *, is_python: bool, is_remote: bool) -> dict[str, str]:
        """Return the checksums of the code, the configuration and the small files that the trial has read."""
        paths = {*self.entries[audit.READ], *self._list_accessed(is_python=is_python)} - set(self._written)
        names = {path: self._name(path, is_remote=is_remote) for path in sorted({*paths, *self._continued})}
        return {name: checksum for path, name in names.items() if name and (checksum := self._hash_input(path))}

    def _hash_input(self, path: str) -> str | None:
        modified_ns = self.entries[audit.READ].get(path)
        if frozen := self._snapshot.files.get(path):  # without an overlay, an absolute path leads past it
            return _hash(frozen.content) if modified_ns is None or self._has_read_original(path) else CHANGED
        is_users = find_kind(self._workspace.plan.places, path) != COMMON and not is_within_any(path, SYSTEM_FOLDERS)
        if is_users and path.endswith(_SOURCE_SUFFIXES) and (modified_ns or 0) < self._workspace.began_ns:
            with contextlib.suppress(OSError):
                if os.path.getsize(path) <= MAX_FILE_B:
                    return _hash_file(path) if self._has_read_original(path) else CHANGED
        return None

    def _list_accessed(self, *, is_python: bool) -> list[str]:
        """Return the files that programs other than our Pythons have read."""
        accessed = []
        for path, file in self._snapshot.files.items():
            with contextlib.suppress(OSError):
                accessed_ns = os.stat(self._workspace.root + path).st_atime_ns
                accessed += [path] * (accessed_ns > file.modified_ns - UNREAD_NS // 2)
        if not accessed and not is_python:  # the disk keeps no access times
            return [path for path in self._snapshot.files if path.endswith(_SOURCE_SUFFIXES)]
        if self.entries[audit.STARTED] and any(
            x.endswith(".py") and x not in self.entries[audit.READ] for x in accessed
        ):
            # Something has read all files, as git does since the copies are new to it.
            return [path for path in accessed if path.endswith(_SOURCE_SUFFIXES) and not path.endswith(".py")]
        return accessed

    def _name(self, path: str, *, is_remote: bool) -> str:
        """Return the path of a file as the command has to look it up; nothing for one that only a host has."""
        current = self._snapshot.current
        if not is_remote:
            return os.path.relpath(path) if is_within(path, self._snapshot.project) else path
        if is_within(path, outside := os.path.join(current, OUTSIDE_FOLDER)):
            return path.removeprefix(outside)
        return os.path.relpath(path) * is_within(path, current)

    def keep_originals(self) -> None:
        """Copy the user's logs and tables that the trial has added to, whose numbers are not its own."""
        links = {path: path for path in self._written} | {
            path: link + path.removeprefix(target)
            for link, target in self._snapshot.links.items()
            for path in self._written
            if is_within(path, target)
        }
        for path, shown in links.items():
            is_fresh = path in self.entries[audit.REPLACED] and path not in self._continued
            if (
                is_metric_file(path)
                and is_within(shown, self._snapshot.current)
                and os.path.isfile(path)
                and not is_fresh
            ):
                (copy := self._workspace.folder / BEFORE / os.path.relpath(shown)).parent.mkdir(
                    parents=True, exist_ok=True
                )
                frozen = self._snapshot.files.get(path)
                copy.write_bytes(frozen.content) if frozen else shutil.copyfile(path, copy)

    def list_notes(self, tables: Collection[str], *, has_run: bool) -> list[str]:
        """Return the warnings about results that may not be the trial's own."""
        notes = []
        if has_run and not self.entries[audit.STARTED]:
            notes.append(
                "The command has started no Python with manyhands, so it had no engine. If it sets PYTHONPATH, let "
                "that keep the present value."
            )
        states = [x for x in self._continued if not is_metric_file(x) and not x.endswith(CONFIGURATION_SUFFIXES)]
        if states := [x for x in states if x not in tables]:
            notes.append(
                f"Trials read your {format_names(map(os.path.relpath, states))} and then write their own. If that is a "
                "checkpoint, all of them resume from it: move it away, and add --rerun all."
            )
        return notes


class CodeVersion:
    """The user's code and configuration as they are now."""

    def __init__(self, sweep: ScriptSweep) -> None:
        self._sweep = sweep
        self._hash_file = functools.cache(_hash_file)

    def find_change(self, record: TrialRecord) -> str | None:
        """Return a file that has changed since a trial ran, which is empty if it is unknown; None if none has."""
        for path, checksum in record.inputs.items():
            present = self._hash_file(os.path.join(*self._sweep.origins[:1], path))
            if present != checksum and (present or not record.is_remote):  # a host may have files of its own
                return path
        return "" if record.checksum != self._sweep.hash_trial(record.settings) else None
