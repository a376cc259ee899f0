"""Checks whether plans fit into memory: by a cheap upper bound first, and by `memory.capacity` if that is inconclusive.

    bound = what one worker holds with the whole batch + (4 + P) copies of its parameters

A worker's share is at most the whole batch, and a strategy keeps at most one vector per worker and a few of its own. So
a plan within the bound fits. A footprint takes 5 to 100 ms, too long for a thousand plans.
"""

from __future__ import annotations

import dataclasses

from manyhands.cluster import Cluster, Figure
from manyhands.communication.topology import Mesh
from manyhands.communication.transports import ALONE
from manyhands.errors import Problem
from manyhands.launch import environment
from manyhands.plan import Decided
from manyhands.prediction.context import Given
from manyhands.prediction.memory.capacity import available_B, fits
from manyhands.prediction.memory.footprint import footprint
from manyhands.prediction.memory.parts import Memory
from manyhands.strategies.synchronous import Synchronous

#: Vectors as long as the parameters that a strategy may keep, besides one per worker.
COPIES = 4


class Room:
    """Checks plans for a task against the memory of a cluster, or of this machine as the system reports it."""

    def __init__(self, context: Given) -> None:
        self._context = context
        self._shares_memory = context.cluster.device.kind == "cpu"  # among the workers of a node
        self._cluster = _this_machine(context.cluster) if context.here else context.cluster
        self._footprints: dict[Decided, Memory] = {}
        self._parameters_B = sum(p.numel() * p.element_size() for p in context.model.parameters())

    def short(self, plan: Decided, margin: float) -> Problem | None:
        """Return the memory shortfall if a fraction ``margin`` must stay free, or None if the plan fits."""
        alone = plain(plan, 1, ALONE if self._context.here else plan.transport)
        vectors_B = (COPIES + plan.workers) * self._parameters_B
        if self._bound_B(plan, self._footprint(alone), vectors_B) <= available_B(self._cluster) * (1 - margin):
            return None
        return fits(self._footprint(plan), self._cluster, plan.workers, margin)

    def needed_B(self, plan: Decided) -> int:
        """Return the bytes that the largest worker needs: its resident set on CPU, its tensors on a GPU."""
        memory = self._footprint(plan)
        return memory.resident_B if self._shares_memory else memory.tensors_B

    def _bound_B(self, plan: Decided, alone: Memory, vectors_B: int) -> int:
        if not self._shares_memory:
            return alone.tensors_B + vectors_B
        return min(plan.workers, self._cluster.devices_per_node) * (alone.resident_B + vectors_B)

    def _footprint(self, plan: Decided) -> Memory:
        key = dataclasses.replace(plan, threads=1)
        if key not in self._footprints:
            context = self._context
            self._footprints[key] = footprint(
                context.task, key, context.model, context.splits, data_dir=context.data_dir
            )
        return self._footprints[key]


def plain(plan: Decided, workers: int, transport: str) -> Decided:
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
    )


def _this_machine(cluster: Cluster) -> Cluster:
    """Return ``cluster`` with this machine's memory, shared by any number of workers."""
    memory_B = environment.memory_B()
    node = dataclasses.replace(cluster.node, devices=Figure(4096, "count", "any number of workers"))
    if memory_B is not None:
        node = dataclasses.replace(node, memory=Figure(memory_B, "B", "the operating system"))
    return dataclasses.replace(cluster, node=node)
