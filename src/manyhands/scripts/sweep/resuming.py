"""Gives a new attempt the files of the trial's last interrupted one, so that a script which can resume does.

An attempt notes from time to time what it has read, since it may be killed without warning. The next one gets a copy
of its files if all that is unchanged. The interrupted attempt stays in ``earlier/``, so a second kill loses nothing.
"""

import contextlib
import json
import os
import shutil
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from manyhands.scripts.sweep.folder import OUTPUT_FILE, PARTS, UnfinishedAttempt
from manyhands.scripts.sweep.inputs import CodeVersion
from manyhands.scripts.sweep.readings import MetricReading, is_metric_file
from manyhands.scripts.sweep.settings import Settings
from manyhands.scripts.sweep.sweep import ScriptSweep
from manyhands.scripts.workspace.audit import FileAudit
from manyhands.scripts.workspace.libc import copy_file
from manyhands.scripts.workspace.paths import find_existing, is_own, is_within, is_within_any, iter_entries
from manyhands.scripts.workspace.plan import Workspace
from manyhands.scripts.workspace.written import ELSEWHERE, FILES, iter_files


def read_resumable(attempt: Path, sweep: ScriptSweep, settings: Settings, version: CodeVersion) -> UnfinishedAttempt:
    """Return the note of an interrupted attempt; a blank one if there is none, or if the trial has to start clean."""
    blank = UnfinishedAttempt(checksum=sweep.hash_trial(settings), reruns=sweep.count_reruns(settings))
    note = UnfinishedAttempt.read(attempt)
    if note is None or (note.checksum, note.reruns) != (blank.checksum, blank.reruns):
        return blank
    return note if version.find_changed_input(note.inputs, is_remote=note.is_remote) is None else blank


def find_false_resume(
    courses: Iterable[tuple[Sequence[MetricReading], Sequence[MetricReading]]], attempt: int, *, has_read_files: bool
) -> str:
    """Return why the result of a resumed ``attempt`` differs from an unbroken one's, if its readings show that.

    A script may skip a training whose model exists, or begin all its epochs anew with the weights that it finds. Each
    course comes with that of another trial that is done, if there is one, which shows where a training ends.
    """
    reasons = []
    for readings, whole in courses:
        axis = next((x.axis for x in readings if x.axis), None)
        stated = [x for x in readings if x.axis == axis]
        old, new = ({x.position: x.value for x in stated if (x.attempt == attempt) == is_new} for is_new in (0, 1))
        first = list(old)[:2]
        is_repeated = len(first) == 2 and list(new)[:2] == first and new[first[0]] != old[first[0]]
        if old and not new:
            is_whole = list(old)[-1:] == [x.position for x in whole if x.axis == axis][-1:]
            reasons.append("has skipped the rest of its training" * (not is_whole))
        elif old:
            reasons.append("has begun its epochs anew" * (is_repeated and has_read_files))
    return reasons[0] if reasons and all(reasons) else ""


def iter_new_folders(root: str, folder: str = "") -> Iterator[str]:
    """Yield the real paths of the empty folders that a script has made in its view."""
    for entry in iter_entries(root + folder):
        if entry.is_dir(follow_symlinks=False):
            path = f"{folder}/{entry.name}"
            is_new = not any(iter_entries(entry.path)) and not os.path.lexists(path)
            yield from [path] if is_new else iter_new_folders(root, path)


class AttemptRestorer:
    """Copies from the folder of an ``interrupted`` attempt into a ``workspace`` that has just been built."""

    def __init__(self, interrupted: Path, note: UnfinishedAttempt, workspace: Workspace, settings: Settings) -> None:
        self._interrupted = interrupted
        self._note = note
        self._workspace = workspace
        self._settings = settings
        self._snapshot = workspace.plan.snapshot
        self._audit = FileAudit(**json.loads(workspace.describe()))

    def restore(self, *, is_remote: bool) -> dict[str, int]:
        """Put the files in their places, and begin the output with the earlier one. Return the time of each file."""
        sources = dict(self._iter_sources(is_remote=is_remote))
        if not sources:
            return {}
        for path in map(os.path.abspath, self._note.folders):
            if target := self._make_room(path):
                os.makedirs(target, exist_ok=True)
        for path, source in sources.items():
            if (target := self._make_room(path)) and not os.path.isdir(target):
                os.symlink(os.readlink(source), target) if os.path.islink(source) else copy_file(source, target)
        self._keep_part()
        return {path: os.lstat(source).st_mtime_ns for path, source in sources.items()}

    def _iter_sources(self, *, is_remote: bool) -> Iterator[tuple[str, str]]:
        """Yield the real path of each file, and where the interrupted attempt has it."""
        inside, outside = str(self._interrupted / FILES), str(self._interrupted / ELSEWHERE)
        for name in iter_files(inside):
            folder, file = os.path.split(self._snapshot.current + name)
            path = os.path.join(os.path.realpath(folder), file)
            yield self._snapshot.links.get(path, path), inside + name
        # Such files are published, and a host decides nothing about where files go on this machine.
        for path in iter_files(outside) if is_remote or not self._note.is_remote else ():
            if not self._may_be_common_table(path):
                yield path, outside + path

    def _may_be_common_table(self, path: str) -> bool:
        """Return whether others may add to a file too. A copy of it would be stale, and would repeat its rows."""
        new = path.removeprefix(find_existing(os.path.dirname(path)))
        is_named = self._workspace.trial in path or all(value in new for value in self._settings.values())
        if is_named or is_within_any(path, self._snapshot.roots):
            return False
        is_users = os.path.lexists(path) and path not in self._workspace.plan.masked
        return is_users or path in self._note.appended or path.endswith((".csv", ".tsv", ".jsonl"))

    def _make_room(self, path: str) -> str:
        """Return the free place of a real path in the view; nothing if a write there would leave the view."""
        root = self._workspace.root
        if os.path.normpath(path) != path or not is_own(self._workspace.plan.places, path):
            return ""
        if self._workspace.prefix:
            self._audit.make_own(root + os.path.dirname(path))
        if not is_within(folder := os.path.realpath(root + os.path.dirname(path)), root):
            return ""
        os.makedirs(folder, exist_ok=True)
        if os.path.islink(target := os.path.join(folder, os.path.basename(path))) or not os.path.isdir(target):
            Path(target).unlink(missing_ok=True)
        return target

    def _keep_part(self) -> None:
        """Keep the output and the logs as they are now. They show where the new attempt's values begin."""
        old, new = self._interrupted, self._workspace.folder
        count = sum(1 for _ in iter_entries(str(old / PARTS)))
        names = [OUTPUT_FILE, *(FILES + name for name in iter_files(str(old / FILES)) if is_metric_file(name))]
        pairs = {f"{PARTS}/{count + 1}/{name}": name for name in names}
        pairs |= {PARTS + name: PARTS + name for name in iter_files(str(old / PARTS))}
        for target, source in pairs.items():
            (new / target).parent.mkdir(parents=True, exist_ok=True)
            with contextlib.suppress(FileNotFoundError):
                copy_file(str(old / source), str(new / target))
        with contextlib.suppress(FileNotFoundError), open(new / OUTPUT_FILE, "ab") as output:
            with open(old / OUTPUT_FILE, "rb") as earlier:
                shutil.copyfileobj(earlier, output)
            output.write(b"\nmanyhands: the trial was interrupted here, and goes on with its files.\n")
