"""Show a run's progress on standard error: a bar on a terminal, otherwise a periodic line.

Standard output is never touched; it belongs to ``--json``. rich finds out whether there is a terminal, and what it can
show. `Progress.update` is called in the hot loop: it looks at the clock and returns (0.13 µs), and draws at most twice
a second (0.2 ms each).
"""

import logging
import math
import time
from collections import deque
from collections.abc import Callable
from typing import Self, SupportsFloat

from rich.console import Console

from manyhands._internal.reports.formatting import format_duration
from manyhands._internal.reports.progress_bar import ProgressBar

logger = logging.getLogger(__name__)

#: Seconds between drawings of the bar, and between lines where there is none.
BAR_EVERY_S, LINE_EVERY_S = 0.5, 5.0
#: The shown speed is the mean over this many drawings: the last 5 s of a bar.
SPEED_WINDOW = 10


class Progress:
    """Shows epoch, step, loss, samples/s and the time left; on every rank but 0 it shows nothing.

    ``first_step`` is where a resumed run begins, so that speed and time left are those of this process. If it
    ``takes_stderr``, other lines there appear above the bar.
    """

    def __init__(
        self,
        total_steps: int,
        *,
        epochs: int | None = None,
        first_step: int = 0,
        rank: int = 0,
        console: Console | None = None,
        takes_stderr: bool = False,
    ) -> None:
        self._total = total_steps
        self._epochs = epochs
        self._first = first_step
        self._began = time.monotonic()
        self._marks = deque([(self._began, first_step, 0)], maxlen=SPEED_WINDOW)
        self._last: tuple[int, int, int, SupportsFloat] | None = None
        self._console = console or Console(stderr=True)
        # No refreshing thread beside the workers, and the user's own standard output stays where it is.
        self._bar = ProgressBar(
            self._console, total_steps or None, auto_refresh=False, redirect_stdout=False, redirect_stderr=takes_stderr
        )
        self._every_s = LINE_EVERY_S if self._bar.disable else BAR_EVERY_S
        self._next = math.inf
        if rank == 0:
            self._bar.show(description="starting", completed=first_step)
            self._bar.start()
            self._next = self._began + self._every_s

    def update(self, step: int, epoch: int, samples: int, loss: SupportsFloat) -> None:
        """Update the state: ``step`` steps are done, the last of them in ``epoch`` (from 0).

        ``samples`` counts those of this process; a 0-dim tensor as ``loss`` is read only when it is drawn.
        """
        self._last = (step, epoch, samples, loss)
        if time.monotonic() >= self._next:
            self._draw()

    def close(self) -> None:
        """Remove the bar and leave the last state as a line. Further calls do nothing."""
        if self._next == math.inf:
            return
        self._next = math.inf
        self._call_ignoring_io_errors(self._finish)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _draw(self) -> None:
        self._next = time.monotonic() + self._every_s
        self._call_ignoring_io_errors(self._show)

    def _call_ignoring_io_errors(self, show: Callable[[], None]) -> None:
        try:
            show()
        except (OSError, ValueError) as e:  # a closed pipe or file; nobody reads it any more
            self._next = math.inf
            logger.debug("progress is no longer shown: %s", e)

    def _show(self) -> None:
        if self._last is None:
            return
        step, epoch, samples, loss = self._last
        now = time.monotonic()
        then, step_then, samples_then = self._marks[0]
        self._marks.append((now, step, samples))
        elapsed_s = max(now - then, 1e-9)
        left_s = (self._total - step) * elapsed_s / max(step - step_then, 1e-9)
        state = self._format_status(step, epoch, float(loss), (samples - samples_then) / elapsed_s)
        text = f"{state}  {format_duration(left_s)} left" if self._total and step > step_then else state
        if self._bar.disable:
            self._print_line(text)
        else:
            self._bar.show(completed=step, description=text, refresh=True)

    def _finish(self) -> None:
        self._bar.stop()
        if self._last is not None:
            step, epoch, samples, loss = self._last
            elapsed_s = max(time.monotonic() - self._began, 1e-9)
            shown = (
                None if math.isfinite(float(loss)) else float(loss)
            )  # one batch's loss would be taken for the result
            status = self._format_status(step, epoch, shown, samples / elapsed_s)
            self._print_line(f"{status}  {format_duration(elapsed_s)} taken")

    def _format_status(self, step: int, epoch: int, loss: float | None, samples_per_s: float) -> str:
        of_epochs = "" if self._epochs is None else f"/{self._epochs}"
        of_steps = f"/{self._total:,}" if self._total else ""  # 0: unknown
        position = f"epoch {epoch + 1}{of_epochs}  step {step:,}{of_steps}"
        position += "" if loss is None else f"  loss {loss:.4g}"
        return f"{position}  {format_rate(samples_per_s)} samples/s"

    def _print_line(self, text: str) -> None:
        self._console.file.write(text + "\n")
        self._console.file.flush()


class SampleProgress(Progress):
    """Shows how many samples a trained model has answered. A short command shows nothing."""

    def __init__(self, *, is_shown: bool = True) -> None:
        super().__init__(0, rank=int(not is_shown), takes_stderr=True)

    def count(self, done: int, total: int = 0) -> None:
        """Update the number of samples that are done, and that of all if it is known."""
        if total != self._total:
            self._bar.show(total=total)
        self._total = total
        self.update(done, 0, done, 0.0)

    def _finish(self) -> None:
        self._last = None
        super()._finish()

    def _format_status(self, step: int, epoch: int, loss: float | None, samples_per_s: float) -> str:
        of_all = f"/{self._total:,}" if self._total else ""
        return f"{step:,}{of_all} samples  {format_rate(samples_per_s)} samples/s"


def format_rate(rate: float) -> str:
    """Format a speed as an integer, or with two digits if it is low."""
    return f"{rate:,.0f}" if rate >= 10 else f"{rate:.2g}"
