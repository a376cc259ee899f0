"""Estimates with 95 % confidence intervals, from the percentile bootstrap or from Student's t-distribution.

    draw n of the n values with replacement and compute the statistic, 2,000 times;
    the interval reaches from the 2.5 % to the 97.5 % quantile of the results

Efron 1979. The interval is an approximation, and too narrow for few values: the median's never leaves the range of the
values, so that it covers the true median in at most 1 − 2^(1−n) of cases: 50 % for 2 values, 75 % for 3, 94 % for 5.
"""

import functools
import math
import statistics
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

Array = NDArray[np.float64]

#: Draws of a bootstrap; Efron & Tibshirani, An Introduction to the Bootstrap (1993), recommend 1,000 or more.
NUM_BOOTSTRAP_DRAWS = 2000
#: Numbers drawn at a time, 8 MB.
_MAX_DRAWN_ELEMENTS = 1_000_000
#: The quantiles at the ends of a 95 % interval.
INTERVAL_QUANTILES = (0.025, 0.975)


@dataclass(frozen=True)
class Estimate:
    """A value and its 95 % confidence interval; both bounds are None if the data give no interval."""

    value: float
    low: float | None = None
    high: float | None = None

    @property
    def ends(self) -> tuple[float, float] | None:
        """The interval's bounds as (low, high), or None without an interval."""
        return None if self.low is None or self.high is None else (self.low, self.high)

    def contains(self, value: float) -> bool | None:
        """Return whether the interval contains ``value``; None without an interval."""
        return self.ends[0] <= value <= self.ends[1] if self.ends else None

    def map(self, function: Callable[[float], float]) -> Estimate:
        """Return the estimate with an increasing ``function`` applied to its value and to both interval bounds."""
        return Estimate(function(self.value), *map(function, self.ends or ()))

    def format_range(self, text: Callable[[float], str]) -> str:
        """Format the interval as ``low … high`` with the given number formatter; empty without an interval."""
        return " … ".join(map(text, self.ends or ()))

    def __str__(self) -> str:
        return f"{format_three_digits(self.value)} [{self.format_range(format_three_digits) or 'interval not known'}]"


@dataclass(frozen=True)
class CannotFit:
    """The result of a statistical fit that is impossible; ``reason`` states what data exist and what are needed."""

    law: str
    reason: str

    def sentence(self) -> str:
        """Return one sentence that says what could not be fitted, and why."""
        return f"{self.law} cannot be fitted: {self.reason}"


#: A function that reduces an ``axis`` to a number, such as numpy's ``median``, ``mean`` and ``std``.
Statistic = Callable[..., Any]


def format_three_digits(value: float) -> str:
    """Format a number with three significant digits, without an exponent up to 10¹²."""
    if not math.isfinite(value):
        return "∞" if value > 0 else "−∞" if value < 0 else "unknown"
    if 1e3 <= abs(value) < 1e12:
        return f"{float(f'{value:.3g}'):,.0f}".replace("-", "−")
    return f"{value:.3g}".replace("-", "−")


def compute_percentile_interval(value: float, draws: Array | None) -> Estimate:
    """Build an estimate from a value and its bootstrap draws. The ends are actual draws, so they can be infinite."""
    if draws is None:
        return Estimate(value)
    low = float(np.quantile(draws, INTERVAL_QUANTILES[0], method="lower"))
    high = float(np.quantile(draws, INTERVAL_QUANTILES[1], method="higher"))
    return Estimate(value, low, high)


def split_draws(draws: int, size: int) -> list[int]:
    """Split a number of bootstrap resamples into chunks that fit into memory; return the count in each chunk."""
    rows = max(1, _MAX_DRAWN_ELEMENTS // size)
    return [min(rows, draws - done) for done in range(0, draws, rows)]


def bootstrap(
    values: Iterable[float], statistic: Statistic = np.median, *, draws: int = NUM_BOOTSTRAP_DRAWS, seed: int = 0
) -> Estimate | CannotFit:
    """Compute a statistic of repeated measurements and its percentile bootstrap interval, regardless of their order.

    One value has no interval.

        bootstrap([0.020, 0.022, 0.021]).value    # 0.021
    """
    sample = np.sort(np.asarray(list(values), dtype=np.float64))
    if not sample.size:
        return CannotFit("A statistic", "at least 1 value is needed, and there is none.")
    if not np.isfinite(sample).all():
        n_bad = int((~np.isfinite(sample)).sum())
        return CannotFit("A statistic", f"every value must be finite, and {n_bad} of {sample.size} are not.")
    value = float(statistic(sample, axis=-1))
    if sample.size == 1:
        return Estimate(value)
    rng = np.random.default_rng(seed)
    n = sample.size
    drawn = [statistic(sample[rng.integers(0, n, (rows, n))], axis=-1) for rows in split_draws(draws, n)]
    return compute_percentile_interval(value, np.concatenate(drawn))


def bootstrap_ratio(pairs: Iterable[tuple[float, float]]) -> Estimate | CannotFit:
    """Compute the median ratio of paired measurements (such as a speed-up over a baseline) with its bootstrap interval.

    A ratio within a repeat is unaffected by a machine that drifts from repeat to repeat.
    """
    values = [(float(a), float(b)) for a, b in pairs]
    bad = [pair for pair in values if not all(0 < number < math.inf for number in pair)]
    if bad:
        return CannotFit("A ratio", f"both of each pair must be finite and above 0, and {bad[0]} is among them.")
    if not values:
        return CannotFit("A ratio", "at least 1 pair is needed, and there is none.")
    return bootstrap([a / b for a, b in values])


def estimate_student_mean(sample: Sequence[float], probability: float = 0.975) -> Estimate:
    """Estimate the mean with a Student's t interval up to the quantile ``probability``; one value has no interval."""
    mean = statistics.fmean(sample)
    if len(sample) == 1:
        return Estimate(mean)
    half = compute_t_quantile(len(sample) - 1, probability) * statistics.stdev(sample) / math.sqrt(len(sample))
    return Estimate(mean, mean - half, mean + half)


@functools.cache
def compute_t_quantile(freedom: int, probability: float = 0.975) -> float:
    """Compute a quantile (from 0.5 to below 1) of Student's t-distribution with the given degrees of freedom.

    Exact up to rounding: it bisects the angle θ = atan(t/√ν), for which Abramowitz & Stegun (1964), 26.7.3 and 26.7.4,
    give the distribution as a finite sum.

        compute_t_quantile(10)    # 2.228
    """
    assert freedom >= 1, freedom
    assert 0.5 <= probability < 1, probability
    odd = freedom % 2
    j = np.arange(1 + odd, freedom - 1, 2)
    factors = np.cumprod(np.concatenate([[1.0], j / (j + 1)])) if freedom > 1 else np.zeros(1)
    powers = np.arange(len(factors)) * 2 + odd

    def central(θ: float) -> float:
        """Return the probability of |t| below √ν tan θ."""
        inner = math.sin(θ) * float(factors @ math.cos(θ) ** powers)
        return 2 / math.pi * (θ + inner) if odd else inner

    low = 0.0
    high = math.pi / 2
    for _ in range(60):  # a double has 53 bits
        middle = (low + high) / 2
        low, high = (middle, high) if central(middle) < 2 * probability - 1 else (low, middle)
    return math.sqrt(freedom) * math.tan(low)
