"""Simulate runs without values that have too many workers or steps for `sized.run`, and report the approximations.

    collectives of all workers   one rank with the clocks of all, as in `sized.run`, or `lockstep`
    messages over a graph        `over_graph`
    servers, locks, relays       `miniature`
    anything else                every rank by itself, as in `sized.run`

Of a long run only the first `HORIZON` steps are simulated, rounded up to whole periods of the strategy, and the others
are taken to go at the same pace. That is too slow for workers that never wait for each other, whose delays even out
over a longer run, and it misses delays that are rarer than that. A strategy's warm-up is extended separately.
"""

from __future__ import annotations

import contextlib
from dataclasses import replace

import numpy as np

from manyhands.cluster import Cluster
from manyhands.interfaces import Partners, Strategy
from manyhands.simulation.costs.compute import Pace
from manyhands.simulation.costs.exchange import Prices
from manyhands.simulation.faults.stragglers import Delays, PooledDelays
from manyhands.simulation.result import Outcome
from manyhands.simulation.sized import edges, lockstep, miniature, over_graph
from manyhands.simulation.sized import run as sized_run
from manyhands.simulation.sized.folded import FoldedCommunicator, NotAlike
from manyhands.simulation.sized.run import Sized
from manyhands.strategies.common.neighbours import OverGraph

HORIZON = 500
# The limits of an exact simulation, each chosen to keep it to about half a minute and a few hundred MB.
#: Steps of the strategy's code, over all ranks that run it and all shards.
MOST_STEPS = 400_000
#: Random factors, and workers with a random stream of their own.
MOST_FACTORS, MOST_STREAMS = 500_000_000, 16_384
#: Workers × steps, if the strategy gathers a value from each worker and goes through them.
MOST_GATHERED = 5_000_000
#: Ranks that run by themselves; fewer over a graph, since each of them explores all of it at the start.
MOST_RANKS, MOST_IN_A_GRAPH = 4096, 128


def prices_for(strategy: Strategy, cluster: Cluster, workers: int) -> Prices:
    """Build the cluster's exchange costs, with as many concurrent cross-site pulls and pushes as the strategy has."""
    per_site = cluster.devices_per_site or workers
    if isinstance(strategy, OverGraph) and per_site < workers:
        return Prices(cluster, workers, crossing=edges.leaving(strategy, workers, per_site))
    return Prices(cluster, workers, crossing=miniature.servers_of(strategy))


def is_large(sized: Sized) -> bool:
    """Return whether the exact simulation would exceed the limits above."""
    strategy, workers, steps = sized.strategy, sized.workers, sized.extent()[0]
    max_ranks = MOST_IN_A_GRAPH if isinstance(strategy, OverGraph) else MOST_RANKS
    if workers <= max_ranks and workers * steps * miniature.servers_of(strategy) <= MOST_STEPS:
        return False
    many_factors = bool(sized.delays.kinds) and (workers > MOST_STREAMS or workers * steps > MOST_FACTORS)
    if steps > MOST_STEPS or many_factors:
        return True
    trial = _folded_trial(sized)
    return trial is None or (trial.gathered_values and workers * steps > MOST_GATHERED)


def _folded_trial(sized: Sized) -> FoldedCommunicator | None:
    """Simulate up to the first exchange with one rank for all; return its communicator, or None if ranks differ."""
    exchange, workers = sized.strategy.exchange, sized.workers
    if exchange.partners is not Partners.ALL:
        return None
    trial = replace(sized.cut_to(min(exchange.every or 1, sized.extent()[0])), delays=Delays((), workers, 0))
    free = Prices(None, workers)
    comm = FoldedCommunicator(workers, free, alike=True, shares_memory=sized.shares_memory)
    with sized_run.refusing_numbers(sized.strategy), contextlib.suppress(NotAlike):
        sized_run.on_one_rank(trial, comm, Pace(trial.cost, trial.delays.rows(), comm.elapse), free, None)
        return comm
    return None


def run(sized: Sized, cluster: Cluster) -> Outcome:
    """Simulate a run of any size; the outcome lists its ``approximations``."""
    delays = sized.delays
    if sized.workers <= MOST_STREAMS or not isinstance(delays, Delays) or not delays.kinds:
        return _extended(sized, cluster)
    outcome = _extended(replace(sized, delays=PooledDelays(delays.kinds, sized.workers, delays.seed)), cluster)
    outcome.approximations.append("delays are other random numbers of the same distribution")
    return outcome


def _extended(sized: Sized, cluster: Cluster) -> Outcome:
    steps, samples = sized.extent()
    warm_up, later_strategy = sized.strategy.after_warm_up()
    period = sized.strategy.period(sized.workers, steps)
    simulated, rest = -(-HORIZON // period) * period, steps % period
    if steps <= 2 * simulated:
        return _every_step(sized, cluster)
    if 0 < warm_up < steps:
        later = replace(sized.cut_to(steps - warm_up), strategy=later_strategy)
        outcome = _extended(later, cluster)
        parts = [(1.0, outcome.clocks), (1.0, _extended(sized.cut_to(warm_up), cluster).clocks)]
        outcome.approximations.append("the warm-up is simulated separately")
    else:
        outcome = _every_step(sized.cut_to(simulated), cluster)
        parts = [((steps - rest) / simulated, outcome.clocks)]
        if rest:  # the steps after the last whole period
            parts.append((1.0, _every_step(sized.cut_to(rest), cluster).clocks))
        outcome.approximations.append(f"all steps go at the pace of the first {simulated:,}")
    for name in ("last", "wait_s", "compute_s", "communicate_s", "update_s", "sent_B"):
        total = np.sum([np.multiply(times, getattr(clocks, name)) for times, clocks in parts], axis=0)
        setattr(outcome.clocks, name, total.tolist())
    outcome.clocks.sent_B = round(outcome.clocks.sent_B)
    return replace(outcome, steps=steps, samples=samples, epochs=samples / sized.samples)


def last_mean_s(sized: Sized, cluster: Cluster) -> float:
    """Estimate the final averaging of replicas in a run that ends between two exchanges; step times omit it."""
    exchange, workers = sized.strategy.exchange, sized.workers
    later = max(sized.extent()[0] - sized.strategy.after_warm_up()[0], 0)
    if exchange.partners is not Partners.ALL or (exchange.every and later % exchange.every == 0):
        return 0.0
    prices = Prices(cluster, workers)
    return sum(prices.all_reduce_s(piece.numel * piece.dtype.itemsize) for piece in sized.pieces)


def _every_step(sized: Sized, cluster: Cluster) -> Outcome:
    strategy = sized.strategy

    def prices() -> Prices:
        return prices_for(strategy, cluster, sized.workers)

    trial = _folded_trial(sized)
    if trial is not None and trial.gathered_values and strategy.lockstep and sized.extent()[0] > lockstep.STEPS:
        return lockstep.run(sized, prices)
    if trial is None and sized.workers > 1:
        with sized_run.refusing_numbers(strategy), contextlib.suppress(NotAlike):
            by_messages = isinstance(strategy, OverGraph) and strategy.deterministic
            return (over_graph.run if by_messages else miniature.run)(sized, prices())
    return sized_run.run(sized, prices)
