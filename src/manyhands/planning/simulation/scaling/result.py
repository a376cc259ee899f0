"""The result types of `api.scale`: the time and money needed to reach the same training result at each worker count.

    steps    S(B) = S₁ (1 + B_crit/B) / (1 + B_crit/B₁) with a global batch B, if one worker needs S₁ with its B₁
    money    workers × hours × price of a worker-hour

The steps follow McCandlish, Kaplan, Amodei et al. (2018), An empirical model of large-batch training, arXiv:1812.06162.
Without a critical batch B_crit, every batch is taken to need the same number of samples.
"""

from __future__ import annotations

import dataclasses
import math
from dataclasses import dataclass
from typing import Any

from manyhands.planning.simulation.scaling.sweep import Sweep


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

    @property
    def sizes(self) -> tuple[ScalingPoint, ...]:
        """The curve's points, one per worker count; an alias of ``points``."""
        return self.points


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
                "sizes": tuple(map(dataclasses.asdict, curve.sizes)),
                "knee": curve.knee.workers,
                "fastest": curve.fastest.workers,
            }
            for curve in self.curves
        ]
        refused = [dict(zip(("strategy", "workers", "reason"), entry, strict=True)) for entry in self.refused]
        return {"title": self.title, "curves": curves, "assumptions": list(self.assumptions), "refused": refused}
