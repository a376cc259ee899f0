"""Handles noisy calibration benchmarks: probes the host's state, and picks the best of repeated attempts.

An attempt is stable if the host's state did not change during it (`has_state_changed`) and its medians are
precise enough. A stable attempt is used as it is. If there is none, an attempt without a change of state is preferred,
then the least noisy one; its spread is widened by how much the attempts differ.
"""

import math
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch

from manyhands.communication.transports.shared import Shared
from manyhands.errors import CommunicationError, WorkerFailed
from manyhands.launch.worker_group import WorkerGroup, start_worker_group
from manyhands.launch.worker_process import WorkerContext
from manyhands.planning.cluster.measured import OperationCurve
from manyhands.planning.prediction.profiles.measure import run_measurement

#: Largest mean relative standard error of a stable block's medians; twice as much is normal if ranks share cores.
MAX_NOISE, MAX_NOISE_OVERSUBSCRIBED = 0.1, 0.25
MAX_ATTEMPTS = 3
#: The largest spread that is written; it means "unknown".
MAX_SPREAD = 9.0
ATTEMPT_S, ROUND_TRIPS = 0.001, 20
#: Even between two sockets a cache line takes less; a slower attempt means that a process lost its core.
MAX_LATENCY_S = 3e-6
#: An attempt that takes longer than this was interrupted.
ATTEMPT_TIMEOUT_S = 0.02
#: Number of attempts, of which the best counts: a process may lose its core in the middle of one.
ATTEMPTS = 3
#: The ratio from which the state counts as changed: the square root of 3.7, the ratio of the two states, rounded.
STATE_CHANGE_RATIO = 1.9
#: Words per cache line, and the position of each shared word, one per line.
_WORDS_PER_LINE = 8
_ASKED, _ANSWERED, _ENDED = 0, _WORDS_PER_LINE, 2 * _WORDS_PER_LINE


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


# -- probe -------------------------------------------------------------------------------------------------------------
# Measures the cache-line latency between two cores, to detect changes in the host's state such as core placement.
#
# Two processes pass a number back and forth in shared memory for a millisecond. Under a hypervisor, two cores of a
# machine may be on one physical core or on two, and this changes within tens of seconds: 0.24 or 0.89 µs were measured,
# nothing in between. Training steps differ by up to 50 % between these states, which a matrix product does not show.


class CacheLineProbe:
    """A context manager that keeps two processes ready to measure the cache-line latency between cores."""

    def __init__(self) -> None:
        self._team: WorkerGroup | None = None

    def __enter__(self) -> CacheLineProbe:
        if Shared.get_unavailable_reason() is None:
            self._team = start_worker_group(Shared.name, 2, threads=1, allocator="plain")
        return self

    def __exit__(self, *_: object) -> None:
        if self._team is not None:
            self._team.close()

    def measure_latency_s(self) -> float | None:
        """Measure the one-way latency of a cache line; return None without shared memory or on too busy a machine."""
        if self._team is None:
            return None
        try:
            latency_s = run_measurement(self._team, ping_pong)[0]
        except CommunicationError, WorkerFailed:  # the calibration continues without a probe
            self._team.close()
            self._team = None
            return None
        return latency_s or None


def has_state_changed(before_s: float | None, after_s: float | None) -> bool:
    """Return whether two cache-line latencies differ by more than `STATE_CHANGE_RATIO`; False if either is unknown."""
    if not before_s or not after_s:
        return False
    return max(before_s / after_s, after_s / before_s) > STATE_CHANGE_RATIO


def ping_pong(member: WorkerContext) -> float:
    """Bounce a counter between two ranks in shared memory; return the best one-way latency, or 0 if no attempt is
    usable. Runs on both ranks.

    Rank 0 counts and ends the attempts; rank 1 answers. On a machine so busy that the two rarely run at the same time,
    a round trip takes milliseconds and is useless, so an attempt ends after `ATTEMPT_TIMEOUT_S`.
    """
    comm = member.comm
    words = memoryview(comm.allocate(3 * _WORDS_PER_LINE, torch.int64, common=True).numpy())
    best = math.inf
    sequence = 0
    for attempt in range(1, ATTEMPTS + 1):
        comm.barrier()
        if comm.rank == 1:
            sequence = _answer_pings(words, sequence, attempt)
            continue
        start = time.perf_counter()
        first_sequence = sequence
        now = 0.0
        while now - start < ATTEMPT_S and _send_pings(words, sequence, start + ATTEMPT_TIMEOUT_S):
            sequence += ROUND_TRIPS
            now = time.perf_counter()
        if ATTEMPT_S <= now - start < ATTEMPT_TIMEOUT_S:
            best = min(best, (now - start) / (sequence - first_sequence) / 2)
        sequence = words[_ASKED]
        words[_ENDED] = attempt
    return best if best < MAX_LATENCY_S else 0.0


def _send_pings(words: memoryview, sequence: int, until: float) -> bool:
    """Send `ROUND_TRIPS` pings, and return whether all were answered in time."""
    for number in range(sequence + 1, sequence + 1 + ROUND_TRIPS):
        words[_ASKED] = number
        polls = 0
        while words[_ANSWERED] != number:
            polls += 1
            if polls > 10_000:
                polls = 0
                if time.perf_counter() > until:
                    return False
    return True


def _answer_pings(words: memoryview, last: int, attempt: int) -> int:
    while words[_ENDED] < attempt:
        if (asked := words[_ASKED]) > last:
            words[_ANSWERED] = last = asked
    return last
