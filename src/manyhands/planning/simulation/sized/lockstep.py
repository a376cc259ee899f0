"""Simulates synchronous workers by repeating the cost of one step, for strategies whose code loops over all workers.

    step = max_p compute_p + rest

The rest is that of the second step without stragglers; the first may set things up. Exact if the strategy computes once
in a step, then waits for all, and does the same in every step.
"""

import functools
from collections.abc import Callable, Iterable
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from manyhands.planning.simulation.costs.exchange import ExchangeCosts
from manyhands.planning.simulation.faults.stragglers import Delays
from manyhands.planning.simulation.result import SimulationOutcome, VirtualTimes
from manyhands.planning.simulation.sized import run as sized_run

#: Steps in which the strategy's code runs.
EXECUTED_STEPS = 2


def replay(steps_s: Iterable[NDArray[np.float64]], workers: int, *, period: int, exchange_s: float) -> VirtualTimes:
    """Advance the clocks of workers that wait for the slowest after every ``period`` steps, and then exchange.

    ``steps_s``: for each step, the seconds that every worker is busy; those of rank 0 add up to ``compute_s``.
    ``exchange_s``: the cost of one exchange. With a ``period`` of 0 the workers never wait.
    """
    clocks = VirtualTimes()
    synchronized_at = 0.0
    busy_s = np.zeros(workers)  # since then
    wait_s = np.zeros(workers)
    for step, step_s in enumerate(steps_s, start=1):
        busy_s += step_s
        clocks.compute_s += float(step_s[0])
        if period and step % period == 0:
            slowest_s = float(busy_s.max())
            wait_s += slowest_s - busy_s
            synchronized_at += slowest_s + exchange_s
            busy_s.fill(0.0)
        clocks.ends.append(synchronized_at + float(busy_s[0]))
    return replace(clocks, last=(synchronized_at + busy_s).tolist(), wait_s=wait_s.tolist())


def run(sized: sized_run.SizedRun, prices: Callable[[], ExchangeCosts]) -> SimulationOutcome:
    """Simulate a strategy whose workers synchronize in every step, reusing its second step's communication cost for
    all.
    """
    workers, (steps, samples) = sized.workers, sized.count_steps_and_samples()
    idle = replace(sized.cost, compute_s=0.0, points=())
    first = sized_run.run(
        replace(sized.truncate(EXECUTED_STEPS), cost=idle, delays=Delays((), workers, 0)), prices
    ).clocks
    shares = functools.cache(
        functools.partial(sized_run.compute_share_sizes, 1 if sized.strategy.uses_whole_batch else workers)
    )
    steps_s = (
        sized.cost.compute(shares(step.total)) * factors
        for step, factors in zip(sized.iter_steps(), sized.delays.rows(), strict=False)
    )
    times = steps / EXECUTED_STEPS
    clocks = replace(
        replay(steps_s, workers, period=1, exchange_s=first.step_s[-1]),
        communicate_s=times * first.communicate_s,
        update_s=times * first.update_s,
        sent_B=round(times * first.sent_B),
    )
    repeated = "every step exchanges what the second does"
    return SimulationOutcome(clocks, steps, samples, samples / sized.samples, "vectors", approximations=[repeated])
