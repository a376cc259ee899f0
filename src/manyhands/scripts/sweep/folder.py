"""The folder of a sweep, which many machines may write to at once.

    sweep.json       the `ScriptSweep`
    running/NAME.*/  an attempt that is under way
    trials/NAME/     a trial's ``result.json``, ``output.log`` and ``files/``
    earlier/NAME.N/  attempts that were interrupted or replaced
    paused/NAME      a link to the one of those from which the trial resumes; on a host, it may be a copy

An attempt enters ``trials`` by one rename, which fails if another has. So a trial has one whole result, or none.
"""

import contextlib
import dataclasses
import errno
import itertools
import json
import os
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Literal

from manyhands._internal import files
from manyhands._internal.own_files import is_foreign
from manyhands.errors import BadInput
from manyhands.scripts.sweep.settings import Settings, name_trial
from manyhands.scripts.sweep.sweep import ScriptSweep
from manyhands.scripts.workspace.snapshot import SWEEP_FILE
from manyhands.scripts.workspace.written import CONTROL, Stamp, collect_files, remove_tree

#: Later formats have only added keys.
FORMAT = 3
RUNNING = "running"
RESULT_FILE, OUTPUT_FILE = "result.json", "output.log"
#: In a trial's folder: what its tables and logs have held before it added to them.
BEFORE = "before"
#: There too: ``1/``, ``2/`` and so on, with the output and the logs of the attempts from which it has resumed.
PARTS = "interrupted"
UNFINISHED_FILE, STAMPS_FILE = "unfinished.json", f"{CONTROL}/stamps.json"


@dataclasses.dataclass(frozen=True, kw_only=True)
class TrialRecord:
    """The content of ``result.json``. A trial without one is ``missing``. A search may have ``stopped`` it."""

    settings: Settings
    status: Literal["done", "stopped", "failed", "missing"]
    reason: str = ""
    exit_code: int | None = None
    seconds: float | None = None
    peak_memory_B: int | None = None
    threads: int | None = None
    host: str = ""
    #: Of the code that it has run.
    checksum: str = ""
    notes: Sequence[str] = ()
    #: The fingerprint of each file and variable that it has read, and whether the files were a host's copies.
    inputs: Mapping[str, str] = dataclasses.field(default_factory=dict)
    is_remote: bool = False
    #: Its ``CUDA_VISIBLE_DEVICES``, and whether PyTorch has used those; None if that is unknown.
    gpus: str = ""
    has_used_gpu: bool | None = None
    #: Whether the script has chosen other GPUs than those.
    has_own_gpus: bool = False
    #: From how many interrupted attempts it has resumed. Its ``seconds`` include theirs.
    resumes: int = 0

    def store(self, attempt: Path) -> None:
        """Complete an attempt."""
        with files.open_atomic(attempt / RESULT_FILE) as file:
            json.dump(vars(self), file, indent=2)


def read_record(attempt: Path) -> TrialRecord | None:
    """Return an attempt's result; None if it has no readable one."""
    try:
        return TrialRecord(**json.loads((attempt / RESULT_FILE).read_bytes()))
    except FileNotFoundError, NotADirectoryError, ValueError, TypeError:
        return None


def read_stamps(attempt: Path) -> dict[str, Stamp]:
    """Return those of the copies that a killed attempt has begun with, if it has lived to store them."""
    with contextlib.suppress(OSError, ValueError, TypeError, LookupError):
        return {path: (x[0], x[1]) for path, x in dict(json.loads((attempt / STAMPS_FILE).read_bytes())).items() if x}
    return {}


@dataclasses.dataclass(frozen=True, kw_only=True)
class UnfinishedAttempt:
    """What the next attempt has to know to resume from this one. The fields mean the same as in a `TrialRecord`."""

    checksum: str
    reruns: int
    inputs: Mapping[str, str] = dataclasses.field(default_factory=dict)
    is_remote: bool = False
    seconds: float = 0.0
    resumes: int = 0
    #: The empty folders that it has made, from the current one, and where it has begun to append to files.
    folders: Sequence[str] = ()
    appended: Mapping[str, int] = dataclasses.field(default_factory=dict)

    def store(self, attempt: Path) -> None:
        """Replace the attempt's note."""
        with files.open_atomic(attempt / UNFINISHED_FILE) as file:
            json.dump(vars(self), file)

    @classmethod
    def read(cls, attempt: Path) -> UnfinishedAttempt | None:
        """Return an attempt's note; None if it has no readable one."""
        try:
            return cls(**json.loads((attempt / UNFINISHED_FILE).read_bytes()))
        except FileNotFoundError, NotADirectoryError, ValueError, TypeError:
            return None


class SweepFolder:
    """Its methods raise OSError. ``shown`` is the path as the user has typed it."""

    def __init__(self, path: str | Path) -> None:
        self.shown = Path(path)
        self.path = Path(os.path.realpath(path))
        self.running = self.path / RUNNING
        self.trials = self.path / "trials"
        self.earlier = self.path / "earlier"
        self.paused = self.path / "paused"

    def has_sweep(self) -> bool:
        """Return whether a sweep has been stored here. A run's script may have written a file of the same name."""
        path = self.path / SWEEP_FILE
        return os.path.isfile(path) and not is_foreign(path, "format", "words", may_be_damaged=self.trials.is_dir())

    def read(self) -> ScriptSweep:
        """Return the stored sweep. Raises `BadInput`."""
        try:
            values = dict(json.loads((self.path / SWEEP_FILE).read_bytes()))
            if values.pop("format") not in range(1, FORMAT + 1):
                raise BadInput(f"A newer version of manyhands has written the sweep in {self.shown}. Use that one.")
            return ScriptSweep.from_dict(values)
        except (OSError, ValueError, TypeError, LookupError) as e:
            raise BadInput(f"{self.shown / SWEEP_FILE} is no readable record of a sweep ({e}).") from None

    def store(self, sweep: ScriptSweep) -> None:
        """Write the sweep, and make the folders for its trials."""
        self.path.mkdir(parents=True, exist_ok=True)
        with files.open_atomic(self.path / SWEEP_FILE) as file:
            json.dump({"format": FORMAT, **sweep.as_dict()}, file)
        for folder in self.running, self.trials, self.earlier:
            folder.mkdir(exist_ok=True)

    def get_record(self, settings: Settings) -> TrialRecord:
        """Return the result of a trial."""
        return read_record(self.trials / name_trial(settings)) or TrialRecord(settings=settings, status="missing")

    def list_missing(self, sweep: ScriptSweep) -> list[int]:
        """Return the numbers of the trials that have no folder in `trials`."""
        return [n for n in range(sweep.grid.size) if not os.path.exists(os.path.join(self.trials, sweep.name(n)))]

    def begin(self, name: str) -> Path:
        """Make the folder of a new attempt. Its name is never used again, since a killed one may write on briefly."""
        attempt = self.running / f"{name}.{os.urandom(4).hex()}"
        attempt.mkdir()
        return attempt

    def settle(self, attempt: Path) -> TrialRecord | None:
        """Move an attempt that has ended to its place. Return its result, if that is the trial's first."""
        record = read_record(attempt)
        if record is not None:
            (attempt / UNFINISHED_FILE).unlink(missing_ok=True)
            self.forget_paused(name := name_trial(record.settings))
            if _try_rename(attempt, self.trials / name):
                return record
        self.set_aside(attempt)
        return None

    def settle_leftovers(self, names: Collection[str] | None = None) -> None:
        """Settle the attempts of a command that was killed, or only those of some trials."""
        for attempt in list(self.running.iterdir()):
            if names is None or attempt.stem in names:
                self.settle(attempt)

    def forget_paused(self, name: str) -> None:
        """Let a trial's next attempt start clean."""
        path = self.paused / name
        path.unlink(missing_ok=True) if path.is_symlink() else remove_tree(str(path))

    def set_aside(self, attempt: Path) -> None:
        """Keep the files of an attempt that does not count. If it was interrupted, the next one resumes from them."""
        with contextlib.suppress(OSError):
            collect_files(attempt, read_stamps(attempt), {})
        name = attempt.stem if attempt.parent.name in (self.running.name, self.earlier.name) else attempt.name
        is_resumable = (attempt / UNFINISHED_FILE).exists()
        for target in (self.earlier / f"{name}.{n}" for n in itertools.count(1)):
            if is_resumable and not target.exists():  # first, since a command that is killed now sets it aside again
                self.forget_paused(name)
                self.paused.mkdir(exist_ok=True)
                (self.paused / name).symlink_to(f"../{self.earlier.name}/{target.name}")
            if _try_rename(attempt, target):
                return


def _try_rename(folder: Path, target: Path) -> bool:
    try:
        folder.rename(target)
    except OSError as e:
        if e.errno not in (errno.EEXIST, errno.ENOTEMPTY):
            raise
        return False
    return True
