"""Handles noisy calibration benchmarks: picks the best of repeated attempts, and widens its uncertainty if needed.

An attempt is stable if the host's state did not change during it (`probe.has_state_changed`) and its medians are
precise enough. A stable attempt is used as it is. If there is none, an attempt without a change of state is preferred,
then the least noisy one; its spread is widened by how much the attempts differ.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from manyhands.planning.cluster.measured import OperationCurve
from manyhands.planning.prediction.calibration.probe import has_state_changed

#: Largest mean relative standard error of a stable block's medians; twice as much is normal if ranks share cores.
MAX_NOISE, MAX_NOISE_OVERSUBSCRIBED = 0.1, 0.25
MAX_ATTEMPTS = 3
#: The largest spread that is written; it means "unknown".
MAX_SPREAD = 9.0


@dataclass(frozen=True)
class BlockAttempt:
    """One run of a communication benchmark, with the cache-line latency between cores before and after it."""

    measured: dict[str, Any]
    before_s: float | None
    after_s: float | None
    oversubscribed: bool = False

    @property
    def state_changed(self) -> bool:
        """Whether the cache-line latency between cores changed significantly during the benchmark."""
        return has_state_changed(self.before_s, self.after_s)

    @property
    def is_stable(self) -> bool:
        """Whether the cache-line latency was constant and the noise low, so that the benchmark need not be repeated."""
        return not self.state_changed and self.measured["noise"] <= (
            MAX_NOISE_OVERSUBSCRIBED if self.oversubscribed else MAX_NOISE
        )

    def curves(self, transport: str, ranks: int) -> list[OperationCurve]:
        """Return each operation's curve of time against message size, rounded to four significant digits."""
        probe = tuple(round_significant(s) for s in (self.before_s, self.after_s) if s is not None)
        return [
            OperationCurve(
                transport=transport,
                operation=operation,
                ranks=ranks,
                sizes_B=tuple(self.measured["sizes_B"]),
                seconds=tuple(round_significant(s) if s >= 1e-9 else 0.0 for s in series["seconds"]),
                spread=tuple(min(round_significant(s, 2), MAX_SPREAD) for s in series["spread"]),
                oversubscribed=self.oversubscribed,
                probe_s=probe,
            )
            for operation, series in self.measured["series"].items()
        ]


def pick_best_attempt(attempts: Sequence[BlockAttempt]) -> BlockAttempt:
    """Return the most reliable run of a benchmark: prefer a stable one, then a constant host state, then low noise."""
    return min(attempts, key=lambda t: (not t.is_stable, t.state_changed, t.measured["noise"]))


def build_best_curves(attempts: Sequence[BlockAttempt], transport: str, ranks: int) -> list[OperationCurve]:
    """Return the timing curves of a benchmark's best run, with widened uncertainty if that run is unstable."""
    chosen = pick_best_attempt(attempts)
    curves = chosen.curves(transport, ranks)
    if chosen.is_stable:
        return curves
    others = [t.curves(transport, ranks) for t in attempts if t is not chosen]
    return [widen_spread(curve, [other[i] for other in others]) for i, curve in enumerate(curves)]


def widen_spread(curve: OperationCurve, others: Sequence[OperationCurve]) -> OperationCurve:
    """Widen a timing curve's uncertainty by its largest relative distance from repeated measurements of the same curve;
    double the uncertainty if there are none.
    """
    spread = []
    for size, seconds, before in zip(curve.sizes_B, curve.seconds, curve.spread, strict=True):
        distance_s = max((abs(other.interpolate_time_s(size) - seconds) for other in others), default=0.0)
        relative = distance_s / seconds if seconds else 0.0
        spread.append(min(round_significant(math.hypot(before, relative) if others else 2 * before, 2), MAX_SPREAD))
    return replace(curve, spread=tuple(spread))


def round_significant(value: float, count: int = 4) -> float:
    """Round ``value`` to ``count`` significant digits; measurements are not more precise."""
    return float(f"{value:.{count}g}")
