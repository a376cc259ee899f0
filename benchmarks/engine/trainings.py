"""Whole trainings, with data loading, logging and validation: `mh.accelerate` against PyTorch.

    plain    the script as it is (see `scripts.own`); about 20 s on two cores
    tuned    with our malloc settings and a fused optimizer
    compile  tuned, with `torch.compile` on each model, after an untimed run that fills TORCHINDUCTOR_CACHE_DIR
    ours     the plain script with `mh.accelerate`
    before   ours, with the manyhands of the commit that --against names
    sampled  ours under a sampling profiler, which prints where the time goes; it counts in no ratio
    threads  plain with half the threads (two instead of one), to show how far rounding moves the loss; in no ratio

Each run is a new process, and the candidates of a round run in alternating slices (see `harness.stopwatch`). From the
second round on, the slices are such that all end together. The training's clock runs from before `import manyhands` and
`mh.accelerate` to the end of the script. The whole command also has the other imports, generating data, building the
model, and the exit. Ratios are taken within a round, and printed as their median with p10 – p90. Evaluation includes
its data loading. Memory is the peak resident set. Variants with fixed shapes keep their short last batch, and do not
count in the means. A failed run is reported and makes the exit code 1; the others continue. The loss distance is the
median relative difference from plain's final loss.

The scripts of --libraries (see `scripts.libraries`) need the extra `benchmark-libraries`, and run plain, ours and
threads. There, ours calls `mh.accelerate()` before the script builds anything, as `manyhands accelerate` does. That
call and its imports are printed as "start", and come before the clock, which starts at the library's training call. The
same holds for --fine-tunings (see `scripts.fine_tunings`), which take half an hour on two cores, for --unpadded, and
for --image-models (see `scripts.image_models`).

    python -m benchmarks.engine.trainings [--trainings text,gan] [--candidates plain,ours] [--fixed-shapes]
        [--json FILE]
    python -m benchmarks.engine.trainings --libraries
    python -m benchmarks.engine.trainings --fine-tunings [--held-to avx2]
    python -m benchmarks.engine.trainings --against COMMIT
    python -m benchmarks.engine.trainings --trainings text --candidates ours --in-process [--profile FILE]
"""

from __future__ import annotations

import argparse
import compileall
import importlib.util
import json
import statistics
import sys
import tempfile
import textwrap
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path

import torch

from benchmarks.engine._training_runs import FIXED, IN_LIBRARIES, UNPADDED, Result, run_training
from benchmarks.harness.commits import build_commit, parse_commit
from benchmarks.harness.instruction_sets import LIMITS
from benchmarks.harness.measure import Spread
from benchmarks.harness.reporting import Report, describe_machine, parse_names, print_table
from benchmarks.harness.stopwatch import Command, alternate
from benchmarks.scripts.fine_tunings import FINE_TUNINGS
from benchmarks.scripts.image_models import IMAGE_MODELS
from benchmarks.scripts.libraries import LIBRARIES

TRAININGS = {
    "text": "text classifier, padded to the longest",
    "molecules": "graph network on molecules",
    "llama": "LoRA on a small Llama",
    "lstm": "packed LSTM",
    "gan": "GAN",
    "gpt": "GPT with activation checkpointing",
    "dqn": "DQN",
    "recommender": "recommender",
    "resnet": "ResNet-20",
    "unet": "U-Net",
    "distilgpt2": "LoRA on distilgpt2",
    "gcn": "full-batch graph convolution",
    "autoencoder": "autoencoder under Lightning",
}
TITLES = {
    **TRAININGS,
    **IN_LIBRARIES,
    f"text{FIXED}": "text classifier, fixed shapes",
    f"molecules{FIXED}": "graph network, fixed shapes",
    f"llama{FIXED}": "LoRA on a small Llama, fixed shapes",
    f"lstm{FIXED}": "packed LSTM, fixed shapes",
}
CANDIDATES = ("plain", "tuned", "compile", "ours", "sampled")
LIBRARY_CANDIDATES = ("plain", "ours", "threads")
PACKAGES = ("transformers", "peft", "lightning", "gymnasium", "stable-baselines3", "sentence-transformers", "skorch")
PACKAGES += ("timm", "torch-geometric", "keras", "fastai", "monai", "pytorch-tabnet", "pyro-ppl", "gpytorch")
SPEEDUP = "plain / ours"
EVALUATION = "evaluation, plain / ours"


@dataclass
class Row:
    """The runs of one training by candidate, one per round, and why the other candidates have none."""

    training: str
    runs: dict[str, list[Result]] = field(default_factory=dict)
    failures: dict[str, str] = field(default_factory=dict)

    def compute_median_s(self, candidate: str) -> float:
        """Return the median time of a candidate's runs."""
        return statistics.median(result.whole_s for result in self.runs[candidate])

    def compute_ratios(self) -> dict[str, Spread]:
        """Return the ratios of which both candidates have run and measured the quantity."""
        best = min(self.runs.keys() & {"plain", "tuned", "compile"}, key=self.compute_median_s, default=None)
        ratios = {}
        for label, quantity, over, under in (
            (SPEEDUP, "whole_s", "plain", "ours"),
            ("whole command, plain / ours", "command_s", "plain", "ours"),
            ("before / ours", "whole_s", "before", "ours"),
            ("whole command, before / ours", "command_s", "before", "ours"),
            ("best rival / ours", "whole_s", best, "ours"),
            (EVALUATION, "evaluation_s", "plain", "ours"),
            ("memory, ours / plain", "peak_B", "ours", "plain"),
        ):
            if over in self.runs and under in self.runs and getattr(self.runs[under][0], quantity):
                pairs = zip(self.runs[over], self.runs[under], strict=True)
                ratios[label] = Spread.of([getattr(a, quantity) / getattr(b, quantity) for a, b in pairs])
        return ratios

    def compute_loss_distance(self, candidate: str) -> float:
        """Return the median relative difference between a candidate's final loss and plain's."""
        pairs = zip(self.runs[candidate], self.runs["plain"], strict=True)
        return statistics.median(abs(a.metrics["loss"] / b.metrics["loss"] - 1) for a, b in pairs)

    def format_cells(self) -> dict[str, str]:
        """Format the ratios, the share of replayed steps and the loss distances, by label."""
        cells = {label: format_ratio(ratio) for label, ratio in self.compute_ratios().items()}
        if "ours" in self.runs:
            cells["steps replayed"] = f"{statistics.median(run.replayed_share for run in self.runs['ours']):.0%}"
        for candidate in ("ours", "threads"):
            if {"plain", candidate} <= self.runs.keys():
                cells[f"loss distance, {candidate}"] = f"{self.compute_loss_distance(candidate):.1e}"
        return cells


def format_result(result: Result) -> str:
    """Format one run as a line."""
    metrics = ", ".join(f"{name} {value:.5g}" for name, value in result.metrics.items())
    metrics += "".join(f"; {name} {share:.0%}" for name, share in sorted(result.shares.items()))
    return (
        f"{result.whole_s:6.2f} s (start {result.start_s:.2f}, evaluation {result.evaluation_s:.2f}; "
        f"CPU {result.cpu_s:.2f}, command {result.command_s:.2f})  {result.peak_B / 1e6:,.0f} MB  {metrics}"
    )


def format_ratio(ratio: Spread) -> str:
    """Format a median, and its spread if there is one."""
    return f"{ratio.median:.2f}×" + (f" ({ratio.p10:.2f} – {ratio.p90:.2f})" if ratio.p10 < ratio.p90 else "")


def run_together(row: Row, candidates: Sequence[str], options: argparse.Namespace) -> dict[str, Result]:
    """Run these candidates once, in alternating slices. Those that fail get an entry in ``row.failures``."""
    profile = options.profile and str(options.profile)
    job = {"name": row.training, "scale": options.scale, "threads": options.threads, "profile": profile}
    if options.in_process:
        return {name: run_training(candidate=name, **job) for name in candidates}
    runner, results = [sys.executable, "-m", run_training.__module__], {}
    with tempfile.TemporaryDirectory() as folder:
        commands = {
            name: Command(
                [*runner, json.dumps(job | {"candidate": name}), Path(folder, name)],
                (build_commit(options.against) if name == "before" else {}) | LIMITS.get(options.held_to, {}),
                row.compute_median_s(name) if name in row.runs else 1.0,
            )
            for name in candidates
            if name not in row.failures
        }
        for name, timing in alternate(commands).items():
            print(timing.output * options.verbose, end="")
            if timing.status or "does not hold for the native library" in timing.output:
                row.runs.pop(name, None)
                row.failures[name] = f"exit code {timing.status}\n{timing.output[-3000:]}"
                print(f"  {name} failed with {row.failures[name]}")
            else:
                results[name] = Result(**json.loads(Path(folder, name).read_bytes()) | {"command_s": timing.command_s})
    return results


def measure_training(name: str, options: argparse.Namespace) -> Row:
    """Run all rounds of a training, and print each run."""
    row = Row(name)
    if "compile" in options.candidates and not options.in_process:
        for result in run_together(row, ["compile"], options).values():
            print(f"  filling the cache of torch.compile took {result.whole_s:.1f} s")
    for _ in range(options.rounds):
        for candidate, result in run_together(row, options.candidates, options).items():
            row.runs.setdefault(candidate, []).append(result)
            print(f"  {candidate:<8}{format_result(result)}")
    for label, cell in row.format_cells().items():
        print(f"  {label:<30}{cell}")
    if "ours" in row.runs:
        print(textwrap.indent(row.runs["ours"][-1].engine_report, "    "))
    return row


def print_summary(rows: Sequence[Row], candidates: Sequence[str]) -> dict[str, float]:
    """Print the table of all trainings, the slowest, and the cost of variable shapes; return the geometric means."""
    ratios = {row.training: row.compute_ratios() for row in rows}
    cells = {row.training: row.format_cells() for row in rows}
    labels = list(dict.fromkeys(label for own in cells.values() for label in own))
    lines = [["training", *candidates, *labels]]
    for row in rows:
        times = [f"{row.compute_median_s(name):.1f} s" if name in row.runs else "failed" for name in candidates]
        lines.append([TITLES[row.training], *times, *(cells[row.training].get(label, "") for label in labels)])
    means = {}
    required = set().union(*ratios.values()) - {EVALUATION}
    if counted := [own for name, own in ratios.items() if own and required <= own.keys() and FIXED not in name]:
        shared = [label for label in labels if all(label in own for own in counted)]
        means = {label: statistics.geometric_mean(own[label].median for own in counted) for label in shared}
        texts = [f"{means[label]:.2f}×" if label in means else "" for label in (*candidates, *labels)]
        lines.append([f"geometric mean of {len(counted)}", *texts])
    print_table(lines)

    if speedups := {name: own[SPEEDUP].median for name, own in ratios.items() if SPEEDUP in own}:
        slowest = min(speedups, key=speedups.__getitem__)
        print(f"\nslowest: {TITLES[slowest]}, {speedups[slowest]:.2f}×")
    for name, speedup in speedups.items():
        if name + FIXED in speedups:
            print(f"{TITLES[name]}: {speedup / speedups[name + FIXED]:.0%} of its speed-up with fixed shapes")
    return means


def parse_options() -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for flag, known in (("--trainings", TITLES), ("--candidates", (*CANDIDATES, "threads"))):
        parser.add_argument(flag, type=partial(parse_names, known), help=", ".join(known))
    for flag, group, text in (
        ("--libraries", LIBRARIES, "make the libraries' trainings the default ones"),
        ("--fine-tunings", FINE_TUNINGS, "likewise four fine-tunings of 200 steps"),
        ("--unpadded", UNPADDED, "likewise those that pad, on texts of one length"),
        ("--image-models", IMAGE_MODELS, "likewise four image models at 224 pixels"),
    ):
        parser.add_argument(flag, dest="group", action="store_const", const=group, help=text)
    parser.add_argument("--held-to", choices=LIMITS, help="the instruction set of all; needs MANYHANDS_BUILD=all")
    parser.add_argument("--against", type=parse_commit, metavar="COMMIT", help="compare with that commit's manyhands")
    parser.add_argument("--fixed-shapes", action="store_true", help="add the trainings' variants with fixed shapes")
    parser.add_argument("--rounds", type=int, default=1, help="runs of each candidate (default: 1)")
    parser.add_argument("--scale", type=float, default=1.0, help="multiply the length of each training by this")
    parser.add_argument("--quick", dest="scale", action="store_const", const=0.02, help="--scale 0.02, a smoke test")
    parser.add_argument("--threads", type=int, help="of each run (default: torch's)")
    parser.add_argument("--verbose", action="store_true", help="show what the scripts print")
    parser.add_argument("--in-process", action="store_true", help="do a single run in this process")
    parser.add_argument("--profile", type=Path, metavar="FILE", help="write a cProfile of a single run's timed part")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write all measurements there")
    options = parser.parse_args()
    suffixes = ("", FIXED) if options.fixed_shapes else ("",)
    selected = options.trainings or options.group or TRAININGS
    names = dict.fromkeys(name + suffix for name in selected for suffix in suffixes)
    options.trainings = [name for name in names if name in TITLES]
    has_library = any(name in IN_LIBRARIES for name in selected)
    if options.against:
        options.candidates = [*(options.candidates or ()), "before", "ours"]
    options.candidates = list(dict.fromkeys(options.candidates or (LIBRARY_CANDIDATES if has_library else CANDIDATES)))
    if has_library and {"tuned", "compile"} & set(options.candidates):
        parser.error("tuned and compile need the models and optimizers, which a library's training does not pass")
    if not all(value is None or value > 0 for value in (options.rounds, options.scale, options.threads)):
        parser.error("--rounds, --scale and --threads must be positive")
    if options.held_to and options.in_process:
        parser.error("--held-to needs processes of its own")
    runs = len(options.trainings) * len(options.candidates) * options.rounds
    if runs > 1 and (options.in_process or options.profile):
        parser.error(f"--in-process and --profile take a single run, e.g. --trainings text{FIXED} --candidates ours")
    return options


def main() -> None:
    """Measure and print."""
    options = parse_options()
    sys.stdout.reconfigure(line_buffering=True)
    report = Report("trainings", machine=describe_machine(*PACKAGES))
    report.note(f"threads {options.threads or torch.get_num_threads()}, scale {options.scale:g}")
    # pip compiles an installed package; a checkout under PYTHONDONTWRITEBYTECODE would be compiled on every clock.
    compileall.compile_dir(Path(importlib.util.find_spec("manyhands").origin).parent, quiet=2)
    rows = []
    for name in options.trainings:
        report.heading(f"{name}: {TITLES[name]}")
        rows.append(row := measure_training(name, options))
        ratios = {label: ratio._asdict() for label, ratio in row.compute_ratios().items()}
        report.rows.append({"row": TITLES[name], **asdict(row), "ratios": ratios})
        times = {candidate: row.compute_median_s(candidate) for candidate in row.runs}
        replayed = {"replayed": row.runs["ours"][-1].replayed_share} if "ours" in row.runs else {}
        report.record(TITLES[name], times | row.compute_ratios() | replayed)
        report.finish(options.json)  # an interrupted benchmark keeps its finished rows
    means = print_summary(rows, options.candidates)
    report.rows.append({"row": "geometric mean", "ratios": means})
    if means:
        report.record("geometric mean", means)
    report.finish(options.json)
    sys.exit(1 if any(row.failures for row in rows) else 0)


if __name__ == "__main__":
    main()
