"""`predict` against `train`, on ten networks that it was not tuned to, on a quiet machine or with one core busy.

    python -m validation.trials [--turns 7] [--machines quiet busy] [--rows FILE] [--write]
    python -m validation.trials --parts      # where a modeled step differs from a real one

A turn visits every network with one worker and with two, at batch sizes that rotate among the networks: it predicts,
and then trains for `TRAIN_S`. A shared host has two speeds, a factor of 1.6 apart, and stays at each for seconds. So
the error of a case is the median of its turns' ratios, and the bias is the mean of those errors with their signs. That
of a single prediction includes the machine's noise, which the run of the turn before shows. Short runs use no
calibration.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import itertools
import json
import logging
import os
import statistics
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import manyhands as mh
from manyhands.parallel.interfaces import Measurement
from validation import page, unseen
from validation.scores import Score, table

TRAIN_S = 0.8
CLAIMS = {"quiet": "step of ten unseen networks", "busy": "the same with one core busy"}
PARTS = ("compute", "communicate", "wait", "update")

Row = dict[str, Any]


def build_task(network: str, batch_size: int) -> mh.Task:
    """Build the task of one of the frozen networks."""
    data, loss, optimizer = unseen.NETWORKS[network]
    model, data = (f"{unseen.__name__}:{name}" for name in (network, data))
    return mh.Task(model=model, data=data, loss=loss, optimizer=optimizer, batch_size=batch_size, epochs=1000)


@contextlib.contextmanager
def apply_machine_load(kind: str) -> Iterator[None]:
    """Keep one core busy with another process during this context if ``kind`` is ``busy``."""
    if kind != "busy":
        yield
        return
    with subprocess.Popen([sys.executable, "-c", f"import os\nwhile os.getppid() == {os.getpid()}: pass"]) as other:
        try:
            yield
        finally:
            other.kill()


def train_briefly(task: mh.Task, plan: mh.Plan) -> Measurement:
    """Train for `TRAIN_S` and return the summary; a shorter task might get other engines or fetchers."""
    summary = mh.train(dataclasses.replace(task, seconds=TRAIN_S), plan, progress=False).summary
    assert summary is not None
    return summary


def measure_rows(turns: int, machines: Sequence[str]) -> Iterator[Row]:
    """Yield a row for each prediction and the run after it. Both resolve every ``auto`` on their own."""
    for _, kind in itertools.product(range(turns), machines):
        with apply_machine_load(kind):
            cases = itertools.product(unseen.NETWORKS, (1, 2))
            for (network, workers), batch_size in zip(cases, itertools.cycle(unseen.BATCH_SIZES)):
                task, plan = build_task(network, batch_size), mh.Plan(workers=workers)
                guess = mh.predict(task, plan, memory=False)
                run = train_briefly(task, plan)
                case = {"machine": kind, "case": f"{network}, batch {batch_size}, {workers} workers"}
                yield case | {"predicted_s": guess.step_s, "range_s": guess.range_s, "real_s": run.step_s.median}


def scores(rows: Sequence[Row]) -> dict[str, Score]:
    """Score single predictions, each case's median ratio over the rounds, and each run as a predictor of the next."""
    cases = defaultdict(list)
    for row in rows:
        cases[row["case"]].append((row["predicted_s"], row["real_s"]))
    medians = [(statistics.median(guess / real for guess, real in pairs), 1.0) for pairs in cases.values()]
    repeats = [(first[1], second[1]) for pairs in cases.values() for first, second in itertools.pairwise(pairs)]
    single = list(itertools.chain(*cases.values()))
    return {"each": Score.of(single), "median of the turns": Score.of(medians), "the run before": Score.of(repeats)}


def _format_score(score: Score) -> tuple[str, bool]:
    text = f"{100 * score.mean:.1f} %, nine in ten under {100 * score.p90:.1f} %"
    return text, score.mean <= 0.07


def report(rows: Sequence[Row]) -> dict[str, tuple[str, bool]]:
    """Print the errors, and return the figures for the page of results."""
    results, lines = {}, []
    for kind, claim in CLAIMS.items():
        if not (own := [row for row in rows if row["machine"] == kind]):
            continue
        by_method = scores(own)
        lines += [[kind, name, *score.cells()] for name, score in by_method.items()]
        results[claim] = _format_score(by_method["median of the turns"])
        bias, suffix = by_method["median of the turns"].bias, "" if kind == "quiet" else f", {kind}"
        results[f"its bias{suffix}"] = f"{100 * bias:+.1f} %", abs(bias) <= 0.03
        results[f"a single prediction against the next run{suffix}"] = _format_score(by_method["each"])
        results[f"a run against the same run a minute earlier{suffix}"] = _format_score(by_method["the run before"])
        share = statistics.fmean(row["range_s"][0] <= row["real_s"] <= row["range_s"][1] for row in own)
        bar = statistics.median(row["range_s"][1] / row["predicted_s"] - 1 for row in own)
        results[f"runs within the error bar{suffix}"] = f"{100 * share:.0f} %", share >= 0.9
        results[f"the median error bar{suffix}"] = f"± {100 * bar:.0f} %", True
    print(*table(["machine", "error in %", "mean", "median", "p90", "max", "bias", "n", "failed"], lines), sep="\n")
    print(*(f"{claim}: {value}" for claim, (value, _) in results.items()), sep="\n")
    return results


def parts(turns: int) -> None:
    """Print by how much each part of a modeled step differs from the real one, in percent of the real step.

    Parts are means, and the step is a median, so they need not add up.
    """
    differences = defaultdict(list)
    for _, network, workers in itertools.product(range(turns), unseen.NETWORKS, (1, 2)):
        task = build_task(network, unseen.BATCH_SIZES[0])
        guess = mh.predict(task, mh.Plan(workers=workers), compute="measured", memory=False, fresh=True)
        run = train_briefly(task, guess.plan)
        real_s = run.step_s.median
        each = [getattr(guess.summary.step_parts_s, part) - getattr(run.step_parts_s, part) for part in PARTS]
        whole = guess.step_s - real_s
        group = str(workers), "under 1 ms" if real_s < 1e-3 else "longer"
        differences[group].append([100 * s / real_s for s in (*each, whole, abs(whole))])
    lines = [
        [*group, str(len(rows)), *(f"{statistics.fmean(column):+.0f}" for column in zip(*rows, strict=True))]
        for group, rows in sorted(differences.items())
    ]
    print(*table(["workers", "steps", "n", *PARTS, "bias of the step", "its error"], lines), sep="\n")


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--turns", type=int, default=7)
    parser.add_argument("--machines", nargs="+", choices=CLAIMS, default=["quiet"])
    parser.add_argument("--rows", type=Path, help="add the rows to this file, and score all that it holds")
    parser.add_argument("--parts", action="store_true")
    parser.add_argument("--write", action="store_true", help="put the figures into docs/results.md")
    args = parser.parse_args()
    logging.disable(logging.WARNING)
    if args.parts:
        parts(args.turns)
        return
    rows = list(map(json.loads, args.rows.read_text().splitlines())) if args.rows and args.rows.exists() else []
    with open(args.rows or os.devnull, "a") as file:
        for row in measure_rows(args.turns, args.machines):
            rows.append(row)
            print(json.dumps(row), file=file, flush=True)
    results = report(rows)
    if args.write:
        page.write("trials", results)


if __name__ == "__main__":
    main()
