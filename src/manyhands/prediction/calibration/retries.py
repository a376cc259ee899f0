"""Handles noisy measurements: repeats a block, and if that does not help, widens its spread.

An attempt is stable if the host's state did not change during it (`probe.flipped`) and its medians are precise enough.
A stable attempt is used as it is. If there is none, an attempt without a change of state is preferred, then the least
noisy one; its spread is widened by how much the attempts differ.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from manyhands.cluster.measured import Curve
from manyhands.prediction.calibration.probe import flipped

#: Largest mean relative standard error of a stable block's medians; twice as much is normal if ranks share cores.
NOISY, NOISY_OVERSUBSCRIBED = 0.1, 0.25
TRIES = 3
#: The largest spread that is written; it means "unknown".
WIDEST = 9.0


@dataclass(frozen=True)
class Try:
    """One attempt to measure a block, with the cache-line latency before and after it."""

    measured: dict[str, Any]
    before_s: float | None
    after_s: float | None
    oversubscribed: bool = False

    @property
    def flipped(self) -> bool:
        """Whether the host's state changed during the measurement."""
        return flipped(self.before_s, self.after_s)

    @property
    def calm(self) -> bool:
        """Whether the host's state was constant and the noise low, so that no repetition is needed."""
        return not self.flipped and self.measured["noise"] <= (NOISY_OVERSUBSCRIBED if self.oversubscribed else NOISY)

    def curves(self, transport: str, ranks: int) -> list[Curve]:
        """Return the measured curves, rounded to four significant digits."""
        probe = tuple(digits(s) for s in (self.before_s, self.after_s) if s is not None)
        return [
            Curve(
                transport=transport,
                operation=operation,
                ranks=ranks,
                sizes_B=tuple(self.measured["sizes_B"]),
                seconds=tuple(digits(s) if s >= 1e-9 else 0.0 for s in series["seconds"]),
                spread=tuple(min(digits(s, 2), WIDEST) for s in series["spread"]),
                oversubscribed=self.oversubscribed,
                probe_s=probe,
            )
            for operation, series in self.measured["series"].items()
        ]


def best(attempts: Sequence[Try]) -> Try:
    """Return the most reliable attempt."""
    return min(attempts, key=lambda t: (not t.calm, t.flipped, t.measured["noise"]))


def best_curves(attempts: Sequence[Try], transport: str, ranks: int) -> list[Curve]:
    """Return the curves of the best attempt; if it is unstable, add its distance from the others to the spread."""
    chosen = best(attempts)
    curves = chosen.curves(transport, ranks)
    if chosen.calm:
        return curves
    others = [t.curves(transport, ranks) for t in attempts if t is not chosen]
    return [widen(curve, [other[i] for other in others]) for i, curve in enumerate(curves)]


def widen(curve: Curve, others: Sequence[Curve]) -> Curve:
    """Add the largest relative distance from ``others`` to the spread of ``curve``; without others, double it."""
    spread = []
    for size, seconds, before in zip(curve.sizes_B, curve.seconds, curve.spread, strict=True):
        distance_s = max((abs(other.at(size) - seconds) for other in others), default=0.0)
        relative = distance_s / seconds if seconds else 0.0
        spread.append(min(digits(math.hypot(before, relative) if others else 2 * before, 2), WIDEST))
    return replace(curve, spread=tuple(spread))


def digits(value: float, count: int = 4) -> float:
    """Round ``value`` to ``count`` significant digits; measurements are not more precise."""
    return float(f"{value:.{count}g}")
