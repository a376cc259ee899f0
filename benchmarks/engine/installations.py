"""Whole trainings, plain against `mh.accelerate`, in several installations: a wheel, or Windows' Python under wine.

Each run is a new process of one of the given Pythons, and is timed as in trainings.py. Installations and candidates
alternate. Relative figures compare an installation with the first.

    python -m benchmarks.engine.installations [--pythons .venv/bin/python .venv-windows/python] [--trainings gan,resnet]
"""

from __future__ import annotations

import argparse
import itertools
import statistics
import subprocess
import sys
from pathlib import Path

from benchmarks.harness.reporting import Report, print_table

RUN = """
from benchmarks.engine._training_runs import run_training
result = run_training({name!r}, {candidate!r}, scale={scale}, threads=None, profile=None)
print(result.whole_s, result.replayed_share)
"""
RUN_TIMEOUT_S = 1800


def time_training(python: Path, name: str, candidate: str, scale: float) -> float:
    """Return the seconds of one whole training."""
    words = [python.absolute(), "-c", RUN.format(name=name, candidate=candidate, scale=scale)]
    done = subprocess.run(words, cwd=Path(__file__).parents[2], input=b"", capture_output=True, timeout=RUN_TIMEOUT_S)
    if done.returncode:
        sys.exit(done.stderr.decode(errors="replace"))
    whole_s, replayed = map(float, done.stdout.split()[-2:])
    print(f"  {name}, {python}, {candidate}: {whole_s:.2f} s, {replayed:.0%} of the steps replayed", flush=True)
    return whole_s


def main() -> None:
    """Measure, and print geometric means over all trainings and rounds."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--pythons", type=Path, nargs="+", default=[Path(sys.executable)])
    parser.add_argument("--trainings", default="recommender,resnet,lstm,gan,text")
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--ours-only", action="store_true", help="for builds that share one torch")
    parser.add_argument("--quick", action="store_true", help="a hundredth of the first training")
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    report = Report("installations")
    candidates = ("ours",) if options.ours_only else ("plain", "ours")
    seconds: dict[tuple[Path, str], list[float]] = {key: [] for key in itertools.product(options.pythons, candidates)}
    names = options.trainings.split(",")
    for turn, name in enumerate(names[:1] if options.quick else names * options.rounds):
        for python, candidate in reversed(seconds) if turn % 2 else seconds:
            seconds[python, candidate].append(time_training(python, name, candidate, 0.01 if options.quick else 1))
    means = {key: statistics.geometric_mean(values) for key, values in seconds.items()}
    gains = {python: means[python, candidates[0]] / means[python, "ours"] for python in options.pythons}
    first, table = options.pythons[0], [["installation", "our time, relative", "plain / ours", "relative"]]
    for python, gain in gains.items():
        figures = (means[python, "ours"] / means[first, "ours"], gain, gain / gains[first])
        report.record(str(python), dict(zip(table[0][1:], figures, strict=True)))
        table.append([str(python), *(f"{figure:.2f}" for figure in figures)])
        report.rows.append({"row": str(python), **{f"{name}_s": seconds[python, name] for name in candidates}})
    print_table([row[:2] for row in table] if options.ours_only else table)
    report.finish(options.json)


if __name__ == "__main__":
    main()
