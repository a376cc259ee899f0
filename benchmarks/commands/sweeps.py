"""Eight seeds of your own programs, from the command to its exit: a shell's loop, xargs and `manyhands sweep`.

The TOML file is as for `benchmarks.engine.programs`, with ``{seed}`` in each command. The loop runs one seed after the
other on all cores, and xargs one on each core with one thread. All three run in alternating slices.

    python -m benchmarks.commands.sweeps FILE [--json FILE]
"""

from __future__ import annotations

import argparse
import os
import shlex
import statistics
import sys
import tempfile
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from benchmarks.harness.reporting import Report
from benchmarks.harness.stopwatch import Command, alternate

SEEDS = 8
RIVALS = "loop", "xargs"


def time_seeds(program: Mapping[str, Any], root: Path) -> dict[str, float]:
    """Return the time of each candidate, and the rivals' over ours."""
    line, folder = f"{shlex.quote(sys.executable)} {program['command']}", root / program.get("folder", ".")
    variables = {"PYTHONDONTWRITEBYTECODE": "", **program.get("variables", {})}
    loop = f"for seed in $(seq {SEEDS}); do {line.replace('{seed}', '${seed}')}; done"
    xargs = f"seq {SEEDS} | OMP_NUM_THREADS=1 xargs -P {len(os.sched_getaffinity(0))} -I {{seed}} {line}"
    with tempfile.TemporaryDirectory() as out:
        ours = [sys.executable, "-m", "manyhands", "sweep", f"--out={out}", f"--over=seed=1..{SEEDS}"]
        gain = program.get("expected_speedup", 1.0)
        commands = {
            "loop": Command(["sh", "-ec", loop], variables, 1.7 * gain, folder),
            "xargs": Command(["sh", "-ec", xargs], variables, gain, folder),
            "ours": Command([*ours, *shlex.split(program["command"])], variables, 1.0, folder),
        }
        timings = alternate(commands, waits=False)
    for name, timing in timings.items():
        if timing.status:
            raise SystemExit(f"{name} has failed:\n{timing.output[-3000:]}")
    times_s = {name: timing.command_s for name, timing in timings.items()}
    return times_s | {f"{name} / ours": times_s[name] / times_s["ours"] for name in RIVALS}


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("file", type=Path)
    parser.add_argument("--json", type=Path, metavar="FILE", help="write all measurements there")
    options, report = parser.parse_args(), Report("sweeps")

    def show(title: str, figures: Mapping[str, float]) -> None:
        report.record(title, figures)
        print(f"{title}: {'; '.join(f'{name} {x:.2f}' for name, x in figures.items())}", flush=True)

    for title, program in tomllib.loads(options.file.read_text(encoding="utf-8")).items():
        show(title, time_seeds(program, options.file.resolve().parent))
    rows, ratios = report.figures.values(), [f"{name} / ours" for name in RIVALS]
    show("geometric mean", {name: statistics.geometric_mean(row[name] for row in rows) for name in ratios})
    report.finish(options.json)


if __name__ == "__main__":
    main()
