"""Predicted steps against steps measured on this machine: ``python -m validation.measured [--quick] [--write]``.

Every row is a configuration (model, batch, workers, threads, transport, strategy, cut) that nothing was fitted to. Its
real steps and the profile that predicts it alternate within the same processes, eight turns of an eighth of a second,
so that both meet the same state of the host (`interleaved`), and in each turn the plan's exchanges are measured by
themselves, at their sizes; all other prices are those of the last calibration. What is compared are medians within a
turn, and a row's error is the median over its turns; the noise floor is what odd turns differ by from even ones. Beside
it, on the same rows:

    grid         from profiles at half and at twice the batch, by a straight line between them
    operators    computing from this machine's tables of operators
    roofline     the calibrated device's specification alone
    one factor   the same times one constant, which makes the single-worker rows exact in the geometric mean
    last known   the step on one worker (one thread) of the same model and share, as if more were free

Regret: of each model and batch, the plan with the least predicted time a sample against the best one measured. Workers
times threads never exceed the cores. ``--write`` puts the main figures into docs/results.md.

Known of the errors: prices that are ten minutes old make 6.0 % of predictions that are 3.9 % off by prices of the same
moment. gloo is worst, since on two cores an exchange of less than a megabyte takes 1 or 4.5 ms, as the scheduler gives
its threads a core at once or after a time slice; pinning workers to cores did not change that. From tables steps are
told worse, since an operator takes another time in another model's caches, and only two thirds of a small step are
operators.
"""

from __future__ import annotations

import argparse
import dataclasses
import json
import logging
import math
import statistics
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

import numpy as np

import manyhands as mh
from manyhands import api
from manyhands._internal.host import cpus
from manyhands.errors import BadInput, ManyhandsError
from manyhands.launch.worker_group import start_worker_group
from manyhands.planning.cluster import Cluster
from manyhands.planning.prediction import calibration, step_time
from manyhands.planning.prediction.context import PredictionContext
from manyhands.planning.prediction.profiles.profile import StepProfile
from manyhands.planning.prediction.profiles.sources import correct_for_host_speed, get_step_profile
from manyhands.training.partitioning import fit_partitioning
from validation import interleaved, page, scores

HEAD = ("prediction", "mean %", "median %", "p90 %", "max %", "bias %", "rows", "failures")
MODELS = (
    ("perceptron(hidden=50)", "mnist", (50, 200, 1000)),
    ("perceptron(hidden=1000)", "mnist", (100, 400)),
    ("logistic", "mnist", (100,)),
    ("cnn", "mnist", (24, 100)),
    ("gpt(layers=2, width=64)", "tinyshakespeare", (8, 24)),
    ("gpt", "tinyshakespeare", (8,)),
)
PLANS: tuple[dict[str, Any], ...] = (
    {"workers": 1, "threads": 1},
    {"workers": 1, "threads": 2},
    {"workers": 2, "threads": 1, "transport": "shared"},
    {"workers": 2, "threads": 1, "transport": "shared", "strategy": "synchronous(update='replicated')"},
    {"workers": 2, "threads": 1, "transport": "gloo"},
    {"workers": 2, "threads": 1, "transport": "mpi"},
    {"workers": 2, "threads": 1, "transport": "shared", "strategy": "local(every=8)"},
    {"workers": 2, "threads": 1, "transport": "shared", "strategy": "ssp(staleness=2)"},
    {"workers": 2, "threads": 1, "transport": "shared", "strategy": "gossip"},
)
#: For models that can be partitioned this way.
CUTS: tuple[dict[str, Any], ...] = (
    {"mesh": "tensor=2", "threads": 1, "transport": "shared"},
    {"mesh": "pipeline=2", "threads": 1, "transport": "shared"},
)
CUT_MODELS = ("gpt", "gpt(layers=2, width=64)")
Way = Literal["measured", "grid", "operators", "roofline"]
WAYS = ("measured", "grid", "operators", "roofline", "one factor", "last known")
#: What the page says of them; and the targets: of the mean error, and of the one that nine in ten stay below.
CLAIMS: Mapping[Way, tuple[str, float, float]] = {
    "measured": ("modelled step of our networks, in turns with the real one", 0.03, 0.06),
    "grid": ("the same, between batch sizes that were measured", 0.05, 0.10),
    "operators": ("the same, from tables of operators", 0.08, 0.16),
}
REGRET, MAX_REGRET = "time lost by taking the plan predicted as fastest", 0.03


@dataclass
class Row:
    """One configuration and its results."""

    model: str
    data: str
    batch: int
    plan: dict[str, Any]
    runs_s: list[float] = field(default_factory=list)
    predicted_s: dict[str, list[float]] = field(default_factory=dict)
    failures: dict[str, str] = field(default_factory=dict)
    error: float = 0.0  # the error bar that came with the prediction

    @property
    def step_s(self) -> float:
        """The median of the rounds' medians."""
        return statistics.median(self.runs_s)

    @property
    def floor(self) -> float:
        """The noise floor: the relative difference between odd and even rounds."""
        return abs(statistics.median(self.runs_s[::2]) - statistics.median(self.runs_s[1::2])) / self.step_s

    @property
    def case(self) -> tuple[str, int]:
        """The model and batch size for which a plan is chosen."""
        return self.model, self.batch

    def best_guess(self, way: str) -> float | None:
        """Return one method's prediction; per-round ones scale the step by their median ratio to the rounds."""
        result = self.predicted_s.get(way)
        if not result:
            return None
        if len(result) == len(self.runs_s):
            return self.step_s * statistics.median(a / b for a, b in zip(result, self.runs_s, strict=True))
        return statistics.median(result)

    @property
    def knots(self) -> tuple[int, ...]:
        """The two batch sizes between which this one is interpolated; a partitioned model has none."""
        return () if "mesh" in self.plan else (self.batch // 2, 2 * self.batch)

    def __str__(self) -> str:
        plan = ", ".join(f"{k}={v}" for k, v in self.plan.items())
        return f"{self.model}, batch {self.batch}, {plan}"

    def task(self, steps: int) -> mh.Task:
        """Build the task with ``steps`` steps."""
        return mh.Task(model=self.model, data=self.data, batch_size=self.batch, steps=steps, optimizer="sgd(lr=0.01)")


def rows(quick: bool) -> Iterator[Row]:
    """Yield every configuration, or only a few if ``quick``."""
    cores = cpus.count_usable_cores()
    for model, data, batches in MODELS[:1] + MODELS[3:4] if quick else MODELS:
        for batch in batches[:1] if quick else batches:
            for plan in (PLANS + (CUTS if model in CUT_MODELS else ()))[:: 3 if quick else 1]:
                workers = plan.get("workers", 2)
                if workers * plan["threads"] <= cores:
                    yield Row(model, data, batch, dict(plan))


def measure(row: Row, ways: Sequence[Way], turns: int, cluster: Cluster) -> None:
    """Alternate runs and profiles, then predict the step by each method."""
    try:
        task = row.task(200)
        decided = api.resolve_for_machine(task, mh.Plan(**row.plan))
        model, splits = api.build_model_and_data(task, None)
        plan, given = (
            fit_partitioning(decided, model, task, splits.train).plan,
            PredictionContext(task, cluster, model, splits, here=True),
        )
        assert plan.workers is not None
        tables = {"task": task.as_table(), "plan": plan.as_table()}
        transport = "shared" if plan.workers == 1 else plan.transport
        with start_worker_group(transport, plan.workers, threads=plan.threads) as workers:
            turned = interleaved.run_interleaved(
                workers,
                plan,
                tables,
                turns,
                row.knots,
                step_time.list_requested_operations(given, plan),
            )
    except ManyhandsError as e:
        row.failures["run"] = str(e).splitlines()[0]
        return
    result = turned.profiles
    row.runs_s = [float(np.median(turn)) for turn in turned.times]
    for way in ways:
        if way == "grid" and not row.knots:
            continue
        try:
            if way == "measured":
                profiles = [turn[0] for turn in result]
            elif way == "grid":
                profiles = [grid(turn) for turn in result]
            else:
                elsewhere = dataclasses.replace(given, here=False)
                calculated = get_step_profile(elsewhere, plan, compute=way, fresh=False)
                calculated = dataclasses.replace(calculated, curves=result[0][0].curves)
                profiles = [calculated]
                if way == "operators":  # each turn says how quick the machine was in it
                    each_turn = zip(turned.slower, turned.fetches, strict=True)
                    profiles = [correct_for_host_speed(calculated, k, fetch_s) for k, fetch_s in each_turn]
            guesses = [step_time.predict_step(given, plan, profile=each) for each in profiles]
        except ManyhandsError as e:
            row.failures[way] = str(e).splitlines()[0]
        else:
            row.predicted_s[way] = [guess.step_s for guess in guesses]
            if way == "measured":
                row.error = statistics.median(guess.error for guess in guesses)


def grid(result: Sequence[StepProfile]) -> StepProfile:
    """Interpolate linearly between the profiles at the two other batch sizes; take the rest from the nearer one."""
    _, near, far = result
    points = tuple((p.samples, p.compute_s) for p in (near, far))
    return dataclasses.replace(near, points=points, source="grid")


def add_baselines(every: Sequence[Row]) -> None:
    """Add the baselines: the roofline with one factor fitted to single workers, and perfect scaling of one worker."""
    single = [r for r in every if r.runs_s and r.plan.get("workers") == 1 and r.plan["threads"] == 1]
    ratios = [r.step_s / guess for r in single if (guess := r.best_guess("roofline"))]
    factor = statistics.geometric_mean(ratios) if ratios else 1.0
    alone = {r.case: r.step_s for r in single}
    for r in every:
        if (guess := r.best_guess("roofline")) is not None:
            r.predicted_s["one factor"] = [guess * factor]
        if r.case in alone and r not in single:
            r.predicted_s["last known"] = [alone[r.case] / r.plan.get("workers", 1)]


def compute_regrets(every: Sequence[Row]) -> list[tuple[str, float, str, str]]:
    """Return, per model and batch size, the time lost by following the predictions, the chosen plan and the best."""
    cases: dict[tuple[str, int], list[Row]] = {}
    for r in every:
        if r.runs_s and r.best_guess("measured") is not None:
            cases.setdefault(r.case, []).append(r)
    result = []
    for (model, batch), each in cases.items():
        chosen = min(each, key=lambda r: r.best_guess("measured") or math.inf)
        best = min(each, key=lambda r: r.step_s)
        result.append((f"{model}, batch {batch}", chosen.step_s / best.step_s - 1, _plan(chosen), _plan(best)))
    return result


def score_processes_vs_threads(every: Sequence[Row]) -> tuple[int, int]:
    """Count the cases that correctly predict whether two workers or two threads are faster, and all cases."""
    right = asked = 0
    cases: dict[tuple[str, int], dict[str, Row]] = {}
    for r in every:
        kind = "threads" if r.plan == PLANS[1] else "processes" if r.plan == PLANS[2] else ""
        if kind and r.runs_s and r.best_guess("measured") is not None:
            cases.setdefault(r.case, {})[kind] = r
    for each in cases.values():
        if len(each) == 2:
            a, b = each["threads"], each["processes"]
            asked += 1
            right += (a.step_s < b.step_s) == ((a.best_guess("measured") or 0) < (b.best_guess("measured") or 0))
    return right, asked


def _plan(row: Row) -> str:
    return ", ".join(f"{k}={v}" for k, v in row.plan.items())


# -- the report --------------------------------------------------------------------------------------------------------


def report(every: Sequence[Row], command: str) -> list[str]:
    """Format the report as Markdown."""
    ran = [r for r in every if r.runs_s]
    floors = sorted(r.floor for r in ran)
    p90 = floors[min(len(floors) - 1, int(0.9 * len(floors)))]
    output = [
        f"{len(ran)} configurations on {cpus.count_usable_cores()} cores, `{command}`; torch {_torch()}. By how much "
        f"runs of one configuration differ, the noise floor: median {statistics.median(floors):.1%}, mean "
        f"{statistics.fmean(floors):.1%}, 90 % under {p90:.1%}.",
        "",
    ]
    table = []
    for way in WAYS:
        pairs = [(r.best_guess(way), r.step_s) for r in ran if way in r.predicted_s or way in r.failures]
        if pairs:
            table.append([way, *scores.Score.of(pairs).cells()])
    output += scores.table(HEAD, table)
    quiet = [r for r in ran if r.floor <= statistics.median(floors)]
    pairs = [(r.best_guess("measured"), r.step_s) for r in quiet]
    output += [
        "",
        f"On the quieter half of the rows, where runs differ by {statistics.median(floors):.1%} or less:",
        "",
    ]
    output += scores.table(HEAD, [["measured", *scores.Score.of(pairs).cells()]])
    for title, key in (("model", lambda r: r.model), ("plan", _plan)):
        groups: dict[str, list[Row]] = {}
        for r in ran:
            groups.setdefault(key(r), []).append(r)
        each = [
            [name, *scores.Score.of([(r.best_guess("measured"), r.step_s) for r in group]).cells()]
            for name, group in groups.items()
        ]
        output += ["", f"By {title}, computing measured:", "", *scores.table((title, *HEAD[1:]), each)]
    lost = compute_regrets(ran)
    right, asked = score_processes_vs_threads(ran)
    inside = [r for r in ran if (g := r.best_guess("measured")) is not None and abs(g / r.step_s - 1) <= 2 * r.error]
    output += [
        "",
        f"Planner regret: mean {statistics.fmean(x[1] for x in lost):.1%}, worst {max(x[1] for x in lost):.1%} over "
        f"{len(lost)} models and batches. Two processes or two threads: right in {right} of {asked}. Within twice "
        f"its own error bar: {len(inside)} of {len(ran)}.",
        "",
        *scores.table(
            ("model, batch", "regret %", "chosen", "best"), [[n, f"{100 * x:.1f}", a, b] for n, x, a, b in lost]
        ),
    ]
    worst = sorted(ran, key=lambda r: -abs((r.best_guess("measured") or r.step_s) / r.step_s - 1))[:10]
    output += ["", "The ten worst:", ""]
    output += scores.table(
        ("configuration", "measured ms", "predicted ms", "error %", "runs differ by %"),
        [
            [
                str(r),
                f"{1e3 * r.step_s:.3f}",
                f"{1e3 * (r.best_guess('measured') or 0):.3f}",
                f"{100 * ((r.best_guess('measured') or 0) / r.step_s - 1):+.1f}",
                f"{100 * r.floor:.1f}",
            ]
            for r in worst
        ],
    )
    failed = {f"{way}: {why}" for r in every for way, why in r.failures.items()}
    return output + (["", "Not predicted or not run:", "", *(f"- {x}" for x in sorted(failed))] if failed else [])


def compute_results(every: Sequence[Row]) -> dict[str, tuple[str, bool]]:
    """Compute the values for the results page."""
    ran = [r for r in every if r.runs_s]
    result = {}
    for way, (claim, mean, p90) in CLAIMS.items():
        score = scores.Score.of([(r.best_guess(way), r.step_s) for r in ran if way in r.predicted_s])
        reached = score.mean <= mean and score.p90 <= p90
        result[claim] = (f"{100 * score.mean:.1f} %, nine in ten under {100 * score.p90:.1f} %", reached)
    lost = [regret for _, regret, _, _ in compute_regrets(ran)]
    mean = statistics.fmean(lost)
    return {**result, REGRET: (f"{100 * mean:.1f} %, at most {100 * max(lost):.1f} %", mean <= MAX_REGRET)}


def _torch() -> str:
    import torch

    return torch.__version__


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure, predict and print the report."""
    parser = argparse.ArgumentParser(prog="python -m validation.measured", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="a few configurations, once: a smoke run")
    parser.add_argument("--turns", type=int, default=interleaved.ROUNDS, help="of runs and of profiles, each")
    parser.add_argument("--only", default="", help="rows whose text contains this")
    parser.add_argument("--json", type=Path, help="all rows as one JSON document")
    parser.add_argument("--write", action="store_true", help="put the main figures into docs/results.md")
    args = parser.parse_args(arguments)
    logging.getLogger("manyhands").setLevel(logging.ERROR)
    ways: tuple[Way, ...] = ("measured", "grid", "operators", "roofline")
    cluster = calibration.load_cached_cluster()
    if cluster is None:
        raise BadInput("this machine is not calibrated; first: manyhands calibrate.")
    every = [r for r in rows(args.quick) if args.only in str(r)]
    if not every:
        raise BadInput(f"--only {args.only!r}: no configuration's text contains it.")
    start = time.perf_counter()
    for i, row in enumerate(every):
        measure(row, ways, args.turns, cluster)
        guess = row.best_guess("measured")
        error = f"{100 * (guess / row.step_s - 1):+.1f} %" if guess and row.runs_s else str(row.failures)
        print(f"[{i + 1}/{len(every)}, {time.perf_counter() - start:.0f} s] {row}: {error}", file=sys.stderr)
    add_baselines(every)
    command = "python -m validation.measured" + (" --quick" if args.quick else "")
    lines = report(every, command)
    print("\n".join(lines))
    if args.json:
        args.json.write_text(json.dumps([r.__dict__ for r in every], indent=1))
    if args.write:
        page.write("measured", compute_results(every))
    return 0


if __name__ == "__main__":
    sys.exit(main())
