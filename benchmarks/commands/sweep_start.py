"""What a project of 100,000 files and 10 GB adds to a sweep of an empty script, at each level of protection.

    python -m benchmarks.commands.sweep_start [--quick] [--json FILE] [--rounds N]

The project has 300 modules, 200 other small files, two checkpoints of 50 MB and a folder of samples, whose files are
sparse. Commands of 1 and of 11 trials, one at a time, take turns in that project and in an empty one.
"""

from __future__ import annotations

import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from pathlib import Path

from benchmarks.harness.reporting import Report, arguments
from manyhands.scripts.workspace import overlay

#: The variables and the options that lead to each level on a Linux that has all.
LEVELS = {
    "overlay": ({}, []),
    "copy with Landlock": ({overlay.VARIABLE: "0"}, []),
    "copy alone": ({}, ["--unprotected"]),
}
FURTHER_TRIALS = 10


def make_project(folder: Path, samples: int) -> None:
    """Fill a folder."""
    sizes_B = {f"data/{n % 100}/{n}.jpg": 10**5 for n in range(samples)}
    sizes_B |= {f"lab/{n % 20}/module_{n}.py": 10**4 for n in range(300)}
    sizes_B |= {f"notes/{n % 10}/{n}.md": 10**4 for n in range(200)} | dict.fromkeys(("best.pt", "last.pt"), 5 * 10**7)
    for name, size_B in sizes_B.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        with open(folder / name, "wb") as file:
            file.truncate(size_B) if name.startswith("data") else file.write(b"#" * size_B)


def time_sweep(folder: Path, level: str, trials: int) -> float:
    """Return the seconds from the command to its exit."""
    variables, options = LEVELS[level]
    words = (
        sys.executable,
        "-m",
        "manyhands",
        "sweep",
        "--at-once=1",
        f"--over=repeat=1..{trials}",
        *options,
        "empty.py",
    )
    began = time.perf_counter()
    subprocess.run(words, cwd=folder, env=os.environ | variables, check=True, capture_output=True)
    seconds = time.perf_counter() - began
    shutil.rmtree(folder / "sweeps")
    return seconds


def main() -> None:
    """Time the commands in turn."""
    options, report = arguments(__doc__ or ""), Report("sweep_start")
    times_s = defaultdict(list)
    with tempfile.TemporaryDirectory() as empty, tempfile.TemporaryDirectory() as large:
        make_project(Path(large), 100 if options.quick else 99_498)
        folders = {"empty": Path(empty), "large": Path(large)}
        for folder in folders.values():
            (folder / "empty.py").touch()
        for _ in range(options.rounds or (1 if options.quick else 5)):
            for key in ((x, n, name) for x in LEVELS for n in (1, 1 + FURTHER_TRIALS) for name in folders):
                times_s[key].append(time_sweep(folders[key[2]], *key[:2]))
    for level in LEVELS:
        first, whole = ({x: statistics.median(times_s[level, n, x]) for x in folders} for n in (1, 1 + FURTHER_TRIALS))
        each = {x: (whole[x] - first[x]) / FURTHER_TRIALS for x in folders}
        added = {"added to the first": first["large"] - first["empty"], "added to each": each["large"] - each["empty"]}
        report.record(level, {"empty": each["empty"], **added})
        print(level, report.figures[level])
    report.finish(options.json)


if __name__ == "__main__":
    main()
