"""What compression costs in accuracy: each scheme at its recommended setting against dense exchange, equal samples.

Two workers; all runs of a task and a seed start from the same parameters and see the same batches in the same order.
Traffic is what the communicator counted over the whole run, beginning included. The workers take turns in one process
(`simulate`), whose results are those of training on shared memory bit for bit, and which does not suffer from a busy
machine; ``--real`` trains on two processes.

    cnn         the convolutional network on MNIST, one epoch; target: within 0.5 points of dense
    perceptron  of a million parameters, likewise; Strom's threshold: ≥ 300 × less traffic there, ≥ 50 × on the cnn
    gpt         the character transformer on Tiny Shakespeare, 300 steps of 16 windows; target: test loss within 1 %

Settings are those of `manyhands.research.literature.compression_study.settings`, including the dense baselines. With
several seeds the verdict is on the mean of the differences from dense, run by run of the same seed.

    python -m benchmarks.workers.compressed_accuracy [--models cnn gpt] [--schemes strom 'top_k(ratio=0.1)' …]
        [--seeds 1 2 3] [--results FILE] [--quick]

A scheme's name stands for its recommended setting. All of it takes one core about 15 minutes a seed: with
``--results`` a run is kept as soon as it ends, and one that is kept is not made again, so it can be done in parts.
"""

from __future__ import annotations

import argparse
import json
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

import torch

import manyhands as mh
from benchmarks.harness.reporting import Report
from manyhands._internal.host.process_memory import tune_allocator
from manyhands.errors import NonFiniteLoss, WorkerFailed
from manyhands.research.literature.compression_study.settings import (
    SETTINGS,
    CompressionTaskSettings,
    CompressorSetting,
)

POINTS, LOSS_SHARE = 0.005, 0.01


@dataclass(frozen=True)
class Run:
    """The settings of one run, as text, so that stored results can be looked up."""

    model: str  # of `SETTINGS`
    compress: str
    optimizer: str
    seed: int
    data: str  # "": the task's


@dataclass(frozen=True)
class Outcome:
    """The result of a run; it has no score if the run diverged."""

    score: float | None  # accuracy or test loss
    sent_B: float = 0.0
    dense_B: float = 0.0
    error: float | None = None
    kept: float | None = None


class Runs:
    """Trains each requested run once, and caches its result."""

    def __init__(self, kept: Path | None, *, real: bool) -> None:
        self._kept, self._real = kept, real
        lines = kept.read_text().splitlines() if kept is not None and kept.exists() else []
        rows = [json.loads(line) for line in lines]
        self._known = {Run(**row["run"]): Outcome(**row["outcome"]) for row in rows}

    def __call__(self, run: Run) -> Outcome:
        """Return the run's result, training it if necessary."""
        if run not in self._known:
            self._known[run] = found = train(run, real=self._real)
            if self._kept is not None:
                with self._kept.open("a") as file:
                    file.write(json.dumps({"run": asdict(run), "outcome": asdict(found)}) + "\n")
        return self._known[run]


def train(run: Run, *, real: bool) -> Outcome:
    """Train once."""
    said = {**SETTINGS[run.model].task, "optimizer": run.optimizer, "seed": run.seed}
    said |= {"data": run.data} if run.data else {}
    asked, plan = mh.Task(**said), mh.Plan(workers=2, threads=1, compress=run.compress)  # type: ignore[arg-type]
    looks: Any = said.get("steps", "epoch")
    try:
        if real:
            result: Any = mh.train(asked, replace(plan, transport="shared"), progress=False, evaluate=looks)
        else:
            result = mh.simulate(asked, plan, compute_s=1e-3, evaluate=looks)
    except NonFiniteLoss, WorkerFailed:
        return Outcome(None)
    summary = result.summary
    return Outcome(
        result.history[-1]["test_loss" if SETTINGS[run.model].by_loss else "test_accuracy"],
        summary.sent_B_per_step,
        4.0 * summary.parameters,
        summary.compression_error,
        summary.compression_kept,
    )


def compute_gaps_to_dense(
    task: CompressionTaskSettings, scores: Sequence[float], dense: Sequence[float]
) -> list[float]:
    """Compute how much worse than dense each score is, in accuracy or as a fraction of the test loss."""
    return [s / d - 1 if task.by_loss else d - s for s, d in zip(scores, dense, strict=True)]


def format_gap(task: CompressionTaskSettings, off: Iterable[float]) -> str:
    """Format the mean with its spread: accuracy points (higher is better) or percent of the test loss (lower is)."""
    shown = [100 * (x if task.by_loss else 0.0 - x) for x in off]
    spread = f" ({min(shown):+.2f} … {max(shown):+.2f})" if len(shown) > 1 else ""
    return f"{statistics.fmean(shown):+.2f}{' %' if task.by_loss else ''}{spread}"


def compute_figures(
    task: CompressionTaskSettings, found: Sequence[Outcome], dense: Sequence[Outcome]
) -> dict[str, float]:
    """Return the means over the seeds, which are stored; a scheme that has diverged has none."""
    scores = [outcome.score for outcome in found if outcome.score is not None]
    if len(scores) < len(found):
        return {}
    gaps = compute_gaps_to_dense(task, scores, [o.score for o in dense if o.score is not None])
    sent_B = statistics.fmean(outcome.sent_B for outcome in found)
    return {
        "score": statistics.fmean(scores),
        "behind dense": statistics.fmean(gaps),
        "sent_B": sent_B,
        "fewer": found[0].dense_B / sent_B if sent_B else float("inf"),
    }


def row(
    task: CompressionTaskSettings,
    setting: CompressorSetting,
    found: Sequence[Outcome],
    bases: Sequence[Sequence[Outcome]],
) -> str:
    """Format a table row; ``bases`` holds the dense runs that it is compared with, and the best dense ones."""
    head = f"| `{setting.compress}` | `{setting.optimizer}` "
    if not (figures := compute_figures(task, found, bases[0])):
        return f"{head}| diverged | | | | | MISS |"
    mean, sent_B, fewer = figures["score"], figures["sent_B"], figures["fewer"]
    scores = [outcome.score for outcome in found if outcome.score is not None]
    offs = [compute_gaps_to_dense(task, scores, [o.score for o in base if o.score is not None]) for base in bases]
    near = figures["behind dense"] <= (LOSS_SHARE if task.by_loss else POINTS)
    enough = setting.fewer is None or fewer >= setting.fewer
    asked = f" (target {setting.fewer:g})" if setting.fewer else ""
    verdict = "" if setting.compress == "none" else "yes" if near and enough else "MISS"
    shown = f"{mean:.4f}" if task.by_loss else f"{100 * mean:.2f} %"
    against = "" if setting.compress == "none" else format_gap(task, offs[0])
    best = "" if found is bases[1] else format_gap(task, offs[1])
    return f"{head}| {shown} | {against} | {best} | {sent_B:,.0f} | {fewer:.4g} ×{asked} | {verdict} |"


def select_settings(
    task: CompressionTaskSettings, schemes: Sequence[str], optimizer: str | None
) -> list[CompressorSetting]:
    """Select the settings of the named schemes (by default all), optionally with another optimizer."""
    by_name = {setting.compress.partition("(")[0]: setting for setting in task.schemes}
    by_text = {setting.compress: setting for setting in task.schemes}
    first = task.dense[0].optimizer
    found = [by_text.get(text) or by_name.get(text) or CompressorSetting(text, first) for text in schemes] or [
        *task.schemes
    ]
    return [replace(s, optimizer=optimizer, against=s.base) for s in found] if optimizer else found


def main() -> None:
    """Run the selected tasks."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n", 1)[0])
    parser.add_argument("--models", nargs="+", choices=tuple(SETTINGS), default=list(SETTINGS))
    parser.add_argument("--schemes", nargs="+", default=[], help="names, or compressors as for --compress")
    parser.add_argument("--optimizer", help="of the schemes, in place of what is recommended")
    parser.add_argument("--seeds", nargs="+", type=int, default=[1])
    parser.add_argument("--data", default="", help="in place of the task's, e.g. 'mnist(limit=20000)' for a trial")
    parser.add_argument("--real", action="store_true", help="two processes in real time; the same results bit for bit")
    parser.add_argument("--results", type=Path, metavar="FILE", help="keep runs here, and take those that are")
    parser.add_argument("--quick", action="store_true", help="a smoke run: one scheme on the digits")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the figures there")
    if parser.parse_args().quick:
        parser.set_defaults(models=["perceptron"], schemes=["int8"], data="digits")
    said = parser.parse_args()
    tune_allocator()
    torch.set_num_threads(1)
    report = Report("compressed_accuracy")
    runs = Runs(said.results, real=said.real)
    for name in said.models:
        task = SETTINGS[name]
        schemes = select_settings(task, said.schemes, said.optimizer)
        needed = {task.dense[0].optimizer, *(setting.base for setting in schemes)}
        dense = [setting for setting in task.dense if setting.optimizer in needed]
        seeds = ", ".join(map(str, said.seeds))
        print(f"\n{name}: {', '.join(f'{k}={v}' for k, v in task.task.items())}; 2 workers, seeds {seeds}")
        print(f"target: {'test loss within 1 %' if task.by_loss else 'within 0.5 points'} of dense exchange\n")
        score = "test loss" if task.by_loss else "test accuracy"
        header = ["scheme", "optimizer", score, "against dense", "the best dense", "bytes a step", "fewer", "within"]
        print(f"| {' | '.join(header)} |")
        print("|---|---|---|---|---|---|---|---|")
        outcomes: dict[str, list[Outcome]] = {}
        for setting in [*dense, *schemes]:
            each = (Run(name, setting.compress, setting.optimizer, seed, said.data) for seed in said.seeds)
            found = [runs(run) for run in each]
            if setting.compress == "none":
                outcomes[setting.optimizer] = found
            bases = [outcomes[setting.base], outcomes[task.dense[0].optimizer]]
            print(row(task, setting, found, bases), flush=True)
            report.record(f"{name}, {setting.compress}, {setting.optimizer}", compute_figures(task, found, bases[0]))
    report.finish(said.json)


if __name__ == "__main__":
    main()
