"""The options and the results that the benchmarks of `trainings` share."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Collection, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import torch

from benchmarks.gpu.trainings import TRAININGS
from benchmarks.harness import results
from benchmarks.harness.measure import Spread
from benchmarks.harness.reporting import ROOT, describe_machine, parse_names

DEVICE = "cuda" if torch.cuda.is_available() else "cpu"


def make_parser(description: str, trainings: Collection[str], candidates: Collection[str]) -> argparse.ArgumentParser:
    """Return a parser whose defaults are these trainings and candidates."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    for flag, known, default in (("--trainings", TRAININGS, trainings), ("--candidates", candidates, candidates)):
        parser.add_argument(flag, type=partial(parse_names, known), default=list(default), help=",".join(known))
    parser.add_argument("--out", type=Path, default=ROOT / "gpu-results", help="a folder (default: gpu-results)")
    parser.add_argument("--quick", action="store_true", help="tiny sizes, also on a CPU; the figures mean nothing")
    return parser


class Results:
    """A table that is printed and saved row by row: as NAME.md, and as NAME.json for ``benchmarks/results``."""

    def __init__(self, name: str, options: argparse.Namespace, columns: Mapping[str, Callable[[float], str]]) -> None:
        if DEVICE != "cuda" and not options.quick:
            sys.exit(f"No CUDA device is visible to torch {torch.__version__}. Only --quick runs without one.")
        self._name, self._folder, self._columns = name, options.out, columns
        self.figures: dict[str, dict[str, Any]] = {}
        self.logs = options.out.resolve() / name
        self.logs.mkdir(parents=True, exist_ok=True)
        self._machine = describe_machine()
        if DEVICE == "cuda":
            self._machine["processor"] += f", and an {torch.cuda.get_device_name()}"
        self._lines = [f"| training | {' | '.join(columns)} |", "|---" * (len(columns) + 1) + "|"]
        print(f"{self._machine['cores']} cores of {self._machine['processor']}; torch {torch.__version__}")
        print(*self._lines, sep="\n", flush=True)

    def add(self, title: str, figures: dict[str, Any]) -> None:
        """Add a row. A figure is a number, a spread or a text."""
        self.figures[title] = figures
        cells = (_format_cell(figures.get(key, ""), form) for key, form in self._columns.items())
        self._lines.append(f"| {title} | {' | '.join(cells)} |")
        print(self._lines[-1], flush=True)
        (self._folder / f"{self._name}.md").write_text(self.format_table(), encoding="utf-8")
        results.store(self._name, self._machine, self.figures, self._folder)

    def format_table(self) -> str:
        """Return all rows as Markdown."""
        return "\n".join([*self._lines, ""])


def _format_cell(value: float | Spread | str, form: Callable[[float], str]) -> str:
    return value if isinstance(value, str) else form(value.median if isinstance(value, Spread) else value)
