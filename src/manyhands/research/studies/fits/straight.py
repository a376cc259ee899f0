"""Least-squares fits of straight lines and power laws, with a Student's t confidence interval for the slope.

    slope       y = a + b x            b in the unit of y over that of x
    power law   y = a x^b              a straight line of log y on log x; b has no unit
    interval    b ± t(n − 2) √( Σ residual² / (n − 2) / Σ (x − x̄)² )

n: points, t: the 97.5 % quantile of Student's t. Exact for independent normal residuals of equal variance (in the power
law: of the logarithms), otherwise an approximation. A repeat counts as a point.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np

from manyhands._internal.statistics import CannotFit, Estimate, compute_t_quantile
from manyhands.research.studies.fits.points import check_fit, group_points

_SLOPE, _POWER = "A slope", "A power law"
#: A power law may miss by a factor of 2, as variances of few repeats vary: those of ten normal values by 47 %, √(2/9).
_MAX_ERROR_FACTOR = 2.0


@dataclass(frozen=True)
class SlopeFit:
    """A least-squares straight line: its slope with a confidence interval, and its intercept."""

    slope: Estimate
    intercept: float
    points: int


@dataclass(frozen=True)
class PowerLaw:
    """A fitted power law, y = factor · x^exponent, with a confidence interval for the exponent."""

    exponent: Estimate
    factor: float
    points: int
    miss: float  # typical relative error


def slope(points: Iterable[tuple[float, float]]) -> SlopeFit | CannotFit:
    """Fit the slope of y on x by least squares to (x, y) points of any sign, with Student's interval.

    It needs at least three points, as two leave no residuals to estimate the spread from, at two or more different x.

        slope([(1, 2.0), (2, 3.1), (3, 3.9)]).slope.value    # 0.95
    """
    ordered = sorted((float(x), float(y)) for x, y in points)
    bad = [point for point in ordered if not all(math.isfinite(number) for number in point)]
    if bad:
        return CannotFit(_SLOPE, f"each point must be finite, and {bad[0]} is not.")
    if len(ordered) < 3:
        return CannotFit(_SLOPE, f"3 points are needed for 2 unknowns, not {len(ordered)}.")
    if ordered[0][0] == ordered[-1][0]:
        return CannotFit(_SLOPE, f"different x are needed, and all {len(ordered)} points have x = {ordered[0][0]:g}.")
    x, y = np.array(ordered).T
    unit = float(x[-1] - x[0])  # so that no square overflows or vanishes
    offsets = (x - x.mean()) / unit
    value = float(offsets @ (y - y.mean()) / (offsets @ offsets)) / unit
    intercept = float(y.mean() - value * x.mean())
    residuals = y - y.mean() - value * unit * offsets
    freedom = len(ordered) - 2
    half = compute_t_quantile(freedom) * math.sqrt(float(residuals @ residuals / freedom / (offsets @ offsets))) / unit
    return SlopeFit(Estimate(value, value - half, value + half), intercept, len(ordered))


def power_law(points: Iterable[tuple[float, float]]) -> PowerLaw | CannotFit:
    """Fit y = a x^b to positive (x, y) points by least squares on logarithms, with Student's interval for b.

    It needs at least three distinct x, one of them to test the law. The variance of averages over P should give b = −1.

        power_law([(1, 8.0), (2, 4.0), (4, 2.0)]).exponent.value    # -1
    """
    points = list(points)
    groups = group_points(_POWER, points, x="x", y="y", unknowns=2)
    if isinstance(groups, CannotFit):
        return groups
    line = slope((math.log(x), math.log(y)) for x, y in points)
    if isinstance(line, CannotFit):
        return CannotFit(_POWER, line.reason)
    fitted = np.exp(line.intercept + line.slope.value * np.log(groups.x))
    miss = check_fit(_POWER, groups, fitted, x="x", far=_MAX_ERROR_FACTOR)
    if isinstance(miss, CannotFit):
        return miss
    return PowerLaw(line.slope, math.exp(line.intercept), line.points, miss)
