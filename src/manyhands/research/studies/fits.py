"""Fits of scaling laws to measurements: each parameter with its 95 % interval, or the reason why there is no fit.

    amdahl           S = 1 / (s + (1 − s)/p)                        speed-up of a fixed amount of work
    gustafson        S = p − s (p − 1)                              speed-up if the work grows with the workers
    usl              X = λ p / (1 + σ (p − 1) + κ p (p − 1))        throughput that can peak and fall
    noise_scale      E|G_B|² = |G|² + tr(Σ)/B                       up to which batch the gradient improves
    power_law        y = a x^b                                      whether variance falls as 1/P
    slope            y = a + b x                                    whether anything changes at all
    bootstrap        any statistic of repeats; bootstrap_ratio for pairs

A fit never raises because of its data: it returns a `CannotFit`, which says what there is and what would be needed.

- Each law needs one more distinct worker count or batch than it has unknowns, since a curve through every point does
  not test the law.
- A law is rejected if it does not follow the data: its typical error exceeds a stated factor, or the mean of the data
  would describe them better (`check_fit`).

Example:

    from manyhands.research.studies import fits

    fit = fits.amdahl([(1, 1.0), (2, 1.82), (2, 1.79), (4, 2.98), (4, 3.07)])
    fit.serial, fit.sentence()

Sources:
    G. Amdahl, Validity of the single processor approach to achieving large scale computing capabilities, AFIPS 1967.
    J. Gustafson, Reevaluating Amdahl's law, CACM 31(5), 1988.
    N. Gunther, A simple capacity model of massively parallel transaction systems, CMG 1993;
        Guerrilla Capacity Planning, Springer 2007.
    S. McCandlish, J. Kaplan, D. Amodei, OpenAI Dota team, An empirical model of large-batch training, 2018,
        arXiv:1812.06162.
    B. Efron, Bootstrap methods: another look at the jackknife, Annals of Statistics 7(1), 1979.
    Student, The probable error of a mean, Biometrika 6(1), 1908.
"""

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

import numpy as np

from manyhands._internal.grouping import group_pairs
from manyhands._internal.reports.formatting import format_count, format_rounded_percent
from manyhands._internal.statistics import (
    NUM_BOOTSTRAP_DRAWS,
    Array,
    CannotFit,
    Estimate,
    bootstrap,
    bootstrap_ratio,
    compute_percentile_interval,
    compute_t_quantile,
    format_three_digits,
    split_draws,
)

__all__ = [
    "CannotFit",
    "Estimate",
    "NoiseScale",
    "PowerLaw",
    "SerialFraction",
    "SlopeFit",
    "UniversalFit",
    "amdahl",
    "bootstrap",
    "bootstrap_ratio",
    "compute_t_quantile",
    "gustafson",
    "noise_scale",
    "power_law",
    "slope",
    "usl",
]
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
_AMDAHL, _GUSTAFSON = "Amdahl's law", "Gustafson's law"
_LAW = "The universal scalability law"
#: The limit for Gauss-Newton, which needs some ten rounds; later ones gain no more than rounding.
_MAX_ITERATIONS = 60
_LAW_NAME = "The gradient noise scale"
#: Rounds of reweighting; a few suffice, as the weights depend only on the shape of the fit.
_REWEIGHTING_ITERATIONS = 20
_SLOPE, _POWER = "A slope", "A power law"
#: A power law may miss by a factor of 2, as variances of few repeats vary: those of ten normal values by 47 %, √(2/9).
_MAX_ERROR_FACTOR = 2.0


# -- points ------------------------------------------------------------------------------------------------------------
# The steps that all fits share: check the points, group repeats, bootstrap them, and test the goodness of fit.
#
# Repeats at the same worker count or batch are averaged: least squares on the means, weighted by their number, finds
# the same parameters as least squares on all points.
#
# The bootstrap draws within each count, and n − 1 of n values instead of n: the variance of their mean is then s²/n
# without bias, where n draws give (n − 1)/n of it, half for two repeats (McCarthy & Snowden, The bootstrap and finite
# population sampling, 1985). Deviations of the means are then widened by t(Σ (n − 1))/1.96, Student's correction for a
# spread estimated from few values.
#
# The intervals are approximate: of 100 that should contain the truth 95 times, 87 to 92 do with 2 repeats of each
# count, 89 to 95 with 3, and 91 to 95 with 5 or 10 (400 simulations of each law, normal relative errors of 5 or 10 %).
# They reflect only the spread of repeats, not a law that is slightly wrong. If any count was measured only once there
# is no interval, as its spread is unknown.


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


# -- scaling -----------------------------------------------------------------------------------------------------------
# Serial fractions: the fraction of the work that more workers do not speed up.
#
#     Amdahl 1967      S = 1 / (s + (1 − s)/p)     s: share of one worker's time; the work is fixed (strong scaling)
#     Gustafson 1988   S = p − s (p − 1)           s: share of the p workers' time; the work grows with p (weak scaling)
#
# p: workers, S: speed-up over one worker, s: serial fraction, from 0 (all work is divided) to 1 (none is). The two s
# are different quantities. Neither law has a cost that grows with p; `usl` has one.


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
    return np.asarray(np.clip((means - divided) @ (weights * lost) / (weights @ lost**2), 0.0, 1.0))


# -- universal ---------------------------------------------------------------------------------------------------------
# The universal scalability law: throughput that rises, peaks and falls.
#
#     X(p) = λ p / (1 + σ (p − 1) + κ p (p − 1)),        peak at p* = √((1 − σ)/κ)
#
# p: workers; X: throughput, in any unit; λ: that of one worker, in the same unit; σ: contention, the share of work for
# which workers queue; κ: coherency, the cost of each pair of workers. κ = 0 is Amdahl's law with s = σ. Gunther 1993,
# where κ = 0 is the rule, and 2007, chapters 4 to 6.


@dataclass(frozen=True)
class UniversalFit:
    """The universal scalability law with the parameters that fit best."""

    alone: Estimate  # λ
    contention: Estimate  # σ
    coherency: Estimate  # κ
    peak: Estimate  # p*: infinite if throughput never falls, 1 if it falls from the start
    workers: tuple[float, ...]  # the counts that it was fitted to
    miss: float  # typical relative error

    def sentence(self) -> str:
        """Describe the result and the quality of the fit in one sentence."""
        if self.peak.value == math.inf:
            peak = "throughput never falls"
        elif self.peak.value > self.workers[-1]:
            peak = f"throughput would peak at {self.peak} workers, beyond the {self.workers[-1]:g} that were measured"
        else:
            peak = f"throughput peaks at {self.peak} workers"
        return (
            f"By the universal scalability law, contention {self.contention} and coherency {self.coherency} explain "
            f"the throughput with {self.workers[0]:g} to {self.workers[-1]:g} workers, off by "
            f"{format_rounded_percent(self.miss)} typically; one worker alone does "
            f"{format_three_digits(self.alone.value)}, and {peak}."
        )


def usl(points: Iterable[tuple[float, float]], *, draws: int = NUM_BOOTSTRAP_DRAWS) -> UniversalFit | CannotFit:
    """Fit the universal scalability law to (workers, throughput) points; a worker count may occur several times.

    Least squares in X by Gauss-Newton with Marquardt's damping, λ > 0, σ ≥ 0, κ ≥ 0; from the start where the law is
    linear:  p/X = 1/λ + σ/λ (p − 1) + κ/λ p (p − 1). At least four distinct counts: three unknowns, one to contradict.
    The interval draws within each count. Beyond the counts that were measured, the peak is an extrapolation.
    """
    groups = group_points(_LAW, points, x="worker count", y="throughput", unknowns=3, least=1)
    if isinstance(groups, CannotFit):
        return groups
    best = _least_squares(groups.x, groups.means[None, :], groups.counts)
    miss = check_fit(_LAW, groups, _compute_throughput(best, groups.x)[0], x="worker count")
    if isinstance(miss, CannotFit):
        return miss
    means = groups.bootstrap_means(draws)
    drawn = None if means is None else _least_squares(groups.x, means, groups.counts)
    alone, contention, coherency = (
        compute_percentile_interval(float(best[0, i]), None if drawn is None else drawn[:, i]) for i in range(3)
    )
    peak = compute_percentile_interval(float(_compute_peak(best)[0]), None if drawn is None else _compute_peak(drawn))
    return UniversalFit(alone, contention, coherency, peak, tuple(groups.x.tolist()), miss)


def _compute_throughput(parameters: Array, p: Array) -> Array:
    λ, σ, κ = (parameters[..., i, None] for i in range(3))
    return np.asarray(λ * p / (1 + σ * (p - 1) + κ * p * (p - 1)))


def _compute_peak(parameters: Array) -> Array:
    """Return the worker count at which the universal scalability law predicts peak throughput.

    That is where 1 − σ = κ p². It is at least 1, and infinite if κ = 0 and σ < 1.
    """
    σ, κ = parameters[:, 1], parameters[:, 2]
    with np.errstate(divide="ignore", invalid="ignore"):
        return np.where(σ >= 1, 1.0, np.maximum(np.sqrt(np.maximum(1 - σ, 0) / κ), 1.0))


def _least_squares(p: Array, x: Array, counts: Array) -> Array:
    """Fit the universal scalability law's (λ, σ, κ) to each row of throughputs ``x``, weighted by ``counts``."""
    unit = x.max(axis=-1, keepdims=True)
    x = x / unit
    parameters = _guess_parameters(p, x, counts)
    cost = _compute_squared_error(parameters, p, x, counts)
    damping = np.full(len(x), 1e-3)
    for _ in range(_MAX_ITERATIONS):
        trial = _gauss_newton_step(parameters, p, x, counts, damping)
        after = _compute_squared_error(trial, p, x, counts)
        better = after < cost
        parameters = np.where(better[:, None], trial, parameters)
        cost = np.where(better, after, cost)
        damping = np.clip(np.where(better, damping / 10, damping * 10), 1e-12, 1e12)
        if not better.any() and damping.min() > 1e3:  # even a thousandth of Gauss-Newton's step gains nothing
            break
    parameters[:, 0] *= unit[:, 0]
    reach = p[-1] - 1
    parameters[:, 1:] *= parameters[:, 1:] * np.array([reach, reach * p[-1]]) > ROUNDING_TOLERANCE
    return parameters


def _guess_parameters(p: Array, x: Array, counts: Array) -> Array:
    """Compute starting values for fitting the universal scalability law, by linear least squares.

    Workers over throughput, p/X, is linear in the unknowns; weights X²/p turn its residuals into those of X.
    """
    columns = np.stack([np.ones_like(p), p - 1, p * (p - 1)], axis=-1)
    size = columns.max(axis=0)
    weights = x**2 / p * np.sqrt(counts)
    solved = np.linalg.pinv(columns / size * weights[..., None]) @ (p / x * weights)[..., None]
    a, b, c = np.moveaxis(solved[..., 0] / size, -1, 0)
    possible = a > 0
    λ = np.where(possible, 1 / np.where(possible, a, 1.0), x[:, 0] / p[0])
    return np.stack([λ, np.maximum(b * λ, 0), np.maximum(c * λ, 0)], axis=-1)


def _compute_squared_error(parameters: Array, p: Array, x: Array, counts: Array) -> Array:
    return np.asarray((x - _compute_throughput(parameters, p)) ** 2 @ counts)


def _gauss_newton_step(parameters: Array, p: Array, x: Array, counts: Array, damping: Array) -> Array:
    """Take one damped Gauss-Newton step; a parameter at 0 that would become negative stays at 0."""
    fitted = _compute_throughput(parameters, p)
    by_σ = -(fitted**2) * (p - 1) / (parameters[:, :1] * p)
    jacobian = np.stack([fitted / parameters[:, :1], by_σ, by_σ * p], axis=-1)
    downhill = np.einsum("dki,dk->di", jacobian, (x - fitted) * counts)
    free = (parameters > 0) | (downhill > 0)
    size = np.sqrt(np.einsum("dki,k->di", jacobian**2, counts))
    scaled = jacobian * (free / size)[:, None, :]
    normal = np.einsum("dki,dkj,k->dij", scaled, scaled, counts) + damping[:, None, None] * np.eye(3)
    step = np.linalg.solve(normal, (downhill * free / size)[..., None])[..., 0] / size
    after = np.maximum(parameters + step, 0.0)
    after[:, 0] = np.maximum(after[:, 0], parameters[:, 0] / 10)  # λ stays above 0
    return np.asarray(after)


# -- noise -------------------------------------------------------------------------------------------------------------
# The gradient noise scale: up to which batch size more samples improve the gradient.
#
#     E|G_B|² = |G|² + tr(Σ)/B,      B_simple = tr(Σ)/|G|²
#
# G_B: gradient of a batch of B samples, G: the true one, Σ: covariance of one sample's gradient. McCandlish et al.
# 2018, section 2.2 and appendix A.1. Fitted by least squares on relative residuals, as norms vary in proportion to
# their size.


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


# -- straight ----------------------------------------------------------------------------------------------------------
# Least-squares fits of straight lines and power laws, with a Student's t confidence interval for the slope.
#
#     slope       y = a + b x            b in the unit of y over that of x
#     power law   y = a x^b              a straight line of log y on log x; b has no unit
#     interval    b ± t(n − 2) √( Σ residual² / (n − 2) / Σ (x − x̄)² )
#
# n: points, t: the 97.5 % quantile of Student's t. Exact for independent normal residuals of equal variance (in the
# power law: of the logarithms), otherwise an approximation. A repeat counts as a point.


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
