"""The progress bar of trainings, studies, sweeps and calibrations."""

from typing import Any

from rich.console import Console
from rich.progress import BarColumn, Progress, ProgressColumn, TextColumn


class ProgressBar(Progress):
    """A bar, then ``columns``, then a description. It is drawn only on a terminal, and disappears when it stops.

    ``options`` are those of rich's `Progress`.
    """

    def __init__(self, console: Console, total: float | None, *columns: ProgressColumn, **options: Any) -> None:
        options.setdefault("disable", not console.is_terminal or console.is_dumb_terminal)
        description = TextColumn("{task.description}", markup=False)
        super().__init__(BarColumn(bar_width=20), *columns, description, console=console, transient=True, **options)
        self._task = self.add_task("", total=total)

    def show(self, **fields: Any) -> None:
        """Change ``description``, ``completed`` or ``total``; with ``refresh``, draw the bar at once."""
        self.update(self._task, **fields)

    def stop(self) -> None:
        """Remove the bar. Unlike rich, print no empty line where none was drawn."""
        if not self.disable:
            super().stop()
