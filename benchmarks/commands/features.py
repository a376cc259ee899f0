"""Each feature through each interface, beside what a user would take instead, on a small and a large input.

Both commands run from their start to their exit, in alternating slices. The large input has ten times the size of the
small one. Memory is the peak resident set of the largest process.

    python -m benchmarks.commands.features [--only TEXT] [--quick] [--json FILE]
"""

import argparse
import shlex
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path
from typing import NamedTuple

from benchmarks.engine.programs import PARENT, measure_all, read_number
from benchmarks.harness.reporting import ROOT, Report
from benchmarks.harness.stopwatch import Command, alternate

GROWTH = 10
VARIABLES = {"PYTHONPATH": str(ROOT), "PYTHONHASHSEED": "0", "PYTHONDONTWRITEBYTECODE": ""}
SCRIPTS = "benchmarks.scripts.features"
LOOP, USUAL, UNFIT = (f"-m {SCRIPTS}.{name}" for name in ("loop", "usual", "unfit_loops"))
ACCELERATE, TRAIN = "-m manyhands accelerate", "-m manyhands train --out out --log none"
RUN, TORCHRUN = "-m manyhands run --workers 2", "-m torch.distributed.run --standalone --nproc-per-node 2"
LOAD = "-c 'import manyhands as mh, sys; mh.data.load(sys.argv[1])'"


class Feature(NamedTuple):
    """Each command follows ``python``, and ``{n}`` is the size. ``inputs`` names the function that makes the files."""

    rival: str
    plain: str
    ours: str
    large: int
    inputs: str = ""


def compare_loops(job: str, way: str, steps: int, start: str = "") -> Feature:
    """Return a job of the common loop against plain PyTorch."""
    return Feature("PyTorch", f"{LOOP} plain {job} {{n}} a", f"{start} {LOOP} {way} {job} {{n}} b", steps)


DDP = f"{LOOP} ddp training {{n}} a"
UNFIT_LOOPS = {
    "a cell that assigns its weights": ("assigning", 8000),
    "layers in a random order": ("shuffled", 9000),
    "hooks that read each layer": ("hooked", 12_000),
    "float64": ("double", 7000),
    "a new tiny model for each candidate": ("evolving", 15_000),
    "a tiny model without a backward pass": ("climbing", 15_000),
}
FEATURES = {
    "training: `accelerate`": compare_loops("training", "plain", 2500, ACCELERATE),
    "training: `mh.accelerate`": compare_loops("training", "accelerate", 2500),
    "training: `mh.train`": compare_loops("training", "train", 2500),
    "training: `mh.join`": compare_loops("training", "join", 2500),
    "training: `mh.join` on two workers": Feature(
        "torchrun", f"{TORCHRUN} {DDP}", f"{RUN} {LOOP} join training {{n}} b", 2000
    ),
    "training: `run` with DDP": Feature(
        "torchrun", f"{TORCHRUN} {DDP}", f"-m manyhands run --nproc-per-node 2 {DDP}", 2000
    ),
    "evaluation: `accelerate`": compare_loops("evaluation", "plain", 7000, ACCELERATE),
    "loading: `accelerate`": compare_loops("loading", "plain", 15_000, ACCELERATE),
    "checkpoints: `worker.save`": compare_loops("checkpoints", "join", 1500),
    "checkpoints: `mh.train`": compare_loops("checkpoints", "train", 1500),
    "reading a table": Feature("pandas", f"{USUAL} read_table table.csv", f"{LOAD} table.csv", 2_000_000, "make_table"),
    "reading a text": Feature("Python", f"{USUAL} read_text text.txt", f"{LOAD} text.txt", 8_000_000, "make_text"),
    "a linear model of a table: `train`": Feature(
        "scikit-learn",
        f"{USUAL} fit_table table.csv model.joblib",
        f"{TRAIN} --model logistic --data table.csv --target-column label",
        500_000,
        "make_table",
    ),
    "an epoch on images: `train`": Feature(
        "torchvision",
        f"{USUAL} train_on_images images",
        f"{TRAIN} --model {SCRIPTS}.networks:GatedNetwork --data \"file('images', size=32)\" --epochs 1 "
        "--optimizer 'adam(lr=0.001)' --batch-size 32",
        15_000,
        "make_images",
    ),
    "`apply` to a table": Feature(
        "scikit-learn",
        f"{USUAL} apply_to_table model.joblib table.csv a.csv",
        "-m manyhands apply run table.csv --out b.csv",
        1_000_000,
        "make_models",
    ),
    "`evaluate` on a table": Feature(
        "scikit-learn",
        f"{USUAL} score_table model.joblib table.csv",
        "-m manyhands evaluate run table.csv",
        1_000_000,
        "make_models",
    ),
    "`export`": Feature(
        "safetensors",
        f"{USUAL} export model.pt a.safetensors",
        "-m manyhands export run b",
        1_000_000,
        "make_checkpoints",
    ),
    **{
        f"unfit for a replay: {title}": Feature(
            "PyTorch", f"{UNFIT} {name} {{n}}", f"{ACCELERATE} {UNFIT} {name} {{n}}", steps
        )
        for title, (name, steps) in UNFIT_LOOPS.items()
    },
}


def time_commands(feature: Feature, size: int) -> dict[str, tuple[float, float]]:
    """Return each side's seconds and peak memory. Raises `RuntimeError` with the output of one that fails."""
    with tempfile.TemporaryDirectory() as folder:
        if feature.inputs:
            words = ["env", f"PYTHONPATH={ROOT}", sys.executable, "-m", f"{SCRIPTS}.inputs", feature.inputs, str(size)]
            if (made := subprocess.run(words, cwd=folder, capture_output=True, text=True, timeout=600)).returncode:
                raise RuntimeError(made.stderr)
        start = sys.executable, "-S", "-c", PARENT, sys.executable
        commands = {
            name: Command([*start, *shlex.split(text.format(n=size))], VARIABLES, folder=folder)
            for name, text in (("plain", feature.plain), ("ours", feature.ours))
        }
        timings = alternate(commands, waits=False)
    if failed := [timing.output[-3000:] for timing in timings.values() if timing.status]:
        raise RuntimeError("\n".join(failed))
    return {name: (timing.command_s, read_number(timing, "peak_kB")) for name, timing in timings.items()}


def measure(feature: Feature, scale: float) -> dict[str, float]:
    """Return the figures of both sizes, and how ours grow from one to the other."""
    size = max(int(feature.large * scale) // GROWTH, 20)
    small, large = time_commands(feature, size), time_commands(feature, GROWTH * size)
    (plain_s, plain_kB), (our_s, our_kB) = large["plain"], large["ours"]
    return {
        "plain": plain_s,
        "ours": our_s,
        "plain / ours": plain_s / our_s,
        "small, plain / ours": small["plain"][0] / small["ours"][0],
        "memory, ours / plain": our_kB / plain_kB,
        "growth of time": our_s / small["ours"][0],
        "growth of memory": our_kB / small["ours"][1],
    }


def main() -> int:
    """Measure and print; return 1 if a command has failed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default="", help="features whose title contains this")
    parser.add_argument("--quick", action="store_true", help="a hundredth of the sizes, so the figures mean nothing")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write all measurements there")
    options = parser.parse_args()
    jobs = {
        f"{title}; against {feature.rival}": partial(measure, feature, 0.01 if options.quick else 1)
        for title, feature in FEATURES.items()
        if options.only in title
    }
    return measure_all(Report("features"), jobs, {}, options.json)


if __name__ == "__main__":
    sys.exit(main())
