"""The page that the parts of ``make gpu`` write, in the form of docs/results.md, and how they time calls on a GPU."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from benchmarks.gpu.operators import timed
from benchmarks.harness.measure import Rounds, Spread, alternate


@dataclass(frozen=True)
class Page:
    """A Markdown results file that is written row by row, and the settings of its measurements."""

    path: Path
    rounds: int
    quick: bool

    def write(self, line: str) -> None:
        """Add a line."""
        with self.path.open("a", encoding="utf-8") as file:
            print(line, file=file)

    def table(self, *columns: str) -> None:
        """Begin a table."""
        self.write("")
        self.row(*columns)
        self.write("|---" * len(columns) + "|")

    def row(self, *cells: str) -> None:
        """Add a row to the table."""
        self.write("| " + " | ".join(cell.replace("|", "/") for cell in cells) + " |")

    def compare(self, calls: Mapping[str, Callable[[], object]]) -> Rounds:
        """Time the calls in alternating rounds, synchronizing the GPU before and after each burst."""
        candidates = {name: partial(timed, call, contextlib.nullcontext) for name, call in calls.items()}
        return alternate(candidates, lambda: None, rounds=self.rounds, burst_s=0 if self.quick else 0.05, least=1)


def ratio(value: Spread) -> str:
    """Format a median with its spread."""
    return f"{value.median:.2f} ({value.p10:.2f}–{value.p90:.2f})"
