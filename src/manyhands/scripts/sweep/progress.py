"""Shows a sweep's progress on standard error: a line for each result, and on a terminal a bar below them.

It also shows other commands that the sweep runs, and starts the process that keeps ``report.html`` up to date.
"""

import contextlib
import logging
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta

from rich.console import Console
from rich.progress import MofNCompleteColumn, TimeElapsedColumn

from manyhands._internal.reports.formatting import format_number, format_seconds
from manyhands._internal.reports.progress_bar import ProgressBar
from manyhands.errors import escape_controls
from manyhands.scripts.sweep.folder import SweepFolder, TrialRecord
from manyhands.scripts.sweep.metrics import parse_metrics
from manyhands.scripts.sweep.presence import CommandPresence, estimate_left_s
from manyhands.scripts.sweep.publication import TrialOutputs
from manyhands.scripts.sweep.results import explain_failure
from manyhands.scripts.sweep.runner import TrialQueue
from manyhands.scripts.sweep.settings import format_settings, name_trial
from manyhands.scripts.sweep.sweep import ScriptSweep

log = logging.getLogger(__name__)

#: A sweep that ends sooner gets only its final page, since the first one takes seconds of a core.
FIRST_PAGE_AFTER_S = 30.0
PAGE_EXIT_TIMEOUT_S = 2.0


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
        self._presence = CommandPresence(folder)
        self._page_at = time.monotonic() + FIRST_PAGE_AFTER_S
        self._page_writer: subprocess.Popen[bytes] | None = None
        console = Console(stderr=True)
        columns = MofNCompleteColumn(), TimeElapsedColumn()
        # Refreshing by itself would take a thread.
        self._bar = ProgressBar(
            console, self.count_total(), *columns, auto_refresh=False, disable=not console.is_interactive
        )

    def count_total(self) -> int:
        """Return how many trials this command runs."""
        return len(self.missing)

    def iter_rounds(self, size: int, should_stop: Callable[[], bool]) -> Iterator[None]:
        """Yield whenever `missing` has trials for hosts or Slurm. Those of a grid are known at once."""
        yield

    def __enter__(self) -> SweepProgress:
        self._presence.begin()
        self._bar.start()
        return self

    def __exit__(self, error: type[BaseException] | None, *_: object) -> None:
        self._presence.end()
        # After an error no report may follow, so the writer stays to end the page's reloading, as after a kill.
        if (writer := self._page_writer) is not None and error is None:
            with writer, contextlib.ExitStack() as stack, contextlib.suppress(subprocess.TimeoutExpired):
                stack.callback(writer.kill)
                writer.terminate()
                writer.wait(PAGE_EXIT_TIMEOUT_S)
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
        if record.status != "failed":
            values = [
                f"{x.name} {format_number(found.value)}"
                for x in self._metrics
                if (found := x.read(trial, record.settings))
            ]
            verb = "done in" if record.status == "done" else "stopped after"
            outcome = ", ".join([f"{verb} {format_seconds(record.seconds or 0.0)}", *values])
        else:
            outcome = explain_failure(record, trial)
        settings = format_settings({name: record.settings.get(name, "") for name in self._sweep.grid.names})
        with contextlib.suppress(OSError):
            sys.stderr.write(escape_controls(f"[{self._ended}/{self.count_total()}] {settings}: {outcome}") + "\n")
        for note in record.notes:
            log.warning("%s", note)

    def note_state(self, held: list[int], limit: int) -> None:
        """Redraw the bar."""
        self.show(len(held), held)

    def show(self, running: int, held: Sequence[int] = ()) -> None:
        """Redraw the bar, with the number of trials that are ``running``. Those are the ``held`` ones, if known."""
        self._presence.note(running, held)
        if self._page_writer is None and self._presence.is_held and time.monotonic() >= self._page_at:
            self._start_page_writer()
        parts = [f"{running} running", *[f"{self._failed} failed"] * bool(self._failed)]
        if self._ended and running:
            waiting = self.count_total() - self._ended - running
            left_s = estimate_left_s(self._total_s / self._ended, [None] * running, waiting)
            parts.append(f"about {timedelta(seconds=round(left_s))} left")
        with contextlib.suppress(OSError):
            self._bar.show(completed=self._ended, description=", ".join(parts), refresh=True)

    def _start_page_writer(self) -> None:
        """Leave the page to another process, since its charts need NumPy, which starts threads."""
        self._page_at += FIRST_PAGE_AFTER_S  # in case it cannot start
        with contextlib.suppress(OSError):
            self._page_writer = subprocess.Popen(
                [sys.executable, "-P", "-m", f"{__package__}.live_page", self._folder.path],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                env=os.environ | {"OMP_NUM_THREADS": "1"},
                start_new_session=True,
            )
