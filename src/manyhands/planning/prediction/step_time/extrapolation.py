"""Predicts a whole run from short real runs of the same plan.

    step  = the median of the runs' median steps
    error = exp √((t · s)² (1 + 1/n) + FLOOR²) − 1

n: runs; s: the standard deviation of the logarithms of their steps; t: Student's quantile. That is the interval in
which one more run falls. Steps within a run tell little about it: they share their memory layout, their cores and
whatever else the machine was doing.

Beyond ± 25 %, the command prints a range and reports a busy machine.
"""

from __future__ import annotations

import dataclasses
import math
import statistics
from collections.abc import Sequence

from manyhands._internal.statistics import compute_t_quantile
from manyhands.parallel.interfaces import Measurement
from manyhands.planning.prediction.context import PredictionContext
from manyhands.planning.prediction.step_time.step import Prediction
from manyhands.training.plan import ResolvedPlan

#: Student's t is taken for 95 % on both sides, with at most this many degrees of freedom. The bar is to cover 90 %,
#: but runs that follow each other are more similar than a later one.
MAX_DEGREES_OF_FREEDOM = 9
#: The error that remains if all runs agree: a machine's speed drifts, and a long run is warmer than a short one.
MIN_ERROR = 0.05
#: Beyond this error a single value would mislead, so the answer is a range.
BUSY_ERROR = 0.25


@dataclasses.dataclass(frozen=True)
class ShortRun:
    """The first steps of a real run. ``mean_s``: the mean step after the warm-up, which decides a long run's time."""

    summary: Measurement
    mean_s: float


def estimate_error(times_s: Sequence[float]) -> float:
    """Estimate by what fraction another run's step time may differ from the median of the given runs' step times;
    return `BUSY_ERROR` if there is only one run.
    """
    runs = len(times_s)
    if runs == 1:
        return BUSY_ERROR
    spread = statistics.stdev(map(math.log, times_s)) * math.sqrt(1 + 1 / runs)
    return math.expm1(math.hypot(compute_t_quantile(min(runs - 1, MAX_DEGREES_OF_FREEDOM)) * spread, MIN_ERROR))


def extrapolate_runs(
    context: PredictionContext, plan: ResolvedPlan, runs: Sequence[ShortRun], mean_s: float = 0.0
) -> Prediction:
    """Extrapolate short ``runs`` to the task's whole run; a nonzero ``mean_s`` overrides their mean step time."""
    ordered = sorted((run.summary for run in runs), key=lambda summary: summary.step_s.median)
    middle = ordered[len(runs) // 2]
    times_s = [summary.step_s.median for summary in ordered]
    mean_s = mean_s or statistics.median(run.mean_s for run in runs)
    error = estimate_error(times_s)
    steps = context.steps
    summary = dataclasses.replace(
        middle,
        steps=steps,
        epochs=steps / context.steps_per_epoch,
        wall_s=steps * mean_s,
        samples_per_s=context.step_samples / mean_s,
        step_s=dataclasses.replace(middle.step_s, median=statistics.median(times_s)),
        train_loss=None,
        test_accuracy=None,
        metrics={},
        peak_memory_B=0,
    )
    notes = []
    if error > BUSY_ERROR:
        notes.append(
            f"this machine is too busy or unsteady for one estimate: the slowest of {len(runs)} short runs took "
            f"{times_s[-1] / times_s[0]:.2f} times as long as the fastest, so go by the range"
        )
    period = plan.strategy.exchange.every or 1
    if plan.workers > 1 and middle.steps < period <= steps:
        notes.append(
            f"workers exchange every {period:,} steps, which the short runs did not reach; that cost is missing"
        )
    link_B = {"within": summary.sent_B_per_step} if plan.workers > 1 else {}
    return Prediction(
        plan,
        context.cluster.name,
        summary,
        error,
        {"run": 1.0},
        link_B,
        tuple(notes),
        runs=len(runs),
        busy=error > BUSY_ERROR,
    )
