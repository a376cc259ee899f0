"""Read and check a plan's ``shares``: in which proportions the workers divide a batch."""

import math

from manyhands._internal.host.identity import is_launched_by_hosts
from manyhands.communication.topology import Mesh
from manyhands.errors import InvalidPlan, Problem
from manyhands.parallel.interfaces import Strategy
from manyhands.training.plan.context import PlanEnvironment, ProblemList
from manyhands.training.plan.description import Plan
from manyhands.training.plan.engines import AUTO
from manyhands.training.plan.partitioning import build_cut

EQUAL_SHARES = "equal"
#: Like ``auto``, but only between hosts that differ clearly in speed, and never rejected: the default of ``--hosts``.
HOST_SHARES = "hosts"


def get_default_shares() -> str:
    """Return the shares of a command or script that names none: ``hosts`` in a rank that ``--hosts`` has started."""
    return HOST_SHARES if is_launched_by_hosts() else EQUAL_SHARES


def choose_shares(plan: Plan, mesh: Mesh, strategy: Strategy, facts: PlanEnvironment) -> str:
    """Return the plan's shares, with ``hosts`` replaced by ``equal`` on one host, or if the plan allows no others."""
    if plan.shares != HOST_SHARES:
        return str(plan.shares)
    has_hosts = facts.launched is not None and facts.host_ranks != facts.launched and mesh.size > 1
    is_allowed = strategy.supports_uneven_shares and not build_cut(plan, mesh, strategy).is_partitioned
    return HOST_SHARES if has_hosts and is_allowed else EQUAL_SHARES


def parse_proportions(shares: object) -> tuple[float, ...]:
    """Parse comma-separated positive proportions of a batch; return an empty tuple for any other value.

    >>> parse_proportions("2,1.5"), parse_proportions("auto"), parse_proportions("1,0")
    ((2.0, 1.5), (), ())
    """
    try:
        numbers = tuple(float(part) for part in str(shares).split(","))
    except ValueError:
        return ()
    return numbers if min(numbers) > 0 and math.isfinite(sum(numbers)) else ()


def check_shares(plan: Plan, mesh: Mesh, strategy: Strategy, device: str, problems: ProblemList) -> None:
    """Append to ``problems`` the first reason why batches cannot be divided in the plan's proportions (``shares``)."""
    if plan.shares in (EQUAL_SHARES, HOST_SHARES):
        return
    option = f"shares={plan.shares}"
    weights = parse_proportions(plan.shares)
    cut = build_cut(plan, mesh, strategy)
    example = ",".join(["2", *["1"] * (mesh.size - 1)])
    if not weights and plan.shares != AUTO:
        rule = "it is equal, auto, hosts, or a positive number for each worker."
        problems.add(f"shares={plan.shares!r}", rule, f"E.g. shares={example}.")
    elif cut.is_partitioned:
        rule = "only workers that each hold the whole model can take unequal shares."
        problems.add(
            f"{option} with {cut}", rule, "Use shares=equal, or a mesh with only a data axis and shard=0 or 1."
        )
    elif weights and len(weights) != mesh.size:
        fix = f"Use e.g. shares={example}, shares=auto, or workers={len(weights)}."
        problems.add(f"{option} with workers={mesh.size}", "there must be one number for each worker.", fix)
    elif mesh.size > 1 and not strategy.supports_uneven_shares:
        problems.add(
            f"{option} with {strategy}",
            "every worker computes on the whole batch."
            if strategy.uses_whole_batch
            else "it does not weight workers by their samples, so those of a small share would count more.",
            "Use shares=equal, or e.g. synchronous (without votes or a robust rule), local, diloco or ssp.",
        )
    elif mesh.size > 1 and not weights and device == "cuda":
        rule = "workers are timed on the host, which cannot distinguish a GPU's computing from its waiting."
        problems.add(f"{option} on cuda", rule, f"Give proportions, e.g. shares={example}.")


def check_equal_shares(plan: Plan | None) -> None:
    """Raise `InvalidPlan` if a plan divides batches unequally among workers, which cost predictions do not support."""
    if plan is not None and plan.shares not in (EQUAL_SHARES, HOST_SHARES):
        rule = "simulations and predictions divide every batch equally."
        raise InvalidPlan([Problem(f"shares={plan.shares}", rule, "Use shares=equal, or measure it with train.")])


def check_stream_shares(plan: Plan) -> None:
    """Raise `InvalidPlan` for ``shares=auto`` with several workers, as a streamed data set cannot be rebalanced."""
    if plan.shares == AUTO and plan.workers != 1:
        rule = "a stream's reader receives its share once, before it starts."
        fix = "Give proportions, e.g. shares=2,1, or use a data set with numbered samples."
        raise InvalidPlan([Problem("shares=auto with a stream", rule, fix)])
