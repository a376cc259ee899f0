"""Shows a sweep's progress on standard error: a line for each result, and on a terminal a bar below them."""

import contextlib
import logging
import math
import sys
from datetime import timedelta

from rich.console import Console
from rich.progress import MofNCompleteColumn, TimeElapsedColumn

from manyhands._internal.reports.formatting import format_number, format_seconds
from manyhands._internal.reports.progress_bar import ProgressBar
from manyhands.errors import escape_controls
from manyhands.scripts.sweep.folder import SweepFolder, TrialRecord
from manyhands.scripts.sweep.metrics import parse_metrics
from manyhands.scripts.sweep.publication import TrialOutputs
from manyhands.scripts.sweep.results import explain_failure
from manyhands.scripts.sweep.runner import TrialQueue
from manyhands.scripts.sweep.settings import format_settings, name_trial
from manyhands.scripts.sweep.sweep import ScriptSweep

log = logging.getLogger(__name__)


class SweepProgress(TrialQueue):
    """The command's own queue, with the trials that are missing. A context manager.

    If the command ``is_owner`` of the folder, a trial's files with its name in their path are published as it ends.
    """

    def __init__(self, sweep: ScriptSweep, folder: SweepFolder, *, is_owner: bool = False) -> None:
        self._is_owner = is_owner
        self.missing = folder.list_missing(sweep)
        super().__init__(self.missing)
        self._sweep = sweep
        self._folder = folder
        self._metrics = parse_metrics(sweep.metrics)
        self._ended = self._failed = 0
        self._total_s = 0.0
        console = Console(stderr=True)
        columns = MofNCompleteColumn(), TimeElapsedColumn()
        # Refreshing by itself would take a thread.
        self._bar = ProgressBar(
            console, len(self.missing), *columns, auto_refresh=False, disable=not console.is_interactive
        )

    def __enter__(self) -> SweepProgress:
        self._bar.start()
        return self

    def __exit__(self, *_: object) -> None:
        with contextlib.suppress(OSError):  # the terminal was closed
            self._bar.stop()

    def note_result(self, record: TrialRecord) -> None:
        """Print a trial's line, and its warnings unless another trial has had them."""
        self._ended += 1
        self._failed += record.status == "failed"
        self._total_s += record.seconds or 0.0
        trial = self._folder.trials / name_trial(record.settings)
        if self._is_owner:
            TrialOutputs(trial).publish(trial.name)
        if record.status == "done":
            values = [
                f"{x.name} {format_number(found.value)}"
                for x in self._metrics
                if (found := x.read(trial, record.settings))
            ]
            outcome = ", ".join([f"done in {format_seconds(record.seconds or 0.0)}", *values])
        else:
            outcome = explain_failure(record, trial)
        settings = format_settings({name: record.settings.get(name, "") for name in self._sweep.grid.names})
        with contextlib.suppress(OSError):
            sys.stderr.write(escape_controls(f"[{self._ended}/{len(self.missing)}] {settings}: {outcome}") + "\n")
        for note in record.notes:
            log.warning("%s", note)

    def note_state(self, held: list[int], limit: int) -> None:
        """Redraw the bar."""
        self.show(len(held))

    def show(self, running: int) -> None:
        """Redraw the bar, with the number of trials that are ``running``."""
        parts = [f"{running} running", *[f"{self._failed} failed"] * bool(self._failed)]
        if self._ended and running:
            rounds = math.ceil((len(self.missing) - self._ended) / running)
            parts.append(f"about {timedelta(seconds=round(rounds * self._total_s / self._ended))} left")
        with contextlib.suppress(OSError):
            self._bar.show(completed=self._ended, description=", ".join(parts), refresh=True)
