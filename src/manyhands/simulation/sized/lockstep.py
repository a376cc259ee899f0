"""Simulates workers in lock-step by repeating one step of the strategy, for code that loops over all workers.

    step = max_p compute_p + rest

The rest is that of the second step without stragglers; the first may set things up. Exact if the strategy computes once
in a step, then waits for all, and does the same in every step.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import replace

import numpy as np

from manyhands.simulation.costs.exchange import Prices
from manyhands.simulation.faults.stragglers import Delays
from manyhands.simulation.result import Clocks, Outcome
from manyhands.simulation.sized import run as sizes

#: Steps in which the strategy's code runs.
STEPS = 2


def run(sized: sizes.Sized, prices: Callable[[], Prices]) -> Outcome:
    """Simulates a run of a strategy that is in `lockstep`."""
    workers, (steps, samples) = sized.workers, sized.extent()
    idle = replace(sized.cost, compute_s=0.0, points=())
    first = sizes.run(replace(sized.cut_to(STEPS), cost=idle, delays=Delays((), workers, 0)), prices).clocks
    times, rest_s = steps / STEPS, first.step_s[-1]
    clocks = Clocks(
        communicate_s=times * first.communicate_s, update_s=times * first.update_s, sent_B=round(times * first.sent_B)
    )
    shares = functools.cache(functools.partial(sizes.samples_of_all, 1 if sized.strategy.whole_batch else workers))
    now, wait_s = 0.0, np.zeros(workers)
    for turn, factors in zip(sized.turns(), sized.delays.rows(), strict=False):
        compute_s = sized.cost.compute(shares(turn.total)) * factors
        slowest_s = float(compute_s.max())
        wait_s += slowest_s - compute_s
        now += slowest_s + rest_s
        clocks.compute_s += float(compute_s[0])
        clocks.ends.append(now)
    clocks.last, clocks.wait_s = [now] * workers, wait_s.tolist()
    repeated = "every step exchanges what the second does"
    return Outcome(clocks, steps, samples, samples / sized.samples, "vectors", approximations=[repeated])
