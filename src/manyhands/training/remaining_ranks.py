"""Fit a plan that was made for all hosts of ``--hosts`` to the ranks that are left.

Only the number of replicas changes: the workers, the mesh's data axis, and the shares. The strategy's options and the
axes that partition the model are the user's choice, so a plan may work on only some numbers of ranks. The supervisor is
told which, and starts the largest that its hosts allow.
"""

import contextlib
import dataclasses
import os
from collections.abc import Sequence
from typing import Any

from manyhands.communication.topology import Mesh
from manyhands.errors import BadInput
from manyhands.launch.hosts.events import notify_supervisor, read_attempt
from manyhands.training.plan import Plan, PlanEnvironment, PlanResolution, parse_strategy, resolve
from manyhands.training.plan.placement import get_requested_transport
from manyhands.training.plan.shares import EQUAL_SHARES, parse_proportions


def resolve_for_attempt(plan: Plan, facts: PlanEnvironment) -> PlanResolution:
    """Resolve a plan as `resolve` does; after a restart by ``--hosts``, for the ranks that are left."""
    attempt = read_attempt()
    if attempt is None or facts.nodes is not None:
        return resolve(plan, facts)
    if attempt.needs_sizes and facts.starts and facts.launched is not None and os.environ["RANK"] == "0":
        notify_supervisor("sizes", sizes=list_possible_sizes(plan, facts, attempt.full_size))
    return resolve(shrink_plan(plan, attempt.ranks, attempt.full_size), facts)


def list_possible_sizes(plan: Plan, facts: PlanEnvironment, full_size: int) -> list[int]:
    """Return the numbers of ranks, up to ``full_size``, for which the plan is valid after `shrink_plan`."""
    sizes = []
    for size in range(1, full_size + 1):
        with contextlib.suppress(BadInput):
            resolve(shrink_plan(plan, range(size), full_size), dataclasses.replace(facts, launched=size))
            sizes.append(size)
    return sizes


def shrink_plan(plan: Plan, ranks: Sequence[int], full_size: int) -> Plan:
    """Return a plan for ``full_size`` ranks as one for those in ``ranks``; unchanged where it cannot be fitted.

    >>> print(shrink_plan(Plan(workers=3, shares="3,2,1"), [0, 2], 3))
    plan(strategy=synchronous, workers=2, shares=3,1)
    """
    changes: dict[str, Any] = {}
    requested = get_requested_transport(plan)
    if len(ranks) == 1 and requested is not None and "torchrun" in requested.launchers:
        changes["transport"] = "auto"  # it then trains in the rank's own process, which can notify the supervisor
    workers = count_workers(plan, len(ranks))
    if len(ranks) < full_size and workers > 0:
        if plan.workers is not None:
            changes["workers"] = workers
        if isinstance(plan.mesh, Mesh) and "data" in plan.mesh:
            replicas, rest = divmod(workers, plan.mesh.size // plan.mesh["data"])
            if not rest:
                changes["mesh"] = Mesh([(axis, replicas if axis == "data" else plan.mesh[axis]) for axis in plan.mesh])
        if len(parse_proportions(plan.shares)) == count_workers(plan, full_size):
            shares = str(plan.shares).split(",")
            changes["shares"] = ",".join(shares[rank] for rank in ranks[:workers]) if workers > 1 else EQUAL_SHARES
    return dataclasses.replace(plan, **changes)


def count_workers(plan: Plan, size: int) -> int:
    """Return how many of ``size`` ranks on several hosts are workers and not servers."""
    return size - parse_strategy(plan.strategy).count_server_ranks(in_memory=False) if size > 1 else 1
