"""Your own programs from the command to its exit, without manyhands and with it.

A TOML file has a table for each program, whose name is its title:

    ["PyTorch's examples, VAE"]
    folder = "examples/vae"         # from the file's own folder
    command = "main.py --epochs 3"  # what follows python
    variables = { PYTHONPATH = ".." }
    workers = 2                     # then torchrun against manyhands run; otherwise python against manyhands accelerate
    options = "--cuda-as-cpu"       # of manyhands
    port = "examples/vae-for-cpu"   # then "plain" is the same command in this folder, under manyhands without options
    loss = 'loss ([0-9.]+)'         # finds the losses in both outputs, for their largest relative difference
    expected_speedup = 2.5          # makes the slices such that both end together

The commands run in alternating slices (see `harness.stopwatch`) and in the same folder, so they must not need each
other's files to stay. Memory is the peak resident set of the largest process.

    python -m benchmarks.engine.programs FILE [--only TEXT] [--record-modes] [--estimate 1.2] [--json FILE]
"""

from __future__ import annotations

import argparse
import math
import re
import shlex
import statistics
import sys
import tomllib
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.harness.reporting import Report
from benchmarks.harness.stopwatch import Command, Timing, alternate

#: Runs its arguments, and prints their peak memory.
PARENT = """import os, sys
_, status, usage = os.wait4(os.spawnv(os.P_NOWAIT, sys.argv[1], sys.argv[1:]), 0)
print("\\npeak_kB", usage.ru_maxrss)
sys.exit(os.waitstatus_to_exitcode(status))"""
#: The candidates of --record-modes, each named after its value of MANYHANDS_RECORD.
RECORD_MODES = ("always", "never")


def _list_variables(program: Mapping[str, Any]) -> dict[str, str]:
    return {"PYTHONHASHSEED": "0", "PYTHONDONTWRITEBYTECODE": "", **program.get("variables", {})}


def run_program(
    program: Mapping[str, Any], root: Path, modes: Sequence[str], *, waits: bool = False
) -> dict[str, Timing]:
    """Run plain, ours, and ours in each mode of recording; raise `RuntimeError` with the output of one that fails."""
    tools, workers = Path(sys.executable).parent, str(program.get("workers", ""))
    plain = [tools / "torchrun", "--standalone", "--nproc-per-node", workers] if workers else [sys.executable]
    ours = [tools / "manyhands"] if (tools / "manyhands").exists() else [sys.executable, "-m", "manyhands"]
    ours += ["run", "--workers", workers] if workers else ["accelerate"]
    folders = {"plain": program["port"]} if "port" in program else {}
    plain, ours = ours if folders else plain, [*ours, *shlex.split(program.get("options", ""))]
    commands = {
        name: Command(
            [sys.executable, "-S", "-c", PARENT, *start, *shlex.split(program["command"])],
            _list_variables(program) | ({"MANYHANDS_RECORD": name} if name in modes else {}),
            expected_s=program.get("expected_speedup", 1.0) if name == "plain" else 1.0,
            folder=root / folders.get(name, program.get("folder", ".")),
            rival="ours" if name in modes else None,
        )
        for name, start in {"plain": plain, "ours": ours, **dict.fromkeys(modes, ours)}.items()
    }
    timings = alternate(commands, waits=waits)
    for name, timing in timings.items():
        if timing.status:
            raise RuntimeError(f"{name}, with exit code {timing.status}:\n{timing.output[-3000:]}")
    return timings


def read_number(timing: Timing, label: str) -> float:
    """Return the last number that a command has printed after this label."""
    if not (found := re.findall(rf"\b{label} (\S+)", timing.output)):
        raise RuntimeError(f"{label} is missing from its output:\n{timing.output[-3000:]}")
    return float(found[-1])


def name_figure(quantity: str, candidate: str) -> str:
    """Return the label of a candidate's figure. Without a candidate's name, it is ours."""
    return quantity if candidate == "ours" else f"{quantity}, {candidate}"


def compare(timings: Mapping[str, Timing], times_s: Mapping[str, float]) -> dict[str, float]:
    """Return the times, and for all but plain the speed-up, the share of replayed steps and the memory."""
    figures, plain_kB = dict(times_s), read_number(timings["plain"], "peak_kB")
    for name, timing in timings.items():
        if name != "plain":
            *_, (replayed, steps) = ("0", "0"), *re.findall(r"(\d+) of (\d+) steps", timing.output.replace(",", ""))
            figures[f"plain / {name}"] = times_s["plain"] / times_s[name]
            figures[name_figure("replayed", name)] = int(replayed) / max(int(steps), 1)
            figures[f"memory, {name} / plain"] = read_number(timing, "peak_kB") / plain_kB
    return figures


def judge_estimate(program: Mapping[str, Any], root: Path, measured: float) -> dict[str, float]:
    """Compare the speed-up that the report states, if any. It needs a run alone, or would count a rival's slices."""
    words = [sys.executable, "-m", "manyhands", "accelerate", *shlex.split(program["command"])]
    command = Command(words, _list_variables(program), folder=root / program.get("folder", "."))
    timing = alternate({"ours": command}, slice_s=3600)["ours"]
    if timing.status:
        raise RuntimeError(f"ours alone, with exit code {timing.status}:\n{timing.output[-3000:]}")
    found = re.search(r"took (\S+) s\D*PyTorch would have taken (?:about|at least) (\S+) s", timing.output)
    ours_s, plain_s = (float(x.replace(",", "")) for x in found.groups()) if found else (0.0, 0.0)
    return {"estimated / measured": plain_s / ours_s / measured} if found else {}


def time_program(
    program: Mapping[str, Any], root: Path, modes: Sequence[str] = (), estimates_below: float = 0.0
) -> dict[str, float]:
    """Return a program's figures; raise `RuntimeError` with its output if it fails."""
    timings = run_program(program, root, modes)
    figures = compare(timings, {name: timing.command_s for name, timing in timings.items()})
    if "loss" in program:
        plain, ours = ([*map(float, re.findall(program["loss"], timings[name].output))] for name in ("plain", "ours"))
        if not plain or len(plain) != len(ours) or not math.isfinite(sum(plain + ours)):
            raise RuntimeError(f"the losses cannot be compared: {plain} and {ours}")
        pairs = zip(plain, ours, strict=True)
        figures["loss difference"] = max(abs(x - y) / (max(abs(x), abs(y)) or 1) for x, y in pairs)
    if figures["plain / ours"] < estimates_below:
        figures |= judge_estimate(program, root, figures["plain / ours"])
    return figures


def measure_all(
    report: Report,
    jobs: Mapping[str, Callable[[], dict[str, float]]],
    groups: Mapping[str, Collection[str]],
    path: Path | None,
) -> int:
    """Print and save the figures of each title, then each group's geometric means; return 1 if a job has failed."""
    for title, job in jobs.items():
        try:
            report.record(title, figures := job())
            print(f"{title}: {'; '.join(f'{name} {x:.2f}' for name, x in figures.items())}", flush=True)
        except RuntimeError as error:
            report.note(f"{title} has failed:\n{error}")
        report.finish(path)
    for group, titles in groups.items():
        if rows := [report.figures[title] for title in titles if title in report.figures]:
            ratios = [x for x in rows[0] if x.startswith("plain / ") and all(x in row for row in rows)]
            means = {x: statistics.geometric_mean(row[x] for row in rows) for x in ratios}
            report.record(group, means)
            print(f"{group} of {len(rows)}: {'; '.join(f'{name} {x:.2f}×' for name, x in means.items())}")
    report.finish(path)
    return int(bool(report.notes))


def create_parser(description: str) -> argparse.ArgumentParser:
    """Return a parser with the options that programs and applications share."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--record-modes",
        action="store_const",
        const=RECORD_MODES,
        default=(),
        help="also run ours with MANYHANDS_RECORD=always and =never, until each has taken a tenth longer than ours",
    )
    parser.add_argument(
        "--estimate", type=float, default=0.0, metavar="GAIN", help="below this speed-up, also judge the report's"
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="write all measurements there")
    return parser


def main() -> int:
    """Measure and print; return 1 if a program has failed."""
    parser = create_parser(__doc__)
    parser.add_argument("file", type=Path)
    parser.add_argument("--only", default="", help="programs whose title contains this")
    options = parser.parse_args()
    jobs = {
        title: partial(time_program, program, options.file.parent, options.record_modes, options.estimate)
        for title, program in tomllib.loads(options.file.read_text(encoding="utf-8")).items()
        if options.only in title
    }
    return measure_all(Report("programs"), jobs, {"geometric mean": jobs}, options.json)


if __name__ == "__main__":
    sys.exit(main())
