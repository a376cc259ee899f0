"""The gradient noise scale: up to which batch size more samples improve the gradient.

    E|G_B|² = |G|² + tr(Σ)/B,      B_simple = tr(Σ)/|G|²

G_B: gradient of a batch of B samples, G: the true one, Σ: covariance of one sample's gradient. McCandlish et al. 2018,
section 2.2 and appendix A.1. Fitted by least squares on relative residuals, as norms vary in proportion to their size.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np

from manyhands._internal.reports.formatting import format_rounded_percent
from manyhands._internal.statistics import NUM_BOOTSTRAP_DRAWS, Array, CannotFit, Estimate, compute_percentile_interval
from manyhands.research.studies.fits.points import (
    MAX_NOISE_ERROR_FACTOR,
    ROUNDING_TOLERANCE,
    GroupedPoints,
    check_fit,
    group_points,
)

_LAW_NAME = "The gradient noise scale"
#: Rounds of reweighting; a few suffice, as the weights depend only on the shape of the fit.
_REWEIGHTING_ITERATIONS = 20


@dataclass(frozen=True)
class NoiseScale:
    """A fitted gradient noise scale (in samples), with the true gradient's squared norm and the per-sample variance."""

    signal: Estimate  # |G|²
    noise: Estimate  # tr(Σ), for one sample
    scale: Estimate  # B_simple
    batches: tuple[float, ...]
    miss: float  # typical relative error

    def sentence(self) -> str:
        """Describe the result and the quality of the fit in one sentence."""
        return (
            f"The gradient noise scale is {self.scale} samples, from batches of {self.batches[0]:g} to "
            f"{self.batches[-1]:g}, off by {format_rounded_percent(self.miss)} typically; a batch of that size has as "
            "much noise as signal, and larger ones gain ever less."
        )


def noise_scale(points: Iterable[tuple[float, float]], *, draws: int = NUM_BOOTSTRAP_DRAWS) -> NoiseScale | CannotFit:
    """Fit the gradient noise scale to (batch size, mean squared gradient norm) points taken at one model state.

    It needs at least three distinct batches: two for the unknowns and one to test the law. Batches must be drawn
    independently; a batch that is most of the data set has less noise than the law says. The interval is a bootstrap
    within each batch size.
    """
    groups = group_points(_LAW_NAME, points, x="batch", y="squared norm", unknowns=2)
    if isinstance(groups, CannotFit):
        return groups
    signal, noise = _fit_lines(groups, groups.means[None, :])[0].tolist()
    rounding = ROUNDING_TOLERANCE * (abs(signal) + abs(noise))
    if noise <= rounding:
        return CannotFit(
            _LAW_NAME,
            "the squared norm does not fall as the batch grows, so no noise is seen; smaller batches are needed.",
        )
    if signal <= rounding:
        return CannotFit(
            _LAW_NAME,
            "the squared norm falls as fast as the batch grows, so no signal is seen; larger batches or more "
            "measurements are needed.",
        )
    miss = check_fit(_LAW_NAME, groups, signal + noise / groups.x, x="batch", far=MAX_NOISE_ERROR_FACTOR)
    if isinstance(miss, CannotFit):
        return miss
    of_signal, of_noise, scale = _bootstrap_intervals(groups, signal, noise, draws)
    return NoiseScale(of_signal, of_noise, scale, tuple(groups.x.tolist()), miss)


def _fit_lines(groups: GroupedPoints, means: Array) -> Array:
    """Fit squared gradient norm = a + b / batch size to each row of ``means``, by least squares on relative residuals.

    The weights are 1/fitted²; 1/measured² would favor values that happened to be measured low.
    """
    x = 1 / groups.x
    fitted = np.broadcast_to(means, means.shape)
    for _ in range(_REWEIGHTING_ITERATIONS):
        weights = groups.counts / fitted**2
        weights = weights / weights.sum(-1, keepdims=True)
        middle = (weights * x).sum(-1, keepdims=True)
        b = (weights * (x - middle) * means).sum(-1) / (weights * (x - middle) ** 2).sum(-1)
        a = (weights * means).sum(-1) - b * middle[:, 0]
        fitted = np.maximum(a[:, None] + b[:, None] * x, means / 10)  # a bad draw's line may cross 0
    return np.stack([a, b], axis=-1)


def _bootstrap_intervals(groups: GroupedPoints, a: float, b: float, draws: int) -> tuple[Estimate, Estimate, Estimate]:
    """Bootstrap confidence intervals for the gradient's signal a, noise b and noise scale b/a (infinite if a ≤ 0)."""
    means = groups.bootstrap_means(draws)
    if means is None:
        return Estimate(a), Estimate(b), Estimate(b / a)
    of_a, of_b = np.maximum(_fit_lines(groups, means), 0.0).T
    ratio = np.divide(of_b, of_a, out=np.full_like(of_a, math.inf), where=of_a > 0)
    return (
        compute_percentile_interval(a, of_a),
        compute_percentile_interval(b, of_b),
        compute_percentile_interval(b / a, ratio),
    )
