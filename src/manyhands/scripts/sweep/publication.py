"""Moves what a finished trial has written outside the project to its real path, and takes that back for a rerun.

Publishing only makes new files and adds rows to tables, and withdrawing only takes what still has the trial's content.
The command alone does both. It publishes when its trials have ended, so none sees another's files appear; only a path
with the trial's name need not wait. Each step can be repeated after a crash.
"""

import contextlib
import dataclasses
import hashlib
import json
import logging
import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

from manyhands._internal import files
from manyhands.scripts.sweep.folder import SweepFolder, read_record
from manyhands.scripts.workspace.written import ELSEWHERE, place_new_file, read_stamp

log = logging.getLogger(__name__)

#: In a trial's folder: the `OutsideFile` of each real path.
OUTPUTS_FILE = "outputs.json"
#: A larger file counts as a table only if Python has appended to it.
MAX_COMPARED_B = 2**26
#: A first line without a field that is a number, and with more to follow.
_HEADER = re.compile(rb"(?!.*(?<![^\s,;|=:])[-+.]?\d[\d.eE+-]*(?![^\s,;|}])).*\n(?=.)")


@dataclasses.dataclass
class OutsideFile:
    """A file with a ``checksum``, or else a table whose rows begin at ``start`` in the trial's version."""

    checksum: str = ""
    start: int = 0
    is_settled: bool = False
    modified_ns: int | None = None  # of the published file
    size_B: int | None = None  # of the table before the rows were added, once that has begun


def hash_content(path: str) -> str:
    """Return the checksum of a file, or the target of a link."""
    if os.path.islink(path):
        return os.readlink(path)
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def describe_output(source: str, path: str, *, appended_at: int | None, is_replaced: bool) -> OutsideFile:
    """Return what a trial's version of a path is. Python has ``appended_at`` an offset, and may have begun it anew."""
    size_B = (read_stamp(path) or (0,))[0]
    has_columns = path.endswith((".csv", ".tsv"))
    may_have_rows = size_B or appended_at is not None or has_columns or path.endswith(".jsonl")
    if may_have_rows and not os.path.islink(source) and size_B < os.path.getsize(source) < MAX_COMPARED_B:
        own = Path(source).read_bytes()
        start = size_B or appended_at or (header.end() if has_columns and (header := _HEADER.match(own)) else 0)
        # A script that finds no table may write the header and its one row together.
        is_begun = not size_B and (appended_at is not None or own.count(b"\n", start) == 1)
        if (is_begun or (size_B and own[:start] == Path(path).read_bytes())) and own[start - 1 : start] in (b"", b"\n"):
            return OutsideFile(start=start)
    if size_B and appended_at is not None and not is_replaced:  # the user may have edited it meanwhile
        return OutsideFile(start=appended_at)
    return OutsideFile(checksum=hash_content(source))


class TrialOutputs:
    """The files of the attempt in the folder ``trial``. Each that is not at its real path is in its ``elsewhere/``."""

    def __init__(self, trial: Path) -> None:
        self._trial = trial
        self.files: dict[str, OutsideFile] = {}
        with contextlib.suppress(FileNotFoundError, NotADirectoryError, ValueError, TypeError):
            self.files = {path: OutsideFile(**x) for path, x in json.loads((trial / OUTPUTS_FILE).read_bytes()).items()}

    def locate(self, path: str) -> str:
        """Return where the trial's folder keeps its version of a real path."""
        return f"{self._trial / ELSEWHERE}{path}"

    def store(self) -> None:
        """Write the list of the files, if there are any."""
        if self.files:
            with files.open_atomic(self._trial / OUTPUTS_FILE) as file:
                json.dump({path: vars(x) for path, x in self.files.items()}, file)

    def publish(self, part: str = "") -> None:
        """Publish the files that have ``part`` in their path. The trial's record notes those that have to stay."""
        waiting = {path: x for path, x in self.files.items() if part in path and not x.is_settled}
        notes = {}
        for path, file in waiting.items():
            try:
                self._place(path, file) if file.checksum else self._add_rows(path, file)
                file.is_settled = True
            except OSError as e:
                file.is_settled = isinstance(e, FileExistsError)  # the next command tries the others again
                notes[e.errno] = (
                    f"{os.path.dirname(path)} has not taken all files of the trials ({e.strerror}). The rest is in "
                    f"each one's {ELSEWHERE}/." + " Put {trial} into the path, or use --shared." * file.is_settled
                )
        if notes and (record := read_record(self._trial)):
            dataclasses.replace(record, notes=list(dict.fromkeys([*record.notes, *notes.values()]))).store(self._trial)
        if waiting:
            self.store()

    def _place(self, path: str, file: OutsideFile) -> None:
        if os.path.lexists(source := self.locate(path)):
            if _has_content(path, file):
                return
            place_new_file(source, path)
        with contextlib.suppress(FileNotFoundError):
            file.modified_ns = os.lstat(path).st_mtime_ns

    def _add_rows(self, path: str, file: OutsideFile) -> None:
        own, size_B = Path(self.locate(path)).read_bytes(), (read_stamp(path) or (0,))[0]
        if size_B:
            with open(path, "rb") as table:
                if table.read(len(header := own[: file.start].partition(b"\n")[0].rstrip())) != header:
                    raise FileExistsError(0, "a table has other columns")
            if file.size_B is not None and b"\n" + own[file.start :] in b"\n" + Path(path).read_bytes():
                return  # a command was killed after it had added them
        file.size_B = size_B
        self.store()
        os.makedirs(os.path.dirname(path), exist_ok=True)
        with open(path, "ab") as end:
            end.write(own[file.start * bool(size_B) :])

    def withdraw(self) -> None:
        """Take back what is still as the trial has published it."""
        for file in self.files.values():
            file.is_settled = False  # so that the trial is published again if this command gets no further
        self.store()
        for path, file in self.files.items():
            try:
                if file.size_B is not None:
                    self._remove_rows(path, file)
                elif not os.path.lexists(source := self.locate(path)) and _has_content(path, file):
                    place_new_file(path, source)
            except (OSError, ValueError) as e:
                log.warning("%s may keep what %s has written (%s)", path, self._trial.name, e)
            file.size_B = None
        self.store()

    def _remove_rows(self, path: str, file: OutsideFile) -> None:
        own, table = Path(self.locate(path)).read_bytes(), Path(os.path.realpath(path))
        if not table.exists() or not (rows := own[file.start :]):
            return
        if (content := table.read_bytes()) == own and not file.size_B:
            return table.unlink()
        if (at := (b"\n" + content).rfind(b"\n" + rows)) < 0:
            raise ValueError("its rows have been edited")
        with files.atomic_path(table) as new:
            new.write_bytes(content[:at] + content[at + len(rows) :])
            shutil.copymode(table, new)


def _has_content(path: str, file: OutsideFile) -> bool:
    return (os.path.islink(path) or os.path.isfile(path)) and hash_content(path) == file.checksum


def publish_trials(folder: SweepFolder) -> None:
    """Publish all that waits, once no trial runs."""
    for name in sorted(os.listdir(folder.trials), key=lambda x: (len(x), x)):
        TrialOutputs(folder.trials / name).publish()


def iter_published(folder: SweepFolder) -> Iterator[str]:
    """Yield the published files that another trial might take for its own, unless the user has changed them."""
    for trial in folder.trials.iterdir():
        for path, file in TrialOutputs(trial).files.items():
            with contextlib.suppress(OSError):
                yield from [path] * (trial.name not in path and os.lstat(path).st_mtime_ns == file.modified_ns)
