"""Serial fractions: the fraction of the work that more workers do not speed up.

    Amdahl 1967      S = 1 / (s + (1 − s)/p)     s: share of one worker's time; the work is fixed (strong scaling)
    Gustafson 1988   S = p − s (p − 1)           s: share of the p workers' time; the work grows with p (weak scaling)

p: workers, S: speed-up over one worker, s: serial fraction, from 0 (all work is divided) to 1 (none is). The two s are
different quantities. Neither law has a cost that grows with p; `manyhands.research.studies.fits.universal` has one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

import numpy as np

from manyhands._internal.reports.formatting import format_rounded_percent
from manyhands._internal.statistics import (
    NUM_BOOTSTRAP_DRAWS,
    Array,
    CannotFit,
    Estimate,
    compute_percentile_interval,
    format_three_digits,
)
from manyhands.research.studies.fits.points import MAX_ERROR_FACTOR, check_fit, group_points

_AMDAHL, _GUSTAFSON = "Amdahl's law", "Gustafson's law"


@dataclass(frozen=True)
class SerialFraction:
    """The best-fitting serial fraction of Amdahl's or Gustafson's law."""

    law: str
    serial: Estimate
    workers: tuple[float, ...]  # the counts above 1 that it was fitted to
    miss: float  # typical relative error

    def sentence(self) -> str:
        """Describe the fraction, the quality of the fit and its consequence in one sentence."""
        s = self.serial.value
        if self.law == _GUSTAFSON:
            consequence = f"each further worker adds {1 - s:.2f} of one"
        else:
            consequence = f"more workers gain at most {format_three_digits(1 / s)}×" if s else "no limit is in sight"
        return (
            f"{self.law} explains the speed-ups with {self.workers[0]:g} to {self.workers[-1]:g} workers by a serial "
            f"fraction of {self.serial}, off by {format_rounded_percent(self.miss)} typically; {consequence}."
        )


def amdahl(points: Iterable[tuple[float, float]]) -> SerialFraction | CannotFit:
    """Fit Amdahl's serial fraction to (workers, speed-up) points; a worker count may occur several times.

    Least squares on 1/S, which is linear in s:  1/S = 1/p + s (1 − 1/p). One worker is uninformative and is left out.
    At least two other counts are needed, one of them to test the law. The interval is a bootstrap within each count.

        amdahl([(2, 1.6), (4, 2.3)]).serial.value    # 0.25
    """
    return _fit_serial_fraction(_AMDAHL, points, lambda v: 1 / v, lambda p: p**0)


def gustafson(points: Iterable[tuple[float, float]]) -> SerialFraction | CannotFit:
    """Fit Gustafson's serial fraction to (workers, scaled speed-up) points, where speed-up is relative throughput.

    Least squares on the efficiency S/p, which is linear in s:  S/p = 1 + s (1/p − 1); on S itself the largest count
    would decide alone. One worker is uninformative and is left out. At least two other counts are needed, one of them
    to test the law. The interval is a bootstrap within each count.

        gustafson([(2, 1.9), (4, 3.7)]).serial.value    # 0.1
    """
    return _fit_serial_fraction(_GUSTAFSON, points, lambda v: v, lambda p: p**-2)


def _fit_serial_fraction(
    law: str, points: Iterable[tuple[float, float]], form: Callable[[Any], Any], weight: Callable[[Array], Array]
) -> SerialFraction | CannotFit:
    """Fit the serial fraction s of Amdahl's or Gustafson's law to (workers p, speed-up S) points.

    The model is f(S) = f(p) + s (1 − f(p)): Amdahl's law has f(v) = 1/v, Gustafson's f(v) = v.
    """
    points = list(points)
    groups = group_points(law, points, x="worker count", y="speed-up", unknowns=1, least=1, beyond=1, measure=form)
    if isinstance(groups, CannotFit):
        return groups
    alone = np.mean([speed_up for workers, speed_up in points if workers == 1] or [1.0])
    if not 1 / MAX_ERROR_FACTOR <= alone <= MAX_ERROR_FACTOR:
        return CannotFit(
            law, f"the speed-up of one worker must be near 1, as speed-ups are over one worker, and it is {alone:.3g}."
        )
    divided, weights = form(groups.x), groups.counts * weight(groups.x)
    value = float(_solve_serial_fraction(groups.means, divided, weights))
    fitted = divided + value * (1 - divided)
    miss = check_fit(law, groups, fitted, x="worker count")
    if isinstance(miss, CannotFit):
        return miss
    drawn = groups.bootstrap_means(NUM_BOOTSTRAP_DRAWS)
    spread = None if drawn is None else _solve_serial_fraction(drawn, divided, weights)
    return SerialFraction(law, compute_percentile_interval(value, spread), tuple(groups.x.tolist()), miss)


def _solve_serial_fraction(means: Array, divided: Array, weights: Array) -> Array:
    """Solve for the serial fraction along the last axis, clipped to [0, 1]."""
    lost = 1 - divided
    return np.clip((means - divided) @ (weights * lost) / (weights @ lost**2), 0.0, 1.0)
