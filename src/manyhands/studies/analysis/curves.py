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

#: What learning costs.
Cost = Literal["samples", "train_s"]

History = Sequence[Mapping[str, Any]]

#: Accuracies closer than this are alike; a small test set needs a larger margin, see `margin`.
POINT = 0.01
#: Samples in the test sets of built-in data, as a measurement does not tell.
TESTED = {"digits": 360, "mnist": 10_000}
#: Test losses and other metrics closer than this share are alike. Our estimate, from the spread between seeds.
LOSS_SHARE = 0.02


def default_target(finals: Sequence[float], scale: Scale) -> float:
    """A target that all runs with these final values reach: the worst, relaxed by a point or `LOSS_SHARE`."""
    worst = min(finals, key=lambda value: signed(scale, value))
    return worst - signed(scale, POINT if scale in IN_POINTS else LOSS_SHARE * abs(worst))


def points(history: History, scale: Scale, cost: Cost) -> list[tuple[float, float]]:
    """The (cost, value) pairs of all records that have both."""
    pairs = ((record.get(cost), value_in(record, scale)) for record in history)
    return [(float(x), float(y)) for x, y in pairs if x is not None and y is not None]


def reached_at(history: History, target: float, scale: Scale, cost: Cost) -> float | None:
    """The cost at which a run first reached the target, or None."""
    return crossing(points(history, scale, cost), target, scale)


def crossing(curve: Iterable[tuple[float, float]], target: float, scale: Scale) -> float | None:
    """The cost at which a curve of (cost, value) points first reaches the target, or None."""
    return Target(scale, target, higher=signed(scale, 1.0) > 0).find_crossing(curve)


def last(history: History, scale: Scale) -> float | None:
    """The value of the last evaluation, as a ground for a target: None if there is none, or it is not finite."""
    values = [y for _, y in points(history, scale, "samples")]
    return values[-1] if values and math.isfinite(values[-1]) else None


def scale_of(rows: Iterable[Row]) -> Scale | None:
    """The task's own metric if every evaluated run has a curve of it, else accuracy, else the test loss, else None."""
    evaluated = [row for row in rows if row.history]
    for scale in (own_scale(evaluated[0]), ACCURACY, LOSS) if evaluated else ():
        if scale and all(points(row.history, scale, "samples") for row in evaluated):
            return scale
    return None


@dataclass(frozen=True)
class Learned:
    """The mean over runs at one step at which all of them were evaluated."""

    samples: float
    train_s: float
    value: float
    low: float  # the lowest and highest run
    high: float
    runs: int


def mean_curve(histories: Sequence[History], scale: Scale) -> tuple[Learned, ...]:
    """The mean curve, at each step for which every run has a record."""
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


def tested(of: Line) -> int | None:
    """The number of samples in the test set, if known."""
    return TESTED.get(of.measured.data.partition("(")[0]) if of.measured is not None else None


def margin(a: float, b: float, samples: int | None) -> float:
    """The largest difference of accuracies that chance explains: two standard errors, and at least one point.

    The error is that of a difference of two independent shares: an upper bound, as both use the same test set. For 360
    samples and 95 % it is 3.2 points.
    """
    if samples is None:
        return POINT
    return max(POINT, 2 * math.sqrt(sum(share * (1 - share) for share in (a, b)) / samples))


def alike(a: float, b: float, scale: Scale, samples: int | None = None) -> bool:
    """Whether chance explains the difference of two results, on a test set of ``samples``."""
    bound = POINT if scale in IN_POINTS else LOSS_SHARE * max(abs(a), abs(b))
    if not math.isfinite(a - b):
        return False
    if scale in SHARES and 0 <= min(a, b) <= max(a, b) <= 1:
        bound = margin(a, b, samples)
    return abs(a - b) <= bound * (1 + 1e-9)  # rounding: 0.95 − 0.94 > 0.01


def no_worse(a: float, b: float, scale: Scale, samples: int | None = None) -> bool:
    """Whether ``a`` is at least as good as ``b``, or alike; never if it is NaN."""
    return not math.isnan(a) and (signed(scale, a) >= signed(scale, b) or alike(a, b, scale, samples))
