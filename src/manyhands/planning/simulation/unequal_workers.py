"""Describes simulated workers that differ: in speed, because their hosts do, and in their shares of a batch.

``shares=auto`` and ``shares=hosts`` are simulated in the state to which training settles: all end their steps together.
"""

import math
import statistics
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

import torch

from manyhands._internal.host import cpus
from manyhands._internal.host.cpus import get_processor_name
from manyhands._internal.timing import time_repeatedly, use_torch_threads
from manyhands.communication.topology import split_evenly
from manyhands.planning.cluster import Cluster
from manyhands.planning.simulation.costs.compute import ComputeCost
from manyhands.training.plan import ResolvedPlan
from manyhands.training.plan.shares import EQUAL_SHARES, HOST_SHARES, parse_proportions
from manyhands.training.sampling.auto_shares import MIN_HOST_RATIO, UNITS_PER_SHARE
from manyhands.training.sampling.proportions import Weights, apportion

#: Rows of the matrices by whose product machines are compared, and the seconds for it.
MATMUL_ROWS, MATMUL_S = 512, 0.3


@dataclass(frozen=True)
class UnequalWorkers:
    """How many times as long as the cluster's device each worker computes, and in what proportions they divide a batch.

    Without ``weights`` they divide it equally. Otherwise each gets at least ``least`` samples, if there are enough.
    """

    slowdowns: tuple[float, ...]
    weights: Weights = ()
    least: int = 1

    def split(self, total: int) -> Sequence[int]:
        """Return each worker's share of ``total`` samples."""
        workers = len(self.slowdowns)
        if not self.weights or total < self.least * workers:
            return split_batch(total, workers)
        return apportion(total, self.weights, self.least)

    def get_cost(self, cost: ComputeCost, rank: int) -> ComputeCost:
        """Return a worker's cost of a step, given that on the cluster's device."""
        return cost.scale_by(self.slowdowns[rank])


def split_batch(total: int, workers: int) -> Sequence[int]:
    """Return each worker's equal share of ``total`` samples."""
    return [hi - lo for lo, hi in split_evenly(total, workers)]


def describe_unequal_workers(
    plan: ResolvedPlan, cluster: Cluster, cost: ComputeCost, batch: int
) -> UnequalWorkers | None:
    """Describe the plan's workers on a cluster; return None if it has no named hosts, and the shares are equal."""
    weights = parse_proportions(plan.shares) if plan.workers > 1 else ()
    if not cluster.hosts and not weights:
        return None
    slowdowns = cluster.list_slowdowns(plan.workers)
    differ = max(slowdowns) >= MIN_HOST_RATIO * min(slowdowns) or plan.shares != HOST_SHARES
    if not weights and plan.shares != EQUAL_SHARES and differ:
        weights = balance_shares(slowdowns, cost, batch)
    return UnequalWorkers(slowdowns, weights if len(set(weights)) > 1 else (), plan.micro_batches)


def balance_shares(slowdowns: Sequence[float], cost: ComputeCost, batch: int) -> tuple[int, ...]:
    """Return the proportions with which the last worker ends its step first. Equally fast workers get equal ones.

    >>> balance_shares([1.0, 1.0, 2.0], ComputeCost(compute_s=1.0, update_s=0.0, samples=10, elements=1), 40)
    (2, 2, 1)
    """
    counts = Counter(slowdowns)
    total = min(UNITS_PER_SHARE * len(slowdowns), batch)
    units = dict.fromkeys(counts, 1)

    def compute_next_step_s(slowdown: float) -> float:
        return slowdown * float(cost.compute((units[slowdown] + 1) * batch / total) + cost.update_s + cost.rest_s)

    while sum(units[slowdown] * count for slowdown, count in counts.items()) < total:
        units[min(counts, key=compute_next_step_s)] += 1
    divisor = math.gcd(*units.values())
    return tuple(units[slowdown] // divisor for slowdown in slowdowns)


def measure_matmul_flops(threads: int) -> float:
    """Measure the operations per second of a float32 matrix product in this process, with ``threads`` threads."""
    x = torch.full((MATMUL_ROWS, MATMUL_ROWS), 0.5)
    out = torch.empty_like(x)
    with use_torch_threads(threads):
        return 2 * MATMUL_ROWS**3 / statistics.fmean(time_repeatedly(lambda _: torch.mm(x, x, out=out), MATMUL_S))


def measure_device_slowdown(cluster: Cluster, threads: int) -> float:
    """Return how many times as long as this machine the cluster's device computes, both with ``threads`` threads.

    They are compared by a matrix product, unless this machine has the same processor and enough cores.
    """
    if cluster.device.name == format_core_name() and threads <= cpus.count_usable_cores():
        return 1.0
    return measure_matmul_flops(threads) / (threads * cluster.device.get_peak_flops("float32"))


def format_core_name() -> str:
    """Return the name of this machine's cores, as the device of a cluster file."""
    return f"a core of {get_processor_name()}"
