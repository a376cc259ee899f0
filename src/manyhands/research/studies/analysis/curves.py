"""Learning curves from evaluation records: the samples or time needed to reach a target, and averages over runs.

The cost is samples, or seconds of training without evaluation. `simulation.scaling` interpolates it.
"""

import math
import statistics
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from manyhands.planning.simulation.scaling import MetricTarget
from manyhands.research.studies.analysis.cell_summary import CellSummary
from manyhands.research.studies.analysis.primary_metric import (
    ACCURACY,
    LOSS,
    POINT_METRICS,
    PROPORTION_METRICS,
    MetricName,
    find_task_metric,
    get_record_value,
    to_score,
)
from manyhands.research.studies.store import Row

#: The x axis of a learning curve.
CostAxis = Literal["samples", "train_s"]

History = Sequence[Mapping[str, Any]]

#: Accuracies closer than this count as equal; a small test set needs a larger margin, see `compute_accuracy_margin`.
MIN_ACCURACY_MARGIN = 0.01
#: Test set sizes of the built-in data sets, which measurements do not record.
TEST_SET_SIZES = {"digits": 360, "mnist": 10_000}
#: Test losses and other metrics closer than this fraction count as equal. Our estimate, from the spread between seeds.
RELATIVE_LOSS_MARGIN = 0.02


def compute_default_target(finals: Sequence[float], scale: MetricName) -> float:
    """Derive a target that every run reaches: the worst final metric value, relaxed by a small margin.

    The margin is one percentage point or `RELATIVE_LOSS_MARGIN`, depending on the metric.
    """
    worst = min(finals, key=lambda value: to_score(scale, value))
    return worst - to_score(scale, MIN_ACCURACY_MARGIN if scale in POINT_METRICS else RELATIVE_LOSS_MARGIN * abs(worst))


def extract_curve(history: History, scale: MetricName, cost: CostAxis) -> list[tuple[float, float]]:
    """Return the learning curve of a run as (samples or seconds, metric value) pairs, skipping incomplete records."""
    pairs = ((record.get(cost), get_record_value(record, scale)) for record in history)
    return [(float(x), float(y)) for x, y in pairs if x is not None and y is not None]


def find_cost_to_target(history: History, target: float, scale: MetricName, cost: CostAxis) -> float | None:
    """Return the samples or seconds at which a run first reached the target, or None."""
    return find_crossing(extract_curve(history, scale, cost), target, scale)


def find_crossing(curve: Iterable[tuple[float, float]], target: float, scale: MetricName) -> float | None:
    """Return the samples or seconds at which a learning curve first reaches the target metric value, or None."""
    return MetricTarget(scale, target, higher=to_score(scale, 1.0) > 0).find_crossing(curve)


def get_last_finite_value(history: History, scale: MetricName) -> float | None:
    """Return the metric at the last evaluation, or None if it is missing or not finite."""
    values = [y for _, y in extract_curve(history, scale, "samples")]
    return values[-1] if values and math.isfinite(values[-1]) else None


def select_curve_metric(rows: Iterable[Row]) -> MetricName | None:
    """Select the first of the task's metric, accuracy and test loss for which every evaluated run has a curve."""
    evaluated = [row for row in rows if row.history]
    for scale in (find_task_metric(evaluated[0]), ACCURACY, LOSS) if evaluated else ():
        if scale and all(extract_curve(row.history, scale, "samples") for row in evaluated):
            return scale
    return None


@dataclass(frozen=True)
class MeanCurvePoint:
    """One point of a learning curve averaged over runs."""

    samples: float
    train_s: float
    value: float
    low: float  # the lowest and highest run
    high: float
    runs: int


def compute_mean_curve(histories: Sequence[History], scale: MetricName) -> tuple[MeanCurvePoint, ...]:
    """Average the learning curves at each step at which every run was evaluated."""
    by_step: dict[int, list[Mapping[str, Any]]] = {}
    for history in histories:
        for record in {r["step"]: r for r in history if get_record_value(r, scale) is not None}.values():
            by_step.setdefault(record["step"], []).append({**record, "value": get_record_value(record, scale)})
    return tuple(
        MeanCurvePoint(
            statistics.fmean(r["samples"] for r in records),
            statistics.fmean(r["train_s"] for r in records),
            statistics.fmean(r["value"] for r in records),
            min(r["value"] for r in records),
            max(r["value"] for r in records),
            len(records),
        )
        for _, records in sorted(by_step.items())
        if len(records) == len(histories)
    )


def get_test_set_size(line: CellSummary) -> int | None:
    """Return the number of samples in the test set, if known."""
    return TEST_SET_SIZES.get(line.measured.data.partition("(")[0]) if line.measured is not None else None


def compute_accuracy_margin(a: float, b: float, samples: int | None) -> float:
    """Return the largest accuracy difference attributable to chance: two standard errors, and at least one point.

    The error is that of a difference of two independent proportions: an upper bound, as both use the same test set.
    For 360 samples and 95 % it is 3.2 points.
    """
    if samples is None:
        return MIN_ACCURACY_MARGIN
    return max(MIN_ACCURACY_MARGIN, 2 * math.sqrt(sum(share * (1 - share) for share in (a, b)) / samples))


def is_within_noise(a: float, b: float, scale: MetricName, samples: int | None = None) -> bool:
    """Return whether two metric values differ by no more than chance, on a test set of size ``samples``."""
    bound = MIN_ACCURACY_MARGIN if scale in POINT_METRICS else RELATIVE_LOSS_MARGIN * max(abs(a), abs(b))
    if not math.isfinite(a - b):
        return False
    if scale in PROPORTION_METRICS and 0 <= min(a, b) <= max(a, b) <= 1:
        bound = compute_accuracy_margin(a, b, samples)
    return abs(a - b) <= bound * (1 + 1e-9)  # rounding: 0.95 − 0.94 > 0.01


def is_no_worse(a: float, b: float, scale: MetricName, samples: int | None = None) -> bool:
    """Return whether ``a`` is at least as good as ``b``, up to chance; False if ``a`` is NaN."""
    return not math.isnan(a) and (to_score(scale, a) >= to_score(scale, b) or is_within_noise(a, b, scale, samples))
