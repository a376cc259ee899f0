"""Prints a benchmark's rows as they come, writes them as JSON, and parses the options that all benchmarks share."""

from __future__ import annotations

import argparse
import importlib.metadata
import json
import os
import platform
import re
import shlex
import statistics
import subprocess
import sys
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Literal

from benchmarks.harness.measure import Rounds, Spread

ROOT = Path(__file__).resolve().parents[2]


@dataclass(frozen=True)
class Target:
    """A performance goal, and the measured value."""

    what: str
    value: Spread
    sense: Literal["≥", "≤"]
    target: float
    unit: str = ""  # "", "µs", "%" …

    @property
    def reached(self) -> bool:
        """Whether the median meets the goal."""
        return self.value.median >= self.target if self.sense == "≥" else self.value.median <= self.target

    def line(self) -> str:
        """Format the goal and its result as one line."""
        unit = f" {self.unit}" if self.unit else ""
        asked = f"target {self.sense} {self.target:g}{unit}  {'pass' if self.reached else 'MISS'}"
        return f"{_format_value(self.what, self.value, unit)}   {asked}"


def _format_value(what: str, value: Spread, unit: str = "") -> str:
    spread = f"{value.p10:.3g} – {value.p90:.3g}"
    return f"  {what:<52}{value.median:>9.3g}{unit:<3} {spread:>17}"


@dataclass
class Report:
    """Rows and targets of one benchmark, printed as they come and written as JSON at the end."""

    name: str
    rows: list[dict[str, Any]] = field(default_factory=list)
    targets: list[Target] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    machine: dict[str, Any] = field(default_factory=lambda: describe_machine())
    #: What `results.store` keeps: by row and quantity, a number, a text, or a median with its p10 and p90.
    figures: dict[str, dict[str, Any]] = field(default_factory=dict)

    def __post_init__(self) -> None:
        facts = self.machine
        print(f"{facts['processor']}, {facts['cores']} cores, {facts['system']}; load {facts['load']}")
        print(", ".join(f"{k} {v}" for k, v in facts["versions"].items()) + f"; commit {facts['commit']}")
        print(f"command: {facts['command']}")

    def row(
        self,
        title: str,
        rounds: Rounds,
        targets: Sequence[Target] = (),
        figures: Mapping[str, Spread] | None = None,
        **facts: Any,
    ) -> None:
        """Add a row of candidates with its targets, and further ``figures`` that have no target."""
        self.heading(title)
        for name in rounds.every[0].seconds:
            median, p10, p90 = rounds.seconds(name)
            print(f"  {name:<52}{format_time(median):>12} {format_time(p10) + ' – ' + format_time(p90):>25}")
        steady = sum(r.steady for r in rounds.every)
        pings = [s for r in rounds.used for s in r.ping_pong_s if s is not None]
        state = f"ping-pong {format_time(statistics.median(pings))}, " if pings else ""
        took = statistics.median([r.others for r in rounds.used])
        print(f"  [{len(rounds.used)} of {len(rounds.every)} rounds count, {steady} steady; {state}others {took:.0%}]")
        self.rows.append(
            {
                "row": title,
                **facts,
                "seconds": {n: rounds.seconds(n)._asdict() for n in rounds.every[0].seconds},
                "figures": {what: value._asdict() for what, value in (figures or {}).items()},
                "rounds": [asdict(r) | {"steady": r.steady} for r in rounds.every],
            }
        )
        self.record(title, {name: rounds.seconds(name) for name in rounds.every[0].seconds} | dict(figures or {}))
        for what, value in (figures or {}).items():
            print(_format_value(what, value), flush=True)
        self.ask(title, targets)

    def record(self, row: str, figures: Mapping[str, Any]) -> None:
        """Add figures to a row without printing them."""
        self.figures.setdefault(row, {}).update(figures)

    def heading(self, title: str) -> None:
        """Print a heading."""
        print(f"\n{title}")

    def ask(self, row: str, targets: Sequence[Target]) -> None:
        """Print and record the targets of a row."""
        for t in targets:
            print(t.line(), flush=True)
            self.record(row, {t.what: t.value})
            self.targets.append(Target(f"{row}: {t.what}", t.value, t.sense, t.target, t.unit))

    def note(self, text: str) -> None:
        """Add a note that a reader of the results needs."""
        print(f"  note: {text}")
        self.notes.append(text)

    def finish(self, path: Path | None) -> None:
        """Count the targets and write the JSON: to a file, or to ``<name>.json`` in a folder."""
        reached = sum(t.reached for t in self.targets)
        if self.targets:
            print(f"\n{self.name}: {reached} of {len(self.targets)} targets reached")
        if path is None:
            return
        if path.is_dir():
            path /= f"{self.name}.json"
        document = {
            "benchmark": self.name,
            "machine": self.machine,
            "load_after": _load(),
            "notes": self.notes,
            "figures": self.figures,
            "rows": self.rows,
            "targets": [{**asdict(t), "value": t.value._asdict(), "reached": t.reached} for t in self.targets],
        }
        path.write_text(json.dumps(document, indent=1, ensure_ascii=False) + "\n")


def format_time(seconds: float) -> str:
    """Format a time with the unit that suits it."""
    if seconds >= 10:
        return f"{seconds:.4g} s"
    return f"{seconds * 1e6:.3g} µs" if seconds < 999.5e-6 else f"{seconds * 1e3:.4g} ms"


def describe_machine(*rivals: str) -> dict[str, Any]:
    """Describe the machine and the package versions; ``rivals`` names further packages."""
    said = subprocess.run(["git", "rev-parse", "--short", "HEAD"], cwd=ROOT, capture_output=True, text=True)
    return {
        "processor": _describe_processor(),
        "cores": len(os.sched_getaffinity(0)),
        "system": platform.platform(),
        "load": _load(),
        "versions": {name: _version(name) for name in ("manyhands", "torch", "numpy", "mpi4py", "mpich", *rivals)}
        | {"python": platform.python_version()},
        "commit": said.stdout.strip() or "unknown",
        "command": shlex.join(["python", *sys.orig_argv[1:]]),
        "date": time.strftime("%Y-%m-%d %H:%M:%S %z"),
    }


def _describe_processor() -> str:
    """Return the processor's name and its widest instructions, and its clock if the name does not identify it."""
    cpuinfo = Path("/proc/cpuinfo")
    lines = cpuinfo.read_text().split("\n\n")[0].splitlines() if cpuinfo.exists() else []
    facts = {key.strip(): value.strip() for key, _, value in (line.partition(":") for line in lines)}
    name = re.sub(r"\(R\)|\(TM\)| Processor", "", facts.get("model name", platform.processor()))
    if "cpu MHz" in facts and not re.search(r"\d", name):
        name += f" at {float(facts['cpu MHz']) / 1000:.1f} GHz"
    units = {"amx_tile": "AMX", "avx512f": "AVX-512", "avx2": "AVX2"}
    return next((f"{name} with {unit}" for flag, unit in units.items() if flag in facts.get("flags", "").split()), name)


def _version(package: str) -> str:
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return "missing"


def _load() -> float:
    return round(os.getloadavg()[0], 2)


def arguments(description: str, **more: str) -> argparse.Namespace:
    """Parse the options that all benchmarks share, and ``more``, which maps flags to their help."""
    parser = argparse.ArgumentParser(description=description.split("\n", 1)[0])
    parser.add_argument("--quick", action="store_true", help="a smoke run: few and short bursts, figures mean nothing")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write everything there; a folder: one file each")
    parser.add_argument("--rounds", type=int, help="how often every candidate gets its turn")
    for flag, text in more.items():
        parser.add_argument(f"--{flag}", help=text)
    return parser.parse_args()


def print_table(lines: Sequence[Sequence[str]]) -> None:
    """Print a Markdown table whose first line is the header."""
    header, *body = lines
    print()
    for cells in (header, ["---"] * len(header), *body):
        print(f"| {' | '.join(cells)} |")


def parse_names(known: Collection[str], text: str) -> list[str]:
    """Split a list at its commas, and reject unknown names."""
    names = text.split(",")
    if unknown := [name for name in names if name not in known]:
        raise argparse.ArgumentTypeError(f"unknown: {', '.join(unknown)}; choose from {', '.join(known)}")
    return names
