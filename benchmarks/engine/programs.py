"""Your own programs from the command to its exit, without manyhands and with it.

A TOML file has a table for each program, whose name is its title:

    ["PyTorch's examples, VAE"]
    folder = "examples/vae"         # from the file's own folder
    command = "main.py --epochs 3"  # what follows python
    variables = { PYTHONPATH = ".." }
    workers = 2                     # then torchrun against manyhands run; otherwise python against manyhands accelerate
    expected_speedup = 2.5          # makes the slices such that both end together

The two commands run in alternating slices (see `harness.stopwatch`) and in the same folder, so they must not need each
other's files to stay. Memory is the peak resident set of the largest process.

    python -m benchmarks.engine.programs FILE [--only TEXT] [--json FILE]
"""

from __future__ import annotations

import argparse
import re
import shlex
import statistics
import sys
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from benchmarks.harness.reporting import Report
from benchmarks.harness.stopwatch import Command, alternate

#: Runs its arguments, and prints their peak memory.
PARENT = """import os, sys
_, status, usage = os.wait4(os.spawnv(os.P_NOWAIT, sys.argv[1], sys.argv[1:]), 0)
print("\\npeak_kB", usage.ru_maxrss)
sys.exit(os.waitstatus_to_exitcode(status))"""


def time_program(program: Mapping[str, Any], root: Path) -> dict[str, float]:
    """Return a program's figures; raise `RuntimeError` with its output if it fails."""
    tools, workers = Path(sys.executable).parent, str(program.get("workers", ""))
    starts = {
        "plain": [tools / "torchrun", "--standalone", "--nproc-per-node", workers] if workers else [sys.executable],
        "ours": [tools / "manyhands", *(["run", "--workers", workers] if workers else ["accelerate"])],
    }
    commands = {
        name: Command(
            [sys.executable, "-S", "-c", PARENT, *start, *shlex.split(program["command"])],
            {"PYTHONHASHSEED": "0", "PYTHONDONTWRITEBYTECODE": "", **program.get("variables", {})},
            expected_s=program.get("expected_speedup", 1.0) if name == "plain" else 1.0,
            folder=root / program.get("folder", "."),
        )
        for name, start in starts.items()
    }
    plain, ours = timings = alternate(commands, waits=False).values()
    if failed := [timing.output[-3000:] for timing in timings if timing.status]:
        raise RuntimeError(failed[0])
    plain_kB, our_kB = (int(re.findall(r"^peak_kB (\d+)", timing.output, re.MULTILINE)[-1]) for timing in timings)
    *_, (replayed, steps) = ("0", "0"), *re.findall(r"(\d+) of (\d+) steps", ours.output.replace(",", ""))
    return {
        "plain": plain.command_s,
        "ours": ours.command_s,
        "plain / ours": plain.command_s / ours.command_s,
        "replayed": int(replayed) / max(int(steps), 1),
        "memory, ours / plain": our_kB / plain_kB,
    }


def main() -> int:
    """Measure and print; return 1 if a program has failed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("file", type=Path)
    parser.add_argument("--only", default="", help="programs whose title contains this")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write all measurements there")
    options, report = parser.parse_args(), Report("programs")
    programs = tomllib.loads(options.file.read_text(encoding="utf-8"))
    for title, program in programs.items():
        if options.only in title:
            try:
                report.record(title, figures := time_program(program, options.file.parent))
                print(f"{title}: {', '.join(f'{name} {x:.2f}' for name, x in figures.items())}", flush=True)
            except RuntimeError as error:
                report.note(f"{title} has failed:\n{error}")
            report.finish(options.json)
    if speedups := [figures["plain / ours"] for figures in report.figures.values()]:
        report.record("geometric mean", {"plain / ours": (mean := statistics.geometric_mean(speedups))})
        print(f"geometric mean of {len(speedups)}: {mean:.2f}×")
    report.finish(options.json)
    return int(bool(report.notes))


if __name__ == "__main__":
    sys.exit(main())
