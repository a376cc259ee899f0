"""Analyzes how the time to reach a training result changes with the number of workers."""

import dataclasses
import itertools
import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Protocol

__all__ = ["Scaling", "ScalingCurve", "ScalingPoint"]
#: The least speed-up from doubling the workers that is worth it: three quarters of the ideal one.
MIN_DOUBLING_GAIN = 1.5


# -- sweep -------------------------------------------------------------------------------------------------------------
# Compares run times across worker counts, to find how many workers are worth using.
#
# gain   (t(w₁) / t(w₂))^(1 / log₂(w₂ / w₁)): the speed-up of doubling the workers, from one count to the next
# knee   the last count up to which every gain is at least `MIN_DOUBLING_GAIN`


class SweepPoint(Protocol):
    """The time that some work takes on one number of workers."""

    @property
    def workers(self) -> int:
        """The number of workers."""

    @property
    def time_s(self) -> float:
        """The seconds that the work takes on this number of workers."""


@dataclass(frozen=True)
class Sweep[PointT: SweepPoint]:
    """The times of the same work at several worker counts; ``points`` is non-empty and sorted by worker count."""

    points: tuple[PointT, ...]

    @property
    def knee(self) -> PointT:
        """The last point up to which each doubling of the workers is at least `MIN_DOUBLING_GAIN` times as fast."""
        for fewer, more in itertools.pairwise(self.points):
            if compute_gain(fewer, more) < MIN_DOUBLING_GAIN:
                return fewer
        return self.points[-1]

    @property
    def fastest(self) -> PointT:
        """The point with the shortest time; of equal ones, that with the fewest workers."""
        return min(self.points, key=lambda point: point.time_s)

    @property
    def cheapest(self) -> PointT:
        """The point with the fewest worker-seconds."""
        return min(self.points, key=lambda point: point.workers * point.time_s)


def compute_gain(fewer: SweepPoint, more: SweepPoint) -> float:
    """Compute the speed-up per doubling of the workers between two points."""
    if not more.time_s:
        return math.inf
    try:
        return math.pow(fewer.time_s / more.time_s, 1 / math.log2(more.workers / fewer.workers))
    except OverflowError:  # a large speed-up between nearly equal worker counts
        return math.inf


def list_doublings(first: int, last: int) -> tuple[int, ...]:
    """List ``first``, twice as many, four times as many … and ``last`` itself.

    >>> list_doublings(1, 6), list_doublings(3, 12)
    ((1, 2, 4, 6), (3, 6, 12))
    """
    doubled = (first << shift for shift in itertools.count())
    return (*itertools.takewhile(lambda count: count < last, doubled), last)


# -- result ------------------------------------------------------------------------------------------------------------
# The result types of `api.scale`: the time and money needed to reach the same training result at each worker count.
#
#     steps    S(B) = S₁ (1 + B_crit/B) / (1 + B_crit/B₁) with a global batch B, if one worker needs S₁ with its B₁
#     money    workers × hours × price of a worker-hour
#
# The steps follow McCandlish, Kaplan, Amodei et al. (2018), An empirical model of large-batch training,
# arXiv:1812.06162. Without a critical batch B_crit, every batch is taken to need the same number of samples.


def compute_steps_to_result(batch: int, first_batch: int, first_steps: int, critical_batch: float | None) -> int:
    """Compute the steps that a global batch size needs to match the result of ``first_steps`` steps at ``first_batch``.

    >>> compute_steps_to_result(400, 100, 1000, None), compute_steps_to_result(400, 100, 1000, 400)
    (250, 400)
    """
    more_samples = 1.0 if critical_batch is None else (batch + critical_batch) / (first_batch + critical_batch)
    return max(1, math.ceil(round(first_steps * first_batch / batch * more_samples, 6)))


@dataclass(frozen=True)
class ScalingPoint:
    """The simulated time and cost of training at one worker count; ``useful`` is the fraction not lost to failures."""

    workers: int
    sites: int
    global_batch: int
    steps: int
    step_s: float  # the mean, without failures
    useful: float
    time_s: float
    worker_hours: float
    money: float | None
    approximations: tuple[str, ...]


@dataclass(frozen=True)
class ScalingCurve(Sweep[ScalingPoint]):
    """The simulated training time and cost of one strategy at increasing worker counts."""

    strategy: str


@dataclass(frozen=True)
class Scaling:
    """The result of `scale`: one scaling curve per strategy. ``refused`` lists (strategy, workers, reason) for each run
    that cannot work.
    """

    title: str
    curves: tuple[ScalingCurve, ...]
    assumptions: tuple[str, ...]
    refused: tuple[tuple[str, int, str], ...]

    def as_dict(self) -> dict[str, Any]:
        """Return plain values, ready for JSON."""
        curves = [
            {
                "strategy": curve.strategy,
                "sizes": tuple(map(dataclasses.asdict, curve.points)),
                "knee": curve.knee.workers,
                "fastest": curve.fastest.workers,
            }
            for curve in self.curves
        ]
        refused = [dict(zip(("strategy", "workers", "reason"), entry, strict=True)) for entry in self.refused]
        return {"title": self.title, "curves": curves, "assumptions": list(self.assumptions), "refused": refused}


# -- target ------------------------------------------------------------------------------------------------------------
# Defines a target value for a test metric, and finds the samples or seconds at which a learning curve reaches it.
#
#     at the first point that reaches the target y*, between (x₀, y₀) before it and (x₁, y₁):
#     x* = x₀ + (x₁ − x₀) (y* − y₀)/(y₁ − y₀)
#
# x is samples or seconds. Interpolating linearly is an approximation, off by less than the distance between points. If
# the first point has already reached the target, or y₀ or y₁ is not finite, x* = x₁, an upper bound. A curve that never
# reaches the target has no x*.


@dataclass(frozen=True)
class MetricTarget:
    """A value to reach on the test set: of ``test_accuracy``, ``test_loss`` or a metric."""

    figure: str
    value: float
    higher: bool = True  # is better

    def __str__(self) -> str:
        return f"{self.figure.replace('test_', 'test ')} {self.value:g}"

    def compute_gap(self, value: float) -> float:
        """Compute how far ``value`` is from the target: 0 or less if it reaches it, infinite for NaN."""
        return math.inf if math.isnan(value) else (self.value - value) * (1 if self.higher else -1)

    def find_crossing(self, curve: Iterable[tuple[float, float]]) -> float | None:
        """Find the cost at which a curve of (cost, value) points first reaches the target; None if it never does."""
        x0 = y0 = math.nan
        for x1, y1 in curve:
            if self.compute_gap(y1) <= 0:
                return x0 + (x1 - x0) * (self.value - y0) / (y1 - y0) if math.isfinite(y1 - y0) else x1
            x0, y0 = x1, y1
        return None
