"""Estimates the cost of plans on measured hosts, and chooses the hosts and shares for each plan.

A host is left out while that shortens the step, down to two. The candidates are the host that computes least and the
one with the slowest links, so the result need not be the best of all subsets.
"""

import contextlib
import dataclasses
import statistics
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from manyhands.communication.transports.gloo import Gloo
from manyhands.errors import BadInput
from manyhands.planning.cluster import Cluster
from manyhands.planning.prediction.context import PredictionContext
from manyhands.planning.prediction.profiles.profile import StepProfile
from manyhands.planning.prediction.search.costs import MemoryFilter
from manyhands.planning.prediction.search.findings import SearchState
from manyhands.planning.prediction.search.ranker import MEMORY_MARGIN
from manyhands.planning.prediction.step_time import Prediction, predict_step
from manyhands.planning.prediction.step_time.step_cost import lengthen_run
from manyhands.planning.simulation.unequal_workers import describe_unequal_workers
from manyhands.training.plan import Plan, PlanResolution, ResolvedPlan
from manyhands.training.plan.shares import EQUAL_SHARES, parse_proportions

#: What a search across hosts tries by default, from the one that learns most like one process. Compressors are tried
#: with the first.
HOST_STRATEGIES = (
    "synchronous",
    "local",
    "diloco(inner=12, lr=0.8, momentum=0.7, fragments=2, delay=6, compress='sparse_loco(ratio=0.5)')",
    "diloco",
)
#: The fewest steps that are simulated.
MIN_STEPS = 32


@dataclass(frozen=True)
class HostLayout:
    """Workers on hosts, with the threads of each and the profile of their step."""

    cluster: Cluster
    threads: int
    profile: StepProfile


def predict_on_hosts(context: PredictionContext, plan: ResolvedPlan, profile: StepProfile, steps: int) -> Prediction:
    """Predict a plan on the context's hosts; the result's plan has proportions instead of shares by speed."""
    if not parse_proportions(plan.shares):
        workers = describe_unequal_workers(plan, context.cluster, profile.cost, round(context.step_samples))
        assert workers is not None
        plan = dataclasses.replace(plan, shares=workers.weights or EQUAL_SHARES)
    prediction = predict_step(context, plan, profile=profile, steps=steps)
    return dataclasses.replace(prediction, hosts=context.cluster.workers_by_host)  # with a server's rank


def estimate_on_best_hosts(
    findings: SearchState,
    context: PredictionContext,
    layout: HostLayout,
    plans: Iterable[Plan],
    resolve: Callable[[Plan, int], PlanResolution],
) -> None:
    """Add each plan's cost on its best hosts to the findings, or reject it. ``resolve`` takes the number of ranks."""
    profile = dataclasses.replace(layout.profile, plain=True, exchanges=())
    memory = MemoryFilter(dataclasses.replace(context, cluster=layout.cluster))

    def estimate(asked: Plan, cluster: Cluster) -> Prediction:
        plan = resolve(asked, cluster.devices or 0).plan
        check_servers(plan, cluster)
        longer = lengthen_run(dataclasses.replace(context, cluster=cluster), plan, MIN_STEPS)
        return predict_on_hosts(longer, plan, profile, MIN_STEPS)

    for asked in (dataclasses.replace(plan, threads=layout.threads) for plan in plans):
        findings.looked_at += 1
        with findings.reject_on_error(asked, "cannot work"):
            cluster = layout.cluster
            best = estimate(asked, cluster)
            while len(cluster.hosts) > 2:
                smaller = []
                for subset in _list_subsets(cluster):
                    with contextlib.suppress(BadInput):  # the plan needs more workers
                        smaller.append((estimate(asked, subset), subset))
                fastest = min(smaller, key=lambda pair: pair[0].summary.wall_s, default=None)
                if fastest is None or fastest[0].summary.wall_s > best.summary.wall_s:
                    break
                best, cluster = fastest
            if problem := memory.short(to_local_transport(best.plan), MEMORY_MARGIN):
                findings.reject(best.plan, "memory", str(problem))
            else:
                findings.waiting[best.plan] = resolve(asked, cluster.devices or 0)
                findings.add(best)


def estimate_pipeline(
    findings: SearchState, context: PredictionContext, layout: HostLayout, resolution: PlanResolution
) -> None:
    """Add the cost of a pipeline whose stages were timed on the layout's hosts to the findings, or reject it."""
    context, plan = dataclasses.replace(context, cluster=layout.cluster), resolution.plan
    findings.looked_at += 1
    with findings.reject_on_error(plan, "cannot work"):
        prediction = predict_on_hosts(context, plan, layout.profile, MIN_STEPS)
        if problem := MemoryFilter(context).short(to_local_transport(plan), MEMORY_MARGIN):
            findings.reject(plan, "memory", str(problem))
        else:
            findings.waiting[prediction.plan] = resolution
            findings.add(prediction)


def to_local_transport(plan: ResolvedPlan) -> ResolvedPlan:
    """Return the plan with a transport whose workers a launcher's rank can start, to measure their memory."""
    return dataclasses.replace(plan, transport=Gloo.name)


def check_servers(plan: ResolvedPlan, cluster: Cluster) -> None:
    """Reject a plan whose servers leave one worker: a simulation of one worker has no messages."""
    if plan.workers == 1:
        raise BadInput(
            f"a prediction of {plan.strategy} on {cluster.devices} ranks: its servers leave one worker, which gains "
            "nothing over one machine. Start more ranks, or use a strategy without servers, such as local."
        )


def _list_subsets(cluster: Cluster) -> list[Cluster]:
    """List the cluster without the host that computes least, and without the one with the slowest links."""
    workers = cluster.workers_by_host

    def compute_throughput(name: str) -> float:
        return workers[name] * cluster.hosts[name].relative_speed

    def compute_message_s(name: str) -> float:
        links = (cluster.get_host_link(name, peer) for peer in workers if peer != name)
        return statistics.fmean(link.transfer_time_s(2**20) for link in links)

    dropped = dict.fromkeys([min(reversed(workers), key=compute_throughput), max(workers, key=compute_message_s)])
    return [cluster.select_hosts({name: n for name, n in workers.items() if name != drop}) for drop in dropped]
