"""Sixteen applications from PyPI that train for a minute or more: `manyhands accelerate` against plain PyTorch.

The candidates run in alternating slices (see `harness.stopwatch`), without the matrix unit, which most processors lack.
The times are those of the training call. "In programs" is the native kernels' share of their own time and of torch's in
steps, evaluations and updates, from the engine's report. It leaves out recordings, and arithmetic outside any module or
step. Five applications are held out from tuning, and also have a mean of their own.

They need an environment of their own, download 530 MB of models once, and take 45 to 90 minutes on two cores:

    pip install . -r benchmarks/scripts/applications/requirements.txt
    python -m benchmarks.engine.applications [--only NAMES] [--length 0.2] [--record-modes] [--estimate 1.2]
"""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.engine import programs
from benchmarks.harness.reporting import ROOT, Report, describe_machine, parse_names
from benchmarks.scripts.applications import APPLICATIONS, HELD_OUT

FOLDER = ROOT / "benchmarks" / "scripts" / "applications"
REQUIREMENTS = FOLDER / "requirements.txt"


def time_application(
    script: str, length: float, modes: Sequence[str], *, estimates_below: float = 0.0, **keys: Any
) -> dict[str, float]:
    """Return an application's figures; raise `RuntimeError` with its output if it fails. ``keys`` are a program's."""
    command = shlex.join([str(FOLDER / f"{script}.py"), "--length", str(length)])
    program = {"command": command, "variables": {"MANYHANDS_MATRIX_UNIT": "0"}, "expected_speedup": 1.6}
    timings = programs.run_program(program | keys, Path.cwd(), modes, waits=True)
    figures = programs.compare(timings, {name: programs.read_number(x, "training_s") for name, x in timings.items()})
    for name, timing in timings.items():
        figures[f"loss, {name}"] = programs.read_number(timing, "last_loss")
        if "second_half_s" in timing.output:
            figures[f"second half, {name}"] = programs.read_number(timing, "second_half_s")
        if found := re.search(r"(\d+)% were native kernels, \d+% overhead, (\d+)% in torch", timing.output):
            native, in_torch = map(int, found.groups())
            figures[programs.name_figure("in programs", name)] = native / max(native + in_torch, 1)
    if figures["plain / ours"] < estimates_below:
        figures |= programs.judge_estimate(program | keys, Path.cwd(), figures["plain / ours"])
    return figures


def describe_environment() -> dict[str, Any] | None:
    """Return the machine with the versions of the applications' packages, or print which of them are missing."""
    packages = re.findall(r"^[\w-]+", REQUIREMENTS.read_text(encoding="utf-8"), re.MULTILINE)
    machine = describe_machine(*packages)
    if missing := [name for name in packages if machine["versions"][name] == "missing"]:
        print(f"Skipped for lack of {', '.join(missing)}: pip install -r {REQUIREMENTS.relative_to(ROOT)}")
    return None if missing else machine


def main() -> int:
    """Measure and print; return 1 if an application has failed."""
    parser = programs.create_parser(__doc__)
    parser.add_argument("--only", type=partial(parse_names, APPLICATIONS), help=", ".join(APPLICATIONS))
    parser.add_argument("--length", type=float, default=1.0, help="multiply the length of each training by this")
    parser.add_argument("--quick", dest="length", action="store_const", const=0.02, help="--length 0.02, a smoke test")
    options = parser.parse_args()
    if not options.length > 0:
        parser.error("--length must be positive")
    if (machine := describe_environment()) is None:
        return 0
    jobs = {
        APPLICATIONS[script]: partial(
            time_application, script, options.length, options.record_modes, estimates_below=options.estimate
        )
        for script in options.only or APPLICATIONS
    }
    groups = {"held out, geometric mean": HELD_OUT.values(), "geometric mean": jobs}
    return programs.measure_all(Report("applications", machine=machine), jobs, groups, options.json)


if __name__ == "__main__":
    sys.exit(main())
