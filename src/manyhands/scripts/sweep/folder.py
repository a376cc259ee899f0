"""The folder of a sweep, which many machines may write to at once.

    sweep.json       the `ScriptSweep`
    running/NAME.*/  an attempt that is under way
    trials/NAME/     a trial's ``result.json``, ``output.log`` and ``files/``
    earlier/NAME.N/  attempts that were interrupted or replaced

An attempt enters ``trials`` by one rename, which fails if another has. So a trial has one whole result, or none.
"""

import contextlib
import dataclasses
import errno
import itertools
import json
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Literal

from manyhands._internal import files
from manyhands._internal.own_files import is_foreign
from manyhands.errors import BadInput
from manyhands.scripts.sweep.settings import Settings, name_trial
from manyhands.scripts.sweep.sweep import ScriptSweep
from manyhands.scripts.workspace.snapshot import SWEEP_FILE
from manyhands.scripts.workspace.written import collect_files

#: Later formats have only added keys.
FORMAT = 3
RESULT_FILE, OUTPUT_FILE = "result.json", "output.log"
#: In a trial's folder: what its tables and logs have held before it added to them.
BEFORE = "before"


@dataclasses.dataclass(frozen=True, kw_only=True)
class TrialRecord:
    """The content of ``result.json``. A trial without one is ``missing``."""

    settings: Settings
    status: Literal["done", "failed", "missing"]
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


class SweepFolder:
    """Its methods raise OSError. ``shown`` is the path as the user has typed it."""

    def __init__(self, path: str | Path) -> None:
        self.shown = Path(path)
        self.path = Path(os.path.realpath(path))
        self.running = self.path / "running"
        self.trials = self.path / "trials"
        self.earlier = self.path / "earlier"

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
        if record is not None and _try_rename(attempt, self.trials / name_trial(record.settings)):
            return record
        self.set_aside(attempt)
        return None

    def settle_leftovers(self) -> None:
        """Settle the attempts of a command that was killed."""
        for attempt in list(self.running.iterdir()):
            self.settle(attempt)

    def set_aside(self, attempt: Path) -> None:
        """Keep the files of an attempt that does not count."""
        with contextlib.suppress(OSError):
            collect_files(attempt, {}, {})
        name = attempt.stem if attempt.parent.name in (self.running.name, self.earlier.name) else attempt.name
        next(n for n in itertools.count(1) if _try_rename(attempt, self.earlier / f"{name}.{n}"))


def _try_rename(folder: Path, target: Path) -> bool:
    try:
        folder.rename(target)
    except OSError as e:
        if e.errno not in (errno.EEXIST, errno.ENOTEMPTY):
            raise
        return False
    return True
