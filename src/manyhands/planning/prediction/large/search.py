"""Lists and prices the plans of a search for a meta model.

Such a model usually needs several kinds of parallelism at once. So the default candidates, for each number of workers,
are whole replicas, ``shard=2`` and ``3``, and every tensor axis within a node with pipelines of several lengths, with
and without recomputation. Micro-batches have one sample, which needs the least memory; without a pipeline, a single
pass is tried too.
"""

import dataclasses
import math
from collections.abc import Iterator, Sequence
from typing import Any

from manyhands.communication.topology import Mesh
from manyhands.errors import Problem
from manyhands.planning.prediction.context import PredictionContext
from manyhands.planning.prediction.memory.capacity import find_state_problem, get_available_B
from manyhands.planning.prediction.search import space
from manyhands.planning.prediction.search.costs import ModeledPlanCosts
from manyhands.planning.prediction.search.ranker import MEMORY_MARGIN
from manyhands.planning.prediction.step_time import Prediction, Source, predict_step
from manyhands.planning.prediction.step_time.step_cost import lengthen_run
from manyhands.planning.simulation.scaling import list_doublings
from manyhands.training.outline import count_optimizer_slots
from manyhands.training.plan import Plan, ResolvedPlan

#: By default, a search goes up to this many times the fewest workers that can hold the model's state.
WORKERS_RANGE = 8
#: Pipelines are tried up to this many times the shortest that can hold it; longer ones only add idle time.
PIPELINE_RANGE = 2


class MetaPlanCosts(ModeledPlanCosts):
    """Estimates each plan from the traced layers of a meta model, so nothing is measured or interpolated."""

    def __init__(self, context: PredictionContext, *, compute: Source | None = None) -> None:
        super().__init__(context, compute=compute or "roofline")
        self._trained_B = sum(p.nbytes for p in context.model.parameters() if p.requires_grad)
        self._optimizer_B = self._trained_B * count_optimizer_slots(context.task, context.model)

    def begin(self, plans: Sequence[ResolvedPlan]) -> None:
        """Do nothing: layers are traced when a plan needs them."""

    def effort(self, plan: ResolvedPlan) -> tuple[str, float]:
        return "", 0.0

    def price(self, plan: ResolvedPlan) -> Prediction:
        return predict_step(lengthen_run(self._context, plan, 2), plan, compute=self._compute, steps=2)

    def short(self, plan: ResolvedPlan, margin: float) -> Problem | None:
        """Return the memory shortfall, if possible from an even division of the model's state, which needs no trace."""
        mesh, shard = plan.mesh, plan.shard or 0
        state_B = self._optimizer_B / mesh["data"] + sum(
            size_B / (mesh["data"] if shard >= stage else 1)
            for size_B, stage in ((self._trained_B, 2), (self._parameters_B, 3))
        )
        problem = find_state_problem(state_B * mesh["data"] / mesh.size, self._cluster, margin)
        if problem is None and plan.micro_batches < (rows := self._count_rows(mesh)):  # saves a trace of more samples
            problem = self._find_footprint_problem(dataclasses.replace(plan, micro_batches=rows), margin)
        return problem or self._find_footprint_problem(plan, margin)

    def _count_rows(self, mesh: Mesh) -> int:
        """Count the samples of the first replica in a step."""
        return -(-min(self._context.task.batch_size, len(self._context.splits.train)) // mesh["data"])

    def list_plans(self, lists: dict[str, Any], *, base: Plan, cores: int, limit: int) -> list[Plan]:
        """List the candidates. Options that the user gave are combined as in any search (`space.list_plans`)."""
        context, cluster = self._context, self._context.cluster
        room_B = get_available_B(cluster) / (cluster.devices_per_node if cluster.device.kind == "cpu" else 1)
        state_B = self._parameters_B + self._trained_B + self._optimizer_B
        fewest = 2 ** max(math.ceil(math.log2(state_B / (room_B * (1 - MEMORY_MARGIN)))), 0)
        default = max(space.DEFAULT_NODES * cluster.devices_per_node, WORKERS_RANGE * fewest)
        most = cores if context.here else min(cluster.devices or default, default)
        defaults = {"workers": list_doublings(1, most), "strategies": ("synchronous",), "compressors": ("none",)}
        lists = defaults | {"micro_batches": (None,)} | lists
        plans = space.list_plans(
            {"meshes": ("data",)} | lists, cluster, here=context.here, cores=cores, most=most, base=base, limit=limit
        )
        if "meshes" not in lists:
            plans = [each for plan in plans for each in self._vary_partition(plan, fewest, lists.get("recompute"))]
        return list({str(each): each for plan in plans for each in self._vary_micro_batches(plan)}.values())

    def _vary_partition(self, plan: Plan, fewest: int, recompute: Sequence[bool] | None) -> Iterator[Plan]:
        workers = plan.workers or 1
        yield plan
        if workers < fewest:  # no partition can fit
            return
        if plan.shard is None and workers > 1:
            yield from (dataclasses.replace(plan, shard=stage) for stage in (2, 3))
        if (plan.shard or 0) > 1:
            return
        for tensor in list_doublings(1, self._context.cluster.devices_per_node):
            for pipeline in list_doublings(1, PIPELINE_RANGE * max(fewest // tensor, 4)):
                if tensor * pipeline > 1 and workers % (tensor * pipeline) == 0:
                    extents = {"data": workers // (tensor * pipeline), "pipeline": pipeline, "tensor": tensor}
                    mesh = Mesh({axis: n for axis, n in extents.items() if n > 1 or axis == "data"})
                    for again in (recompute or (False, True)) if pipeline > 1 else (False,):
                        yield dataclasses.replace(plan, mesh=mesh, recompute=again)

    def _vary_micro_batches(self, plan: Plan) -> Iterator[Plan]:
        assert isinstance(plan.mesh, Mesh)
        if plan.micro_batches is not None or plan.mesh["pipeline"] == 1:
            yield plan
        if plan.micro_batches is None:
            yield dataclasses.replace(plan, micro_batches=self._count_rows(plan.mesh))
