"""Adapt predictions and simulations to named hosts: those of a launcher, or of a cluster file."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from typing import TYPE_CHECKING

from manyhands.errors import BadInput
from manyhands.launch import environment
from manyhands.training.plan import Plan, PlanResolution
from manyhands.training.plan.engines import AUTO, find_engine_problems
from manyhands.training.plan.partitioning import build_cut
from manyhands.training.plan.shares import HOST_SHARES
from manyhands.training.sampling.auto_shares import has_local_batchnorm

if TYPE_CHECKING:
    from torch import nn

    from manyhands.planning.cluster import Cluster


def is_launched() -> bool:
    """Return whether this process is one of several ranks of a launcher."""
    launched = environment.detect_launcher()
    return launched is not None and launched.size > 1


def hide_lone_launcher[**P, R](function: Callable[P, R]) -> Callable[P, R]:
    """Run a function that is called with ``hosts=True`` as if there were no launcher, if that has only one rank."""

    @functools.wraps(function)
    def run(*args: P.args, **kwargs: P.kwargs) -> R:
        if not kwargs.get("hosts") or is_launched():
            return function(*args, **kwargs)
        with environment.hide_launcher():
            return function(*args, **kwargs)

    return run


def measures_hosts(hosts: bool, cluster: object) -> bool:
    """Return whether a call with these arguments measures a launcher's hosts; reject a cluster beside them."""
    if hosts and cluster is not None:
        raise BadInput("hosts=True with a cluster: machines are either measured or described. Leave one of them out.")
    return hosts and is_launched()


def fit_plan_to_hosts(plan: Plan, cluster: Cluster) -> Plan:
    """Return the plan with the workers and threads of the cluster's hosts, unless it has its own or there are none."""
    if not cluster.hosts:
        return plan
    workers = cluster.devices if plan.workers is None and plan.mesh is None else plan.workers
    return dataclasses.replace(plan, workers=workers, threads=plan.threads or cluster.threads_per_worker)


def restore_host_choices(
    resolution: PlanResolution, asked: Plan, cluster: Cluster, model: nn.Module, *, engine: bool = True
) -> PlanResolution:
    """Give a plan for a cluster's hosts the shares, and the open choice of ``engine``, that it has in training.

    Resolving for a cluster makes them ``equal`` and ``eager``, as is right for machines that are only described.
    """
    plan = resolution.plan
    if not cluster.hosts:
        return resolution
    allows_shares = plan.strategy.supports_uneven_shares and not build_cut(plan).is_partitioned
    if asked.shares == HOST_SHARES and allows_shares and not has_local_batchnorm(model):
        plan = dataclasses.replace(plan, shares=HOST_SHARES if cluster.count_nodes(plan.workers) > 1 else plan.shares)
    if engine and asked.engine == AUTO and not find_engine_problems("native", asked, plan.mesh, plan.device):
        plan = dataclasses.replace(plan, engine=AUTO)
    return dataclasses.replace(resolution, plan=plan)
