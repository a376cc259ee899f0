"""The plan's ``batch_norm``: whether BatchNorm takes its statistics from a worker's share or from the global batch."""

from __future__ import annotations

from manyhands._internal.host.identity import has_default_workers
from manyhands.communication.topology import Mesh
from manyhands.parallel.interfaces import Strategy
from manyhands.training.plan.context import PlanEnvironment, ProblemList
from manyhands.training.plan.description import Plan
from manyhands.training.plan.engines import AUTO
from manyhands.training.plan.partitioning import build_cut

WORKER_STATISTICS = "worker"
#: ``auto`` is ``global``, except in a plan that does not allow that.
BATCH_NORM_CHOICES = (WORKER_STATISTICS, "global", AUTO)


def get_default_batch_norm() -> str:
    """Return the option of a command or script that names none: ``auto`` if the hardware has decided its workers."""
    return AUTO if has_default_workers() else WORKER_STATISTICS


def choose_batch_norm(plan: Plan, mesh: Mesh, strategy: Strategy, facts: PlanEnvironment, problems: ProblemList) -> str:
    """Return the option of an otherwise valid plan, or ``worker`` if its workers cannot share statistics."""
    if plan.batch_norm == WORKER_STATISTICS or strategy.uses_whole_batch:
        return WORKER_STATISTICS
    if not strategy.averages_gradients or build_cut(plan, mesh, strategy).is_partitioned:
        rule = "all workers have to run the whole model at the same time."
        fix = "Use strategy=synchronous on a mesh with only a data axis, with shard=0 or 1."
    elif plan.engine not in (AUTO, "eager", "native"):
        rule, fix = f"engine={plan.engine} cannot exchange statistics within a step.", "Use engine=auto."
    elif facts.nodes is not None:
        rule, fix = "simulated workers do not exchange statistics.", "Use batch_norm=worker."
    else:
        return plan.batch_norm
    if plan.batch_norm != AUTO:
        problems.add(f"batch_norm={plan.batch_norm}", rule, fix)
    return WORKER_STATISTICS
