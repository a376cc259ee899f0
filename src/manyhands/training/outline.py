"""Report what each worker of a plan will hold, and what it will send in a step, before anything runs.

This process makes every rank's part as its worker would, and passes samples through it, so that the same code counts
bytes here as in training. Times are not predicted.
"""

import dataclasses
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.probe import copy_model
from manyhands.communication.topology import Mesh
from manyhands.parallel.interfaces import Block
from manyhands.parallel.partitions.cut import RankOutline
from manyhands.parallel.partitions.pipeline.scheduling import schedule as schedules
from manyhands.parallel.partitions.pipeline.scheduling.schedule import PipelineSchedule
from manyhands.tasks.data import Splits
from manyhands.tasks.optim import optimizers
from manyhands.training.partitioning import make_workload
from manyhands.training.plan import ResolvedPlan
from manyhands.training.plan.partitioning import build_cut
from manyhands.training.task import Task


@dataclass(frozen=True)
class WorkerOutline:
    """The memory and traffic of one worker. Memory that several workers share counts for each of them."""

    rank: int
    where: dict[str, int]  # its coordinates in the mesh
    stages: tuple[int, ...]
    parameters: int  # elements
    parameters_B: int
    gradients_B: int
    optimizer_B: int
    sent_B: float  # payload of the strategy in a step, on average
    cut_B: int = 0  # payload between model partitions in a step
    nodes: tuple[str, ...] = ()  # the nodes of an AMPNet graph that are here
    #: The user's parameters that are here: whole (None), or which part.
    holds: dict[str, Block | None] = field(default_factory=dict, repr=False)

    def as_dict(self) -> dict[str, Any]:
        """Return the fields as JSON-compatible values."""
        values = {f.name: getattr(self, f.name) for f in dataclasses.fields(self) if f.name != "holds"}
        return {**values, "stages": list(self.stages), "nodes": list(self.nodes)}


@dataclass(frozen=True)
class Outline:
    """A resolved plan, with the memory that each of its workers holds and the bytes that each sends."""

    plan: ResolvedPlan
    notes: tuple[str, ...]
    whole: dict[str, tuple[int, ...]]  # the user's parameters
    parts: list[WorkerOutline]
    schedule: PipelineSchedule | None  # of a pipeline

    @property
    def bubble(self) -> float | None:
        """The idle fraction of the pipeline schedule if all stages cost the same; None without a pipeline."""
        return None if self.schedule is None else schedules.compute_bubble_fraction(self.schedule)

    def as_dict(self) -> dict[str, Any]:
        """Return the outline as JSON-compatible values."""
        return {
            "plan": self.plan.as_table(),
            "engine": self.plan.engine,
            "notes": list(self.notes),
            "workers": [part.as_dict() for part in self.parts],
            "bubble": self.bubble,
        }


def build_outline(
    task: Task,
    plan: ResolvedPlan,
    notes: Sequence[str],
    model: nn.Module,
    splits: Splits,
    *,
    ranks: Sequence[int] | None = None,
    held: Iterable[RankOutline] | None = None,
) -> Outline:
    """Return the memory and traffic of the workers ``ranks`` (None: all), without modifying ``model``.

    ``held``: the parts of the workers to report, if they are known without partitioning the model.
    """
    mesh = plan.mesh
    cut, slots = build_cut(plan), count_optimizer_slots(task, model)
    if held is None:
        held = cut.outline_ranks(model, make_workload(task, splits.train), range(mesh.size) if ranks is None else ranks)
    parts = [_outline_worker(plan, mesh, part, model, slots) for part in held]
    shapes = {name: tuple(p.shape) for name, p in model.named_parameters()}
    return Outline(plan, tuple(notes), shapes, parts, cut.schedule)


def _outline_worker(plan: ResolvedPlan, mesh: Mesh, held: RankOutline, whole: nn.Module, slots: int) -> WorkerOutline:
    """Return the memory and traffic of one worker."""
    where = {axis: at for axis, at in mesh.coordinates(held.rank).items() if mesh[axis] > 1}
    holds = {name: held.division.blocks.get(name) for name, _ in held.model.named_parameters()}
    optimizer_B, sent_B = _compute_state_and_payload(plan, mesh, held.model, holds, slots)
    kept = list((whole if held.keeps_parameters else held.model).parameters())
    return WorkerOutline(
        rank=held.rank,
        where=where,
        stages=held.division.stages,
        parameters=sum(p.numel() for p in kept),
        parameters_B=sum(p.nbytes for p in kept),
        gradients_B=sum(p.nbytes for p in held.model.parameters() if p.requires_grad),
        optimizer_B=optimizer_B,
        sent_B=sent_B,
        cut_B=held.sent_B,
        nodes=held.division.nodes,
        holds=dict.fromkeys(holds) if held.keeps_parameters else holds,
    )


def _compute_state_and_payload(
    plan: ResolvedPlan, mesh: Mesh, model: nn.Module, holds: dict[str, Block | None], slots: int
) -> tuple[int, float]:
    """Return the bytes of a worker's optimizer state, and the bytes that it sends per step."""
    strategy = plan.strategy
    # Shapes, by the axes along which other workers hold the same, and by bytes per element.
    shape_groups: dict[tuple[frozenset[str], int], list[tuple[int, ...]]] = {}
    for name, p in model.named_parameters():
        if p.requires_grad:
            block = holds[name]
            sharded_axes = ({block.axis} if block is not None else set()) | {"pipeline"}
            key = frozenset(axis for axis in mesh if axis not in sharded_axes), p.element_size()
            shape_groups.setdefault(key, []).append(tuple(p.shape))
    shared = strategy.parameters == "common" and strategy.lockstep  # each element is updated by one of its holders
    state, sent = 0.0, 0.0
    for (axes, itemsize), shapes in shape_groups.items():
        holders = math.prod(mesh[axis] for axis in axes)
        state += slots * sum(map(math.prod, shapes)) * itemsize / (holders if shared else 1)
        sent += strategy.traffic_for_shapes(
            shapes, holders if strategy.lockstep else mesh["data"], itemsize
        ).sent_B_per_step
    return math.ceil(state), sent


def count_optimizer_slots(task: Task, model: nn.Module) -> int:
    """Return how many parameter-sized state tensors the task's optimizer keeps per parameter, e.g. 2 for Adam."""
    trial = optimizers.build_probe(task.optimizer, lambda: copy_model(model))
    parameter = trial.param_groups[0]["params"][0]
    parameter.grad = torch.zeros_like(parameter)
    trial.step()
    return sum(isinstance(x, Tensor) and x.shape == parameter.shape for x in trial.state.get(parameter, {}).values())
