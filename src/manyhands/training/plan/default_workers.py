"""The number of workers on CPUs for a plan that names none: the hardware may change the time, not what is learned.

If the result depends on the number of workers, that number is fixed. Otherwise it follows the cores, the batch and the
memory. The other cores become the workers' threads.
"""

from __future__ import annotations

from manyhands._internal.number_checks import is_int_at_least
from manyhands.communication.compression.compressor import parse_compressor
from manyhands.parallel.interfaces import PlanContext
from manyhands.training.plan.context import PlanEnvironment, get_worker_overhead_B
from manyhands.training.plan.description import Plan, parse_strategy
from manyhands.training.plan.engines import AUTO
from manyhands.training.plan.shares import parse_proportions

#: By default no worker gets fewer samples of a batch: more workers would add to every exchange, and save little.
MIN_SAMPLES_PER_WORKER = 16
#: The workers of a plan that is meant for several, and learns differently on each number of them.
FIXED_WORKERS = 2
#: A strategy that needs more workers than this has to be given their number.
MAX_FIXED_WORKERS = 64
#: The workers and their replicas take at most this fraction of the memory. The rest is for data and activations.
WORKER_MEMORY_FRACTION = 0.5


def count_default_workers(plan: Plan, facts: PlanEnvironment) -> int:
    """Return the most workers that divide the cores evenly, fit into memory and each get enough samples.

    >>> [count_default_workers(Plan(), PlanEnvironment(cores, batch_size=100)) for cores in (1, 2, 6, 16)]
    [1, 2, 6, 4]
    """
    if fixed := _count_fixed_workers(plan, facts):
        return fixed
    slots = max(1, facts.cores // plan.threads) if is_int_at_least(plan.threads, 1) else facts.cores
    most = 1 if facts.mixes_samples or facts.is_tiny else min(slots, facts.batch_size // MIN_SAMPLES_PER_WORKER)
    if facts.memory_B is not None:
        worker_B = get_worker_overhead_B() + (0 if plan.shard == 3 else facts.replica_B)
        most = min(most, int(WORKER_MEMORY_FRACTION * facts.memory_B / worker_B))
    workers = max((count for count in range(1, most + 1) if slots % count == 0), default=1)
    return max(workers, FIXED_WORKERS) if plan.shard else workers


def _count_fixed_workers(plan: Plan, facts: PlanEnvironment) -> int:
    """Return the fewest workers for a plan that does not learn as one process does; 0 if any number will do."""
    if proportions := parse_proportions(plan.shares):
        return len(proportions)
    strategy = parse_strategy(plan.strategy)

    def describe(workers: int) -> PlanContext:
        return PlanContext(
            workers, "shared", True, elementwise=facts.elementwise, stateless=facts.stateless, clip=facts.clip
        )

    is_lossy = plan.compress == AUTO or (plan.compress is not None and not parse_compressor(plan.compress).lossless)
    # Some strategies are exact only on a few workers, such as gossip while all are neighbors.
    if not is_lossy and all(strategy.exact(describe(count)) for count in (FIXED_WORKERS, MAX_FIXED_WORKERS)):
        return 0
    counts = range(FIXED_WORKERS, MAX_FIXED_WORKERS + 1)
    return next((count for count in counts if not strategy.problems(describe(count))), FIXED_WORKERS)
