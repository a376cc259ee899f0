"""Learning curves from the records of evaluations: the cost of reaching a target, and the mean of several runs.

The cost is samples, or seconds of training without evaluation. `simulation.scaling.target` interpolates it.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from manyhands.simulation.scaling.target import Target
from manyhands.studies.analysis.cell_summary import Line
from manyhands.studies.analysis.primary_metric import (
    ACCURACY,
    IN_POINTS,
    LOSS,
    SHARES,
    Scale,
    own_scale,
    signed,
    value_in,
)
from manyhands.studies.store import Row

#: The x axis of a learning curve.
Cost = Literal["samples", "train_s"]

History = Sequence[Mapping[str, Any]]

#: Accuracies closer than this count as equal; a small test set needs a larger margin, see `margin`.
POINT = 0.01
#: Test set sizes of the built-in data sets, which measurements do not record.
TESTED = {"digits": 360, "mnist": 10_000}
#: Test losses and other metrics closer than this fraction count as equal. Our estimate, from the spread between seeds.
LOSS_SHARE = 0.02


def default_target(finals: Sequence[float], scale: Scale) -> float:
    """Return a target that all these runs reach: the worst final value, relaxed by one point or `LOSS_SHARE`."""
    worst = min(finals, key=lambda value: signed(scale, value))
    return worst - signed(scale, POINT if scale in IN_POINTS else LOSS_SHARE * abs(worst))


def points(history: History, scale: Scale, cost: Cost) -> list[tuple[float, float]]:
    """Return the (cost, value) pairs of all evaluation records that have both."""
    pairs = ((record.get(cost), value_in(record, scale)) for record in history)
    return [(float(x), float(y)) for x, y in pairs if x is not None and y is not None]


def reached_at(history: History, target: float, scale: Scale, cost: Cost) -> float | None:
    """Return the samples or seconds at which a run first reached the target, or None."""
    return crossing(points(history, scale, cost), target, scale)


def crossing(curve: Iterable[tuple[float, float]], target: float, scale: Scale) -> float | None:
    """Return the cost at which a curve of (cost, value) points first reaches the target, or None."""
    return Target(scale, target, higher=signed(scale, 1.0) > 0).find_crossing(curve)


def last(history: History, scale: Scale) -> float | None:
    """Return the metric at the last evaluation, or None if it is missing or not finite."""
    values = [y for _, y in points(history, scale, "samples")]
    return values[-1] if values and math.isfinite(values[-1]) else None


def scale_of(rows: Iterable[Row]) -> Scale | None:
    """Select the first of the task's metric, accuracy and test loss for which every evaluated run has a curve."""
    evaluated = [row for row in rows if row.history]
    for scale in (own_scale(evaluated[0]), ACCURACY, LOSS) if evaluated else ():
        if scale and all(points(row.history, scale, "samples") for row in evaluated):
            return scale
    return None


@dataclass(frozen=True)
class Learned:
    """One point of a learning curve averaged over runs."""

    samples: float
    train_s: float
    value: float
    low: float  # the lowest and highest run
    high: float
    runs: int


def mean_curve(histories: Sequence[History], scale: Scale) -> tuple[Learned, ...]:
    """Average the learning curves at each step at which every run was evaluated."""
    by_step: dict[int, list[Mapping[str, Any]]] = {}
    for history in histories:
        for record in {r["step"]: r for r in history if value_in(r, scale) is not None}.values():
            by_step.setdefault(record["step"], []).append({**record, "value": value_in(record, scale)})
    return tuple(
        Learned(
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


def tested(line: Line) -> int | None:
    """Return the number of samples in the test set, if known."""
    return TESTED.get(line.measured.data.partition("(")[0]) if line.measured is not None else None


def margin(a: float, b: float, samples: int | None) -> float:
    """Return the largest accuracy difference attributable to chance: two standard errors, and at least one point.

    The error is that of a difference of two independent proportions: an upper bound, as both use the same test set.
    For 360 samples and 95 % it is 3.2 points.
    """
    if samples is None:
        return POINT
    return max(POINT, 2 * math.sqrt(sum(share * (1 - share) for share in (a, b)) / samples))


def alike(a: float, b: float, scale: Scale, samples: int | None = None) -> bool:
    """Return whether two metric values differ by no more than chance, on a test set of size ``samples``."""
    bound = POINT if scale in IN_POINTS else LOSS_SHARE * max(abs(a), abs(b))
    if not math.isfinite(a - b):
        return False
    if scale in SHARES and 0 <= min(a, b) <= max(a, b) <= 1:
        bound = margin(a, b, samples)
    return abs(a - b) <= bound * (1 + 1e-9)  # rounding: 0.95 − 0.94 > 0.01


def no_worse(a: float, b: float, scale: Scale, samples: int | None = None) -> bool:
    """Return whether ``a`` is at least as good as ``b``, up to chance; False if ``a`` is NaN."""
    return not math.isnan(a) and (signed(scale, a) >= signed(scale, b) or alike(a, b, scale, samples))
