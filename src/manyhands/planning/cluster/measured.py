"""The measurements of `manyhands calibrate` for one machine, from which predictions are made.

    curves       how long an operation of a transport takes from the arrival of the last rank, by its size
    operators    how long an operator of torch takes inside a real training step
    host         the state of the machine, by probes before and after

All of it is valid for one machine, its versions and its settings; a cluster file made from datasheets has none.
"""

import bisect
import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

#: The names of `communication.transports.common.events.CommOperation`, and three more. Only shared memory has the first
#: two: an all-gather of one copy, and the extra cost of reading there what another core has written. The third is the
#: delay from the release of a lock until a waiting rank continues.
COMMON_GATHER, REREAD, WAKE_UP = "all_gather_common", "reread", "woken"
OPERATIONS = (
    *("all_reduce", "reduce_scatter", "all_gather", "broadcast", "all_to_all", "barrier"),
    *("send", "pull", "push", COMMON_GATHER, REREAD, WAKE_UP),
)


@dataclass(frozen=True, kw_only=True)
class OperationCurve:
    """The measured median time of one communication operation by tensor size per rank, for one transport and group
    size.

    ``operation`` is one of `OPERATIONS`. Only one or two ranks take part in ``send``, ``pull``, ``push`` and ``woken``;
    there, ``ranks`` is the size of the whole group.
    """

    transport: str
    operation: str
    ranks: int
    sizes_B: tuple[int, ...]
    seconds: tuple[float, ...]
    #: The relative spread of each median.
    spread: tuple[float, ...]
    #: Whether there were more ranks than cores, which is a special case: ranks then wait for a core.
    oversubscribed: bool = False
    #: Half the round-trip time of a cache line between two cores, before and after: the state of the host.
    probe_s: tuple[float, ...] = ()

    def interpolate_time_s(self, size_B: float) -> float:
        """Estimate the operation's time at a size: log-log between measured sizes, linear beyond the largest."""
        sizes, seconds = self.sizes_B, self.seconds
        if len(sizes) == 1 or size_B <= sizes[0]:
            return seconds[0]
        if size_B >= sizes[-1]:
            slope = max(seconds[-1] - seconds[-2], 0.0) / (sizes[-1] - sizes[-2])
            return seconds[-1] + slope * (size_B - sizes[-1])
        i = bisect.bisect_right(sizes, size_B)
        low, high = seconds[i - 1], seconds[i]
        if not low or not high or not sizes[i - 1]:  # 0 has no logarithm
            return low + (high - low) * (size_B - sizes[i - 1]) / (sizes[i] - sizes[i - 1])
        fraction = math.log(size_B / sizes[i - 1]) / math.log(sizes[i] / sizes[i - 1])
        return low * math.exp(fraction * math.log(high / low))

    def get_spread(self, size_B: float) -> float:
        """Return the relative spread of the timings at the first measured size of at least ``size_B``, else at the
        largest.
        """
        return self.spread[min(bisect.bisect_left(self.sizes_B, size_B), len(self.spread) - 1)]


@dataclass(frozen=True, kw_only=True)
class OperatorTime:
    """The time of one operator of torch in a training step.

    All fields but the last four are as `prediction.analytic.operations` records them. Three phases hold something else:

    - ``update``: a whole update of parameters with these shapes
    - ``host``: the cost of running the step outside its operators (`prediction.operator_tables.step_estimate`)
    - ``gauge``: a network's gradients
    """

    name: str
    phase: str
    operands: tuple[tuple[int, ...], ...]
    results: tuple[tuple[int, ...], ...]
    options: str
    dtype: str
    layout: str = ""
    flops: int = 0
    moved_B: int = 0
    threads: int
    co_runners: int
    seconds: float
    spread: float


@dataclass(frozen=True, kw_only=True)
class Measurements:
    """The communication and operator timings of one machine from `manyhands calibrate`, and their conditions."""

    when: str  # ISO 8601, UTC
    curves: tuple[OperationCurve, ...] = ()
    operators: tuple[OperatorTime, ...] = ()
    #: Probes and settings: ping-pong before and after, allocator, threads, noise …; plain values.
    host: Mapping[str, Any] = field(default_factory=dict)
    #: Notes for the reader, e.g. about a noisy machine or widened error bars.
    notes: tuple[str, ...] = ()

    def find_curve(self, transport: str, operation: str, ranks: int) -> OperationCurve | None:
        """Return the measured timings of an operation on a transport with exactly this number of ranks, or None."""
        for curve in self.curves:
            if (curve.transport, curve.operation, curve.ranks) == (transport, operation, ranks):
                return curve
        return None
