"""Estimates communication times from the timing curves that `manyhands calibrate` measured for a transport.

    measured number of ranks    the curve
    other numbers of ranks      the closed form × (curve / closed form) at measured numbers of ranks; between two of
                                them, this quotient is interpolated linearly in the logarithms

Ranks that wait for each other's cores behave differently: runs with more workers than cores use curves measured under
the same condition, if there are any. An all-gather of one shared copy has its own curve, little more than a barrier.
Afterwards every rank reads what others wrote, which takes longer than reading its own data (`reread`).
"""

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

from manyhands.communication.transports.shared import Shared
from manyhands.planning.cluster.measured import COMMON_GATHER, REREAD, WAKE_UP, Measurements, OperationCurve

#: The sources of an estimate.
CURVE, EXTRAPOLATED, FORMULA, HOST_LINKS = "curve", "extrapolated", "formula", "links"
#: Relative spread of estimates that are not from a curve with exactly this number of ranks: the error of predictors
#: outside of the data they were fitted to (Calculon 11 to 20 %).
EXTRAPOLATED_SPREAD = 0.2
#: Relative spread of estimates without a curve. Even on curves that it was fitted to, α + βn is off by up to 21 %.
FORMULA_SPREAD = 0.35
#: A curve is trusted up to this multiple of its last size.
MAX_SIZE_RATIO = 2.0
#: Collectives that only synchronize if the tensor is one shared copy.
_BARRIERS = {"all_gather": COMMON_GATHER, "broadcast": "barrier"}
#: Operations of one or two ranks. Here the number of ranks says how busy the machine is, and no formula depends on it.
_TWO_RANKS = ("send", "pull", "push", WAKE_UP)


class ExchangeEstimate(NamedTuple):
    """The estimated seconds of a communication operation, their uncertainty, and the source of the estimate."""

    seconds: float
    spread_s: float
    source: str


class TransportCurves:
    """Estimates communication times from one transport's measured curves of time against message size. ``form(name,
    bytes, ranks)`` is the analytic model that converts a curve to other numbers of ranks.
    """

    def __init__(
        self, curves: Sequence[OperationCurve], workers: int, cores: int, form: Callable[[str, float, int], float]
    ) -> None:
        self._workers, self._oversubscribed, self._form = workers, workers > cores, form
        self._by_ranks: dict[str, dict[int, OperationCurve]] = {}
        for curve in curves:
            self._by_ranks.setdefault(curve.operation, {})[curve.ranks] = curve

    def estimate(self, name: str, payload_B: float, ranks: int, *, common: bool = False) -> ExchangeEstimate | None:
        """Estimate the time of an operation; None if nothing similar was measured."""
        if common and name in _BARRIERS:
            barrier = self._look_up(_BARRIERS[name], payload_B, ranks) or self._look_up("barrier", 0.0, ranks)
            reread = self._look_up(REREAD, payload_B, ranks) if name == "all_gather" else None
            return barrier if barrier is None or reread is None else _add(barrier, reread)
        estimate = self._look_up(name, payload_B, self._workers if name in _TWO_RANKS else ranks)
        if estimate is None and name in ("pull", "push"):  # servers reached by messages
            return self.estimate("send", payload_B, ranks)
        return estimate

    def _look_up(self, name: str, n: float, ranks: int) -> ExchangeEstimate | None:
        all_curves = self._by_ranks.get(name)
        if not all_curves:
            return None
        same_load = {p: c for p, c in all_curves.items() if c.oversubscribed == self._oversubscribed} or all_curves
        if ranks in same_load:
            return self._read_curve(same_load[ranks], n)
        formula_s = self._form(name, n, ranks)
        below, above = sorted(p for p in same_load if p < ranks), sorted(p for p in same_load if p > ranks)
        nearest = below[-1:] + above[:1]
        quotients = []
        for p in nearest:
            nearest_formula_s = self._form(name, n, p)
            quotients.append(same_load[p].interpolate_time_s(n) / nearest_formula_s if nearest_formula_s else 1.0)
        quotient = quotients[0]
        if len(nearest) == 2:
            position = math.log(ranks / nearest[0]) / math.log(nearest[1] / nearest[0])
            quotient = _interpolate(quotients[0], quotients[1], position)
        seconds = formula_s * quotient
        spread = max(same_load[p].get_spread(n) for p in nearest)
        return ExchangeEstimate(seconds, seconds * math.hypot(spread, EXTRAPOLATED_SPREAD), EXTRAPOLATED)

    def _read_curve(self, curve: OperationCurve, n: float) -> ExchangeEstimate:
        seconds, spread = curve.interpolate_time_s(n), curve.get_spread(n)
        if n > MAX_SIZE_RATIO * curve.sizes_B[-1] and len(curve.sizes_B) > 1:
            return ExchangeEstimate(seconds, seconds * math.hypot(spread, EXTRAPOLATED_SPREAD), EXTRAPOLATED)
        return ExchangeEstimate(seconds, seconds * spread, CURVE)


def get_transport_curves(measured: Measurements | None, transport: str | None) -> list[OperationCurve]:
    """Return a transport's calibrated timing curves; None selects shared memory, as used within a simulated node."""
    wanted = transport or Shared.name
    return [] if measured is None else [c for c in measured.curves if c.transport == wanted]


def _interpolate(low: float, high: float, fraction: float) -> float:
    if low <= 0 or high <= 0:
        return low + fraction * (high - low)
    return low * math.exp(fraction * math.log(high / low))


def _add(a: ExchangeEstimate, b: ExchangeEstimate) -> ExchangeEstimate:
    source = a.source if a.source == b.source else EXTRAPOLATED
    return ExchangeEstimate(a.seconds + b.seconds, a.spread_s + b.spread_s, source)
