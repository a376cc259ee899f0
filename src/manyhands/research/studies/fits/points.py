"""The steps that all fits share: check the points, group repeats, bootstrap them, and test the goodness of fit.

Repeats at the same worker count or batch are averaged: least squares on the means, weighted by their number, finds the
same parameters as least squares on all points.

The bootstrap draws within each count, and n − 1 of n values instead of n: the variance of their mean is then s²/n
without bias, where n draws give (n − 1)/n of it, half for two repeats (McCarthy & Snowden, The bootstrap and finite
population sampling, 1985). Deviations of the means are then widened by t(Σ (n − 1))/1.96, Student's correction for a
spread estimated from few values.

The intervals are approximate: of 100 that should contain the truth 95 times, 87 to 92 do with 2 repeats of each count,
89 to 95 with 3, and 91 to 95 with 5 or 10 (400 simulations of each law, normal relative errors of 5 or 10 %). They
reflect only the spread of repeats, not a law that is slightly wrong. If any count was measured only once there is no
interval, as its spread is unknown.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass

import numpy as np

from manyhands._internal.grouping import group_pairs
from manyhands._internal.reports.formatting import format_count, format_rounded_percent
from manyhands._internal.statistics import Array, CannotFit, compute_t_quantile, format_three_digits, split_draws

#: A law is rejected if its typical error exceeds this factor. Our estimate: speeds on an ordinary machine repeat to
#: 5 or 10 %, and their means better.
MAX_ERROR_FACTOR = 1.25
#: The same for noise: steps to a target and norms of gradients vary more than times do. Our estimate.
MAX_NOISE_ERROR_FACTOR = 1.5
#: Within this factor a law is accepted whatever its R²: if nothing varies, R² compares noise with noise.
NEGLIGIBLE_ERROR_FACTOR = 1.05
#: The 97.5 % quantile of the normal distribution.
_NORMAL_QUANTILE = 1.959964
#: A relative difference below this is rounding.
ROUNDING_TOLERANCE = 1e-9


@dataclass(frozen=True)
class GroupedPoints:
    """Measurements ``y`` grouped by their ``x``, in ascending order of ``x``."""

    x: Array
    y: tuple[Array, ...]

    @property
    def means(self) -> Array:
        """The mean of each group."""
        return np.array([values.mean() for values in self.y])

    @property
    def counts(self) -> Array:
        """The number of measurements in each group."""
        return np.array([values.size for values in self.y], dtype=np.float64)

    def bootstrap_means(self, draws: int) -> Array | None:
        """Return ``draws`` bootstrap resamples of every group's mean, or None if any group has only one measurement."""
        if any(values.size < 2 for values in self.y):
            return None
        rng = np.random.default_rng(0)
        drawn = np.stack([_resample_means(values, draws, rng) for values in self.y], axis=-1)
        freedom = sum(values.size - 1 for values in self.y)
        widened = self.means + compute_t_quantile(freedom) / _NORMAL_QUANTILE * (drawn - self.means)
        return np.maximum(widened, self.means / 10)  # all values are above 0, and so are their means


def _resample_means(cases: Array, draws: int, rng: np.random.Generator) -> Array:
    n = cases.size
    return np.concatenate([cases[rng.integers(0, n, (rows, n - 1))].mean(-1) for rows in split_draws(draws, n)])


def group_points(
    law: str,
    points: Iterable[tuple[float, float]],
    *,
    x: str,
    y: str,
    unknowns: int,
    least: float = 0.0,
    beyond: float = 0.0,
    measure: Callable[[float], float] = float,
) -> GroupedPoints | CannotFit:
    """Validate the (x, y) data for a fit and group it by ascending x; return `CannotFit` if it is insufficient.

    ``x`` and ``y`` are the names of one value each; ``least`` is the smallest possible x; only points with x above
    ``beyond`` are kept; ``measure`` transforms y before the fit.
    """
    pairs = [(float(a), float(b)) for a, b in points]
    bad = [point for point in pairs if not all(0 < number < math.inf for number in point)]
    if bad:
        at, value = bad[0]
        return CannotFit(law, f"each {x} and {y} must be finite and above 0, and {y} {value:g} at {x} {at:g} is not.")
    small = [a for a, _ in pairs if a < least]
    if small:
        return CannotFit(law, f"each {x} must be at least {least:g}, and {small[0]:g} is among them.")
    by_x = group_pairs((a, measure(b)) for a, b in sorted(pairs) if a > beyond)
    if len(by_x) <= unknowns:
        above = f" above {beyond:g}" if beyond else ""
        known = ", ".join(f"{number:g}" for number in by_x)
        needed = format_count(unknowns + 1, f"distinct {x}")
        present = f"{'is' if len(by_x) == 1 else 'are'} {len(by_x)} ({known})" if by_x else "is none"
        return CannotFit(
            law, f"{needed}{above} are needed for {format_count(unknowns, 'unknown')}, and there {present}."
        )
    return GroupedPoints(np.array(list(by_x)), tuple(np.array(number) for number in by_x.values()))


def check_fit(
    law: str, groups: GroupedPoints, fitted: Array, *, x: str, far: float = MAX_ERROR_FACTOR
) -> float | CannotFit:
    """Return the typical relative error of fitted values against the measurements, or `CannotFit` if it is too large.

    It is the root mean square of log(fitted/measured), which is the same for a quantity and its inverse. If it exceeds
    ``NEGLIGIBLE_ERROR_FACTOR``, the law must also have R² ≥ 0 on this scale: describe the data better than one number
    does.
    """
    measured, weights = np.log(groups.means), groups.counts / groups.counts.sum()
    deviations = np.log(fitted) - measured
    unexplained = float(weights @ deviations**2)
    total = float(weights @ (measured - weights @ measured) ** 2)
    miss = math.exp(math.sqrt(unexplained)) - 1
    if miss <= NEGLIGIBLE_ERROR_FACTOR - 1 or (miss <= far - 1 and unexplained <= total):
        return miss
    worst = int(np.argmax(np.abs(deviations)))
    factor = math.exp(abs(float(deviations[worst])))
    return CannotFit(
        law,
        f"the data do not follow it; the nearest curve misses by {format_rounded_percent(miss)} typically and by a "
        f"factor of {format_three_digits(factor)} at {x} {groups.x[worst]:g}.",
    )
