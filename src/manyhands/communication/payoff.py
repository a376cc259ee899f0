"""Tells from a run's own steps whether its hosts pay.

    computing   a worker's own work in a step, without what the exchange takes from its core
    waiting     how much longer the slowest worker computes than the average one
    exchange    the rest of the step, which nothing hides

One host would do all workers' computing, and the update once. That counts the Python of a step once for each worker, so
the estimate is high for short steps. The ranks' times go to rank 0 beside the collectives, and no rank waits for them.
"""

import contextlib
import json
import math
import statistics
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from manyhands._internal.host.cpus import read_queued_s
from manyhands.communication.communicator import Communicator
from manyhands.communication.hosts import describe_host, name_hosts

#: What we advise where gradients take too long to send. `benchmarks.hosts.ddp_strategy` times it.
SLOW_LINK_STRATEGY = "local(every=8, overlap=True, compress='int8')"
#: The steps after `WARM_UP_STEPS` are timed, and then the later half each time that their number has doubled.
WARM_UP_STEPS, MAX_TIMED_STEPS = 4, 512
#: The first verdict needs `MIN_TIMED_S` of steps. One that is `OUTLIER_FACTOR` times as busy as the median is left out.
MIN_TIMED_S, OUTLIER_FACTOR = 0.5, 1.5
#: A smaller estimated gain may be none.
MIN_GAIN = 1.25
#: Of a step: a loss that is worth an option, and an exchange that is worth the extra steps of another strategy.
MIN_LOSS, MIN_LOSS_FOR_STRATEGY = 0.1, 0.3


class RankTimes(NamedTuple):
    """The mean seconds of one rank's step. ``busy_s`` includes the update and the time without a core."""

    step_s: float
    busy_s: float
    update_s: float
    preempted_s: float


@dataclass(frozen=True)
class RunShape:
    """The steps between two exchanges, the workers that hold one model, and whether batches may be shared unequally."""

    period: int = 1
    parts: int = 1
    has_shares: bool = False


@dataclass(frozen=True)
class HostPayoff:
    """A step on several hosts in seconds, the estimate for one of them, and what would help most. `str` says all."""

    hosts: int
    step_s: float
    compute_s: float
    exchange_s: float
    wait_s: float
    one_host_s: float
    advice: str

    def __str__(self) -> str:
        gain = self.one_host_s / self.step_s
        verdict = "pay" if gain >= MIN_GAIN else "gain little or nothing" if gain >= 1 else "do not pay"
        step, one, *parts = map(_format_s, (self.step_s, self.one_host_s, self.compute_s, self.exchange_s, self.wait_s))
        return (
            f"{self.hosts} hosts {verdict}: a step takes {step}, and would take about {one} on one. It is {parts[0]} "
            f"of computing, {parts[1]} of exposed exchange and {parts[2]} of waiting. {self.advice}"
        )


def _format_s(seconds: float) -> str:
    return f"{seconds:.2f} s" if seconds >= 1 else f"{seconds * 1e3:.{int(seconds < 0.01)}f} ms"


def judge_hosts(times: Sequence[RankTimes], hosts: Sequence[str], shape: RunShape) -> HostPayoff:
    """Return the verdict, given each rank's times and host."""
    step_s, busy_s, update_s, _ = map(statistics.fmean, zip(*times, strict=True))
    # All ranks move as many bytes. What one loses beyond that goes to another program.
    compute_s = busy_s - min(busy_s / 2, *(x.preempted_s for x in times))
    slowest = max(range(len(times)), key=lambda rank: times[rank].busy_s)
    wait_s = min(times[slowest].busy_s, step_s) - busy_s
    exchange_s, count = max(step_s - compute_s - wait_s, 0.0), len(set(hosts))
    one_host_s = count * (compute_s - update_s) + min(shape.parts, count) * update_s
    if one_host_s < MIN_GAIN * compute_s:
        advice = "The update takes most of the step, so use one host or a larger batch."
    elif max(wait_s, exchange_s) < MIN_LOSS * step_s:
        advice = "Little is lost, so more hosts may pay, too."
    elif wait_s > exchange_s:
        cure = "--shares auto" if shape.has_shares else "another cut" if shape.parts > 1 else "leaving it out"
        advice = f"{hosts[slowest]} is the slowest, so {cure} would help most."
    elif shape.parts > 1 or exchange_s < MIN_LOSS_FOR_STRATEGY * step_s:
        advice = f"A larger batch{' with more --micro-batches' * (shape.parts > 1)} would help most."
    elif shape.period > 1:
        advice = "A longer round in --strategy would help most."
    else:
        advice = f'--strategy "{SLOW_LINK_STRATEGY}" would help most; it changes what is learned.'
    if shape.period > 1:
        advice += " Compare the time to your validation loss, since the strategy may need more steps."
    return HostPayoff(count, step_s, compute_s, exchange_s, wait_s, one_host_s, advice)


class PayoffMeter:
    """Times one rank's steps. All ranks create one. If they are on several hosts, rank 0 will ``say`` the verdict."""

    def __init__(self, comm: Communicator, shape: RunShape, say: Callable[[str], object]) -> None:
        self._comm, self._shape, self._say = comm, shape, say
        self._relay = comm.open_relay()
        self._steps, self._posted = 0, 0
        self._due = 2 * shape.period * math.ceil(WARM_UP_STEPS / shape.period)
        self._rows: deque[RankTimes] = deque(maxlen=shape.period * math.ceil(MAX_TIMED_STEPS / shape.period))
        self._counted = time.perf_counter(), read_queued_s()
        self._own = b""
        self._has_spoken = False
        #: On rank 0, the newest verdict.
        self.payoff: HostPayoff | None = None

    def add_step(self, step_s: float, busy_s: float, update_s: float) -> None:
        """Take the times of a step that has just ended."""
        self._steps += 1
        if self._due - self._steps <= min(self._due // 2, self._rows.maxlen or 0):
            (before_s, preempted_s), self._counted = self._counted, (time.perf_counter(), read_queued_s())
            share = step_s / max(self._counted[0] - before_s, step_s)  # an evaluation may have come between
            preempted_s = (self._counted[1] - preempted_s) * share
            self._rows.append(RankTimes(step_s, min(busy_s, step_s), update_s, preempted_s))
        if self._steps == self._due:
            self._post()
        elif 0 < self._steps - self._posted <= WARM_UP_STEPS:  # by then the others have usually posted, too
            self.collect()

    def _post(self) -> None:
        rows = list(self._rows)[-self._due // 2 :]
        limit_s = OUTLIER_FACTOR * statistics.median(x.busy_s for x in rows)
        means = [statistics.fmean(column) for column in zip(*(x for x in rows if x.busy_s <= limit_s), strict=True)]
        self._own = json.dumps([self._steps, describe_host(), means]).encode()
        self._posted, self._due = self._steps, 2 * self._due
        if self._relay is not None and self._comm.rank:
            with contextlib.suppress(RuntimeError):  # the run reports a lost rank by itself
                self._relay.post(self._own)

    def collect(self) -> HostPayoff | None:
        """On rank 0, renew the verdict if all ranks have posted their times. Return the newest one."""
        if self._relay is None or self._comm.rank or not self._own:
            return self.payoff
        messages: dict[int, bytes] = {}
        with contextlib.suppress(RuntimeError):
            messages = {0: self._own, **self._relay.collect()}
        posts = [json.loads(message) for _, message in sorted(messages.items())]
        if len(posts) < self._comm.size or any(steps != self._posted for steps, *_ in posts):
            return self.payoff
        self._own = b""
        if len(set(hosts := name_hosts([host for _, host, _ in posts]))) > 1:
            self.payoff = judge_hosts([RankTimes(*means) for *_, means in posts], hosts, self._shape)
            if not self._has_spoken and self.payoff.step_s * self._posted / 2 >= MIN_TIMED_S:
                self._has_spoken = True
                self._say(str(self.payoff))
        return self.payoff
