"""Checks whether plans fit into memory: by a cheap upper bound first, and by `memory.capacity` if that is inconclusive.

    bound = what one worker holds with the whole batch + (4 + P) copies of its parameters

A worker's share is at most the whole batch, and a strategy keeps at most one vector per worker and a few of its own. So
a plan within the bound fits. A footprint takes 5 to 100 ms, too long for a thousand plans.
"""

from __future__ import annotations

import dataclasses

from manyhands.communication.topology import Mesh
from manyhands.communication.transports import SINGLE_WORKER
from manyhands.errors import Problem
from manyhands.launch import environment
from manyhands.parallel.strategies.synchronous import Synchronous
from manyhands.planning.cluster import Cluster, Quantity
from manyhands.planning.prediction.context import PredictionContext
from manyhands.planning.prediction.memory.capacity import find_memory_problem, get_available_B
from manyhands.planning.prediction.memory.footprint import predict_memory
from manyhands.planning.prediction.memory.parts import PlanMemory
from manyhands.training.plan import ResolvedPlan
from manyhands.training.plan.shares import EQUAL_SHARES

#: Vectors as long as the parameters that a strategy may keep, besides one per worker.
MAX_EXTRA_COPIES = 4


class MemoryFilter:
    """Checks plans for a task against the memory of a cluster, or of this machine as the system reports it."""

    def __init__(self, context: PredictionContext) -> None:
        self._context = context
        self._shares_memory = context.cluster.device.kind == "cpu"  # among the workers of a node
        self._cluster = _with_local_memory(context.cluster) if context.here else context.cluster
        self._footprints: dict[ResolvedPlan, PlanMemory] = {}
        self._parameters_B = sum(p.numel() * p.element_size() for p in context.model.parameters())

    def short(self, plan: ResolvedPlan, margin: float) -> Problem | None:
        """Return the memory shortfall if a fraction ``margin`` must stay free, or None if the plan fits."""
        alone = to_plain_plan(plan, 1, SINGLE_WORKER if self._context.here else plan.transport)
        vectors_B = (MAX_EXTRA_COPIES + plan.workers) * self._parameters_B
        if self._compute_bound_B(plan, self._get_footprint(alone), vectors_B) <= get_available_B(self._cluster) * (
            1 - margin
        ):
            return None
        return self._find_footprint_problem(plan, margin)

    def _find_footprint_problem(self, plan: ResolvedPlan, margin: float) -> Problem | None:
        return find_memory_problem(self._get_footprint(plan), self._cluster, plan.workers, margin)

    def needed_B(self, plan: ResolvedPlan) -> int:
        """Return the bytes that the largest worker needs: its resident set on CPU, its tensors on a GPU."""
        memory = self._get_footprint(plan)
        return memory.resident_B if self._shares_memory else memory.tensors_B

    def _compute_bound_B(self, plan: ResolvedPlan, alone: PlanMemory, vectors_B: int) -> int:
        if not self._shares_memory:
            return alone.tensors_B + vectors_B
        return min(plan.workers, self._cluster.devices_per_node) * (alone.resident_B + vectors_B)

    def _get_footprint(self, plan: ResolvedPlan) -> PlanMemory:
        key = dataclasses.replace(plan, threads=1)
        if key not in self._footprints:
            context = self._context
            self._footprints[key] = predict_memory(
                context.task, key, context.model, context.splits, data_dir=context.data_dir
            )
        return self._footprints[key]


def to_plain_plan(plan: ResolvedPlan, workers: int, transport: str) -> ResolvedPlan:
    """Return ``plan`` with ``workers`` full replicas that only average gradients, without micro-batches."""
    return dataclasses.replace(
        plan,
        strategy=Synchronous(update="replicated"),
        mesh=Mesh(data=workers),
        workers=workers,
        transport=transport,
        micro_batches=1,
        compress=None,
        tensor=None,
        pipeline=None,
        shard=None,
        recompute=False,
        shares=EQUAL_SHARES,
    )


def _with_local_memory(cluster: Cluster) -> Cluster:
    """Return ``cluster`` with this machine's memory, shared by any number of workers."""
    memory_B = environment.get_memory_B()
    node = dataclasses.replace(cluster.node, devices=Quantity(4096, "count", "any number of workers"))
    if memory_B is not None:
        node = dataclasses.replace(node, memory=Quantity(memory_B, "B", "the operating system"))
    return dataclasses.replace(cluster, node=node)
