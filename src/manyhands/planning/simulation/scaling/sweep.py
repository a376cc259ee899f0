"""Compares run times across worker counts, to find how many workers are worth using.

gain   (t(w₁) / t(w₂))^(1 / log₂(w₂ / w₁)): the speed-up of doubling the workers, from one count to the next
knee   the last count up to which every gain is at least `MIN_DOUBLING_GAIN`
"""

from __future__ import annotations

import itertools
import math
from dataclasses import dataclass
from typing import Generic, Protocol, TypeVar

#: The least speed-up from doubling the workers that is worth it: three quarters of the ideal one.
MIN_DOUBLING_GAIN = 1.5


class SweepPoint(Protocol):
    """The time that some work takes on one number of workers."""

    @property
    def workers(self) -> int:
        """The number of workers."""

    @property
    def time_s(self) -> float:
        """The seconds that the work takes on this number of workers."""


PointT = TypeVar("PointT", bound=SweepPoint)


@dataclass(frozen=True)
class Sweep(Generic[PointT]):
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
