"""Approximates size-only simulations with too many workers or steps for `sized.run`, and reports the approximations.

    collectives of all workers   one rank with the clocks of all, as in `sized.run`, or `lockstep`
    messages over a graph        `over_graph`
    servers, locks, relays       `miniature`
    anything else                every rank by itself, as in `sized.run`

Of a long run only the first `HORIZON_STEPS` steps are simulated, rounded up to whole periods of the strategy, and the
others are taken to go at the same pace. That is too slow for workers that never wait for each other, whose delays even
out over a longer run, and it misses delays that are rarer than that. A strategy's warm-up is extended separately.
"""

import contextlib
from dataclasses import replace

from manyhands.parallel.interfaces import Partners, Strategy
from manyhands.parallel.strategies.common.neighbors import GraphStrategy
from manyhands.planning.cluster import Cluster
from manyhands.planning.simulation.costs.compute import ComputeClock, ComputeCost
from manyhands.planning.simulation.costs.exchange import ExchangeCosts
from manyhands.planning.simulation.faults.stragglers import Delays, PooledDelays
from manyhands.planning.simulation.result import SimulationOutcome
from manyhands.planning.simulation.sized import lockstep, miniature, over_graph
from manyhands.planning.simulation.sized import run as sized_run
from manyhands.planning.simulation.sized.folded import AsymmetricRanksError, FoldedCommunicator
from manyhands.planning.simulation.sized.run import SizedRun

HORIZON_STEPS = 500
# The limits of an exact simulation, each chosen to keep it to about half a minute and a few hundred MB.
#: Steps of the strategy's code, over all ranks that run it and all shards.
MAX_EXACT_STEPS = 400_000
#: Random factors, and workers with a random stream of their own.
MAX_DELAY_FACTORS, MAX_RANDOM_STREAMS = 500_000_000, 16_384
#: Workers × steps, if the strategy gathers a value from each worker and goes through them.
MAX_GATHERED_VALUES = 5_000_000
#: Ranks that run by themselves; fewer over a graph, since each of them explores all of it at the start.
MAX_EXACT_RANKS, MAX_GRAPH_RANKS = 4096, 128


def build_exchange_costs(
    strategy: Strategy, cluster: Cluster, workers: int, cost: ComputeCost | None = None
) -> ExchangeCosts:
    """Build the cluster's exchange costs, with as many concurrent cross-site pulls and pushes as the strategy has.

    ``cost``: that of a step, during which the links between hosts are idle.
    """
    per_site = cluster.devices_per_site or workers
    if isinstance(strategy, GraphStrategy) and per_site < workers:
        return ExchangeCosts(
            cluster, workers, crossing=over_graph.count_cross_site_senders(strategy, workers, per_site)
        )
    prices = ExchangeCosts(cluster, workers, crossing=miniature.count_servers(strategy))
    if prices.between_hosts is not None and cost is not None:
        prices.between_hosts.pause_for(strategy, cost)
    return prices


def is_large(sized: SizedRun) -> bool:
    """Return whether simulating the run exactly would exceed this module's limits on steps, ranks or random draws."""
    strategy, workers, steps = sized.strategy, sized.workers, sized.count_steps_and_samples()[0]
    max_ranks = MAX_GRAPH_RANKS if isinstance(strategy, GraphStrategy) else MAX_EXACT_RANKS
    if workers <= max_ranks and workers * steps * miniature.count_servers(strategy) <= MAX_EXACT_STEPS:
        return False
    many_factors = bool(sized.delays.kinds) and (workers > MAX_RANDOM_STREAMS or workers * steps > MAX_DELAY_FACTORS)
    if steps > MAX_EXACT_STEPS or many_factors:
        return True
    trial = _try_folding(sized) if sized.unequal is None else None
    return trial is None or (trial.gathered_values and workers * steps > MAX_GATHERED_VALUES)


def _try_folding(sized: SizedRun) -> FoldedCommunicator | None:
    """Test whether one rank can stand for all, by simulating up to the first exchange; return its communicator, or
    None.
    """
    exchange, workers = sized.strategy.exchange, sized.workers
    if exchange.partners is not Partners.ALL:
        return None
    trial = replace(
        sized.truncate(min(exchange.every or 1, sized.count_steps_and_samples()[0])), delays=Delays((), workers, 0)
    )
    free = ExchangeCosts(None, workers)
    comm = FoldedCommunicator(workers, free, alike=True, shares_memory=sized.shares_memory)
    with sized_run.reject_value_reads(sized.strategy), contextlib.suppress(AsymmetricRanksError):
        sized_run.run_on_one_rank(trial, comm, ComputeClock(trial.cost, trial.delays.rows(), comm.elapse), free, None)
        return comm
    return None


def run(sized: SizedRun, cluster: Cluster) -> SimulationOutcome:
    """Simulate a run of any size from tensor sizes alone; the outcome lists the approximations that were made."""
    delays = sized.delays
    if sized.workers <= MAX_RANDOM_STREAMS or not isinstance(delays, Delays) or not delays.kinds:
        return _run_and_extrapolate(sized, cluster)
    outcome = _run_and_extrapolate(
        replace(sized, delays=PooledDelays(delays.kinds, sized.workers, delays.seed)), cluster
    )
    outcome.approximations.append("delays are other random numbers of the same distribution")
    return outcome


def _run_and_extrapolate(sized: SizedRun, cluster: Cluster) -> SimulationOutcome:
    steps, samples = sized.count_steps_and_samples()
    warm_up, later_strategy = sized.strategy.split_warmup()
    period = sized.strategy.period(sized.workers, steps)
    simulated, rest = -(-HORIZON_STEPS // period) * period, steps % period
    if steps <= 2 * simulated:
        return _run_every_step(sized, cluster)
    if 0 < warm_up < steps:
        later = replace(sized.truncate(steps - warm_up), strategy=later_strategy)
        outcome = _run_and_extrapolate(later, cluster)
        parts = [(1.0, outcome.clocks), (1.0, _run_and_extrapolate(sized.truncate(warm_up), cluster).clocks)]
        outcome.approximations.append("the warm-up is simulated separately")
    else:
        outcome = _run_every_step(sized.truncate(simulated), cluster)
        parts = [((steps - rest) / simulated, outcome.clocks)]
        if rest:  # the steps after the last whole period
            parts.append((1.0, _run_every_step(sized.truncate(rest), cluster).clocks))
        outcome.approximations.append(f"all steps go at the pace of the first {simulated:,}")
    outcome.clocks.set_totals(parts)
    return replace(outcome, steps=steps, samples=samples, epochs=samples / sized.samples)


def estimate_final_average_s(sized: SizedRun, cluster: Cluster) -> float:
    """Estimate the final averaging of replicas in a run that ends between two exchanges; step times omit it."""
    exchange, workers = sized.strategy.exchange, sized.workers
    later = max(sized.count_steps_and_samples()[0] - sized.strategy.split_warmup()[0], 0)
    ends_synchronized = exchange.every and later % exchange.every == 0 and not exchange.is_streamed
    if exchange.partners is not Partners.ALL or ends_synchronized:
        return 0.0
    prices = ExchangeCosts(cluster, workers)
    return sum(prices.all_reduce_s(piece.numel * piece.dtype.itemsize) for piece in sized.pieces)


def _run_every_step(sized: SizedRun, cluster: Cluster) -> SimulationOutcome:
    strategy = sized.strategy

    def prices() -> ExchangeCosts:
        return build_exchange_costs(strategy, cluster, sized.workers, sized.cost)

    if sized.unequal is not None:
        return sized_run.run(sized, prices)
    trial = _try_folding(sized)
    if (
        trial is not None
        and trial.gathered_values
        and strategy.lockstep
        and sized.count_steps_and_samples()[0] > lockstep.EXECUTED_STEPS
    ):
        return lockstep.run(sized, prices)
    if trial is None and sized.workers > 1:
        with sized_run.reject_value_reads(strategy), contextlib.suppress(AsymmetricRanksError):
            by_messages = isinstance(strategy, GraphStrategy) and strategy.deterministic
            return (over_graph.run if by_messages else miniature.run)(sized, prices())
    return sized_run.run(sized, prices)
