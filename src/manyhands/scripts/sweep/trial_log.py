"""Which of the user's files a trial has read, so that its numbers can be traced to its own code and its own work.

Its Pythons log what they open. For other programs, the access times of its copies of the snapshot tell, and `opens`
for larger files.
"""

import contextlib
import os
import shutil
import time
from collections import defaultdict
from collections.abc import Collection, Mapping

from manyhands._internal.host_paths import OUTSIDE_FOLDER
from manyhands.launch.hosts.files.names import format_names
from manyhands.scripts.sweep.folder import BEFORE
from manyhands.scripts.sweep.inputs import hash_bytes, hash_variables, take_fingerprint
from manyhands.scripts.sweep.readings import is_metric_file
from manyhands.scripts.sweep.sweep import ScriptSweep
from manyhands.scripts.workspace import audit
from manyhands.scripts.workspace.paths import is_own, is_within, is_within_any
from manyhands.scripts.workspace.plan import LOG_FILE, UNREAD_NS, Workspace
from manyhands.scripts.workspace.snapshot import CODE_SUFFIXES, CONFIGURATION_SUFFIXES, SYSTEM_FOLDERS
from manyhands.scripts.workspace.written import CONTROL

#: The checksum of a file that has changed since the trial read it.
CHANGED = "changed"
_SOURCE_SUFFIXES = CODE_SUFFIXES + CONFIGURATION_SUFFIXES


class TrialLog:
    """What a trial has left in its workspace so far. It has ``written`` these files, by their real paths.

    ``edited`` has the user's version of each configuration into which the trial's values were put.
    """

    def __init__(self, workspace: Workspace, written: Collection[str], edited: Mapping[str, bytes]) -> None:
        self._edited = edited
        self._workspace = workspace
        self._snapshot = workspace.plan.snapshot
        self.written = written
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

    def hash_inputs(self, sweep: ScriptSweep, opened: Collection[str], *, is_python: bool) -> dict[str, str]:
        """Return the fingerprints of what the trial has read, which includes the ``opened`` files."""
        paths = {*self.entries[audit.READ], *opened, *self._list_accessed(is_python=is_python)} - set(self.written)
        names = {path: self._name(path, is_remote=sweep.is_remote) for path in sorted({*paths, *self._continued})}
        shared, frozen = set(map(os.path.realpath, sweep.shared)), self._snapshot.files
        sources = [(x, frozen[x].content) for x in names if x in frozen and x.endswith(_SOURCE_SUFFIXES)]
        inputs = {name: found for path, name in names.items() if name and (found := self._hash_input(path, shared))}
        return inputs | hash_variables([*sources, ("", os.fsencode(" ".join(sweep.words)))], sweep)

    def _hash_input(self, path: str, shared: Collection[str]) -> str | None:
        read_ns = self.entries[audit.READ].get(path)
        if frozen := self._snapshot.files.get(path):  # without an overlay, an absolute path leads past it
            content = self._edited.get(path, frozen.content)
            return hash_bytes(content) if read_ns is None or self._has_read_original(path) else CHANGED
        is_shared = is_within_any(path, shared)
        is_users = is_own(self._workspace.plan.places, path) and not is_within_any(path, SYSTEM_FOLDERS)
        if not (is_shared or is_users) or "/.git/" in path or not (stamp := take_fingerprint(path, by_time=True)):
            return None
        began_ns = self._workspace.began_ns
        if read_ns and (read_ns < began_ns or self._has_read_original(path)):
            is_changed = not self._has_read_original(path) or (is_shared and read_ns >= began_ns)
        else:
            is_changed = began_ns // 10**6 <= int(stamp.partition("@")[2]) <= time.time_ns() // 10**6
        return take_fingerprint(path) if not is_changed else None if is_shared else CHANGED  # trials write shared ones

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
        links = {path: path for path in self.written} | {
            path: link + path.removeprefix(target)
            for link, target in self._snapshot.links.items()
            for path in self.written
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

    def find_missed_edit(self, *, is_python: bool) -> str:
        """Return why a trial fails if its values have not reached it through their configuration."""
        read = {*self.entries[audit.READ], *self._list_accessed(is_python=is_python)}
        for path in self._edited:
            if path not in read and os.path.join(os.path.dirname(path), f"*{os.path.splitext(path)[1]}") not in read:
                return f"has not read {os.path.relpath(path)}, so its settings had no effect"
            if path in self.entries[audit.READ] and not self._has_read_original(path) and path not in self.written:
                return f"has read your {os.path.relpath(path)} by an absolute path, and not its own. Use a relative one"
        return ""

    def has_own_gpus(self, given: str) -> bool:
        """Return whether the script has made GPUs visible that are not among the ``given`` ones."""
        seen = {name.strip() for value in self.entries[audit.VISIBLE_GPUS] for name in value.split(",")}
        return bool(given) and bool(seen - {"", "-1", *given.split(",")})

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
