"""Shows a study's progress: a bar on a terminal, a line for each run elsewhere, nothing without a console."""

import math
import statistics
import time
from collections import Counter
from collections.abc import Callable, Sequence
from datetime import timedelta

from rich.console import Console
from rich.progress import MofNCompleteColumn, RenderableColumn, TimeElapsedColumn
from rich.text import Text

from manyhands._internal.reports.progress_bar import ProgressBar
from manyhands.errors import escape_controls
from manyhands.research.studies.store import Row


class RemainingTimeEstimator:
    """Estimates a study's remaining time from each cell's mean run time; a new cell gets the mean over cells."""

    def __init__(
        self, cells: Sequence[str], clock: Callable[[], float] = time.monotonic, most_s: float | None = None
    ) -> None:
        self._left = Counter(cells)
        self._took: dict[str, list[float]] = {}
        self._clock = clock
        self._began = clock()
        self._end = math.inf if most_s is None else self._began + most_s

    def begin_run(self) -> None:
        """Record the start of a run."""
        self._began = self._clock()

    def end_run(self, cell: str) -> None:
        """Record the end of a run of ``cell``, including any retry."""
        self._took.setdefault(cell, []).append(self._clock() - self._began)
        self._left[cell] -= 1
        self.begin_run()

    def seconds(self) -> float | None:
        """Estimate the seconds until all runs have ended; return None until the first one has."""
        if not self._took:
            return None
        means = {cell: statistics.fmean(times) for cell, times in self._took.items()}
        other = statistics.fmean(means.values())
        total = sum(n_runs * means.get(cell, other) for cell, n_runs in self._left.items())
        return max(0.0, min(self._began + total, self._end) - self._clock())

    def __rich__(self) -> Text:
        seconds = self.seconds()
        shown = "-:--:--" if seconds is None else str(timedelta(seconds=round(seconds)))
        return Text(f"left {shown}", style="progress.remaining")


class StudyProgress:
    """Prints progress before and after each run; ``cells`` has one entry per run. A context manager."""

    def __init__(self, cells: Sequence[str], console: Console | None, most_s: float | None = None) -> None:
        self._runs, self._ended, self._failed = len(cells), 0, 0
        self._left = RemainingTimeEstimator(cells, most_s=most_s)
        self._console = console or Console(quiet=True, force_terminal=False)
        columns = MofNCompleteColumn(), TimeElapsedColumn(), RenderableColumn(self._left)
        self._bar = ProgressBar(self._console, self._runs, *columns)

    def begin_run(self, name: str) -> None:
        """Show that the run ``name`` has started."""
        self._left.begin_run()
        failed = f"{self._failed} failed · " if self._failed else ""
        self._bar.show(description=escape_controls(failed + name))

    def end_run(self, name: str, row: Row) -> None:
        """Show that the run ``name`` has ended with the result ``row``."""
        self._left.end_run(row.cell)
        self._ended += 1
        self._failed += row.status == "failed"
        self._bar.show(completed=self._ended)
        if self._bar.disable:
            width = len(str(self._runs))
            line = f"[{self._ended:{width}}/{self._runs}] {name}: {_describe_outcome(row)}"
            self._console.print(Text(escape_controls(line)), soft_wrap=True)

    def __enter__(self) -> StudyProgress:
        self._bar.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._bar.stop()


def _describe_outcome(row: Row) -> str:
    duration = f"({row.seconds:.1f} s)"
    if row.noise is not None:
        return f"variance of the update {row.noise['variance']:.3g} {duration}"
    if row.measurement is None:
        return f"{row.status}: {row.reason.splitlines()[0] if row.reason else ''}"
    m = row.measurement
    accuracy = f", {100 * m.test_accuracy:.1f} % accuracy" if m.test_accuracy is not None else ""
    disturbance = ", disturbed by other work" if row.noisy else ""
    return f"{1e3 * m.step_s.median:.3g} ms a step{accuracy}{disturbance} {duration}"
