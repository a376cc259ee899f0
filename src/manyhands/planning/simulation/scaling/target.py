"""Defines a target value for a test metric, and finds the samples or seconds at which a learning curve reaches it.

    at the first point that reaches the target y*, between (x₀, y₀) before it and (x₁, y₁):
    x* = x₀ + (x₁ − x₀) (y* − y₀)/(y₁ − y₀)

x is samples or seconds. Interpolating linearly is an approximation, off by less than the distance between points. If
the first point has already reached the target, or y₀ or y₁ is not finite, x* = x₁, an upper bound. A curve that never
reaches the target has no x*.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass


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
