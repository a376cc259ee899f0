"""Checks whether a plan fits into a cluster's memory, reports the shortfall, and suggests changes that would fit."""

import contextlib
import dataclasses
from collections.abc import Iterator

import torch
from torch import nn

from manyhands._internal.reports.formatting import format_bytes
from manyhands.errors import BadInput, Problem
from manyhands.planning.cluster import Cluster
from manyhands.planning.prediction.context import PredictionContext
from manyhands.planning.prediction.large.layout import is_on_meta
from manyhands.planning.prediction.memory.footprint import predict_memory
from manyhands.planning.prediction.memory.parts import PlanMemory, WorkerMemory
from manyhands.planning.prediction.memory.process import DatasetMemory, ProcessMemory
from manyhands.tasks.data import Splits
from manyhands.training.plan import ResolvedPlan
from manyhands.training.plan.partitioning import build_cut
from manyhands.training.sampling.batches import MAX_MEMORY_FRACTION, is_tensor_backed
from manyhands.training.task import Task


def find_memory_problem(memory: PlanMemory, cluster: Cluster, workers: int, margin: float = 0.1) -> Problem | None:
    """Return the memory shortfall as a `Problem`, or None if all workers fit into their devices and nodes.

    A GPU must hold its worker's tensors. Cores share their node's memory, which must hold whole processes; what several
    workers map is counted once. ``margin``: the fraction of the memory that stays free.
    """
    device = cluster.device
    room_B = get_available_B(cluster)
    if device.kind != "cpu":
        return find_device_memory_problem(memory, device.name, room_B, margin)
    workers_on_node = min(workers, cluster.devices_per_node)
    needed_B = sum(_compute_added_B(memory, rank) for rank in range(workers_on_node))
    return _describe_shortfall(
        needed_B, room_B, margin, f"{workers_on_node} workers on a node of {cluster.name}", memory.largest
    )


def find_device_memory_problem(memory: PlanMemory, name: str, room_B: float, margin: float = 0.1) -> Problem | None:
    """Return the memory shortfall on a device such as a GPU as a `Problem`, or None if every worker's tensors fit."""
    largest = max(memory.workers, key=lambda w: w.tensors_B)
    return _describe_shortfall(largest.tensors_B, room_B, margin, f"a worker on {name}", largest)


def find_state_problem(state_B: float, cluster: Cluster, margin: float) -> Problem | None:
    """Return the shortfall if one worker's parameters, gradients and optimizer state exceed its device or node."""
    room_B = get_available_B(cluster)
    if state_B <= room_B * (1 - margin):
        return None
    return Problem(
        f"{format_bytes(state_B)} for a worker's parameters, gradients and optimizer state",
        f"there is {format_bytes(room_B)}, of which {margin:.0%} stays free.",
        "Divide the model among more workers.",
    )


def get_available_B(cluster: Cluster) -> float:
    """Return the memory of one GPU, or of one node if the devices are CPU cores."""
    device = cluster.device
    node = cluster.node
    if device.kind != "cpu":
        return device.memory.si
    return device.memory.si * cluster.devices_per_node if node.memory is None else node.memory.si


def diagnose_memory(
    task: Task,
    plan: ResolvedPlan,
    model: nn.Module,
    splits: Splits,
    cluster: Cluster,
    margin: float = 0.1,
    *,
    measured: ProcessMemory | None = None,
    data: DatasetMemory | None = None,
    data_dir: str | None = None,
) -> Problem | None:
    """Return the plan's memory shortfall with up to three changes that would fit, or None if the plan fits."""

    def find_problem(task: Task, variant: ResolvedPlan) -> Problem | None:
        memory = predict_memory(task, variant, model, splits, data_dir=data_dir, measured=measured, data=data)
        return find_memory_problem(memory, cluster, plan.workers, margin)

    shortfall = find_problem(task, plan)
    if shortfall is None:
        return None
    suggestions = []
    for change, other_task, other_plan in _iter_smaller_alternatives(task, plan, is_large=is_on_meta(model)):
        with contextlib.suppress(BadInput):
            if find_problem(other_task, other_plan) is None:
                suggestions.append(change)
        if len(suggestions) == 3:
            break
    cure = (
        f"What would fit: {'; or '.join(suggestions)}."
        if suggestions
        else "No change that was tried is enough: use a smaller model, or more workers."
    )
    return dataclasses.replace(shortfall, cure=cure)


def _iter_smaller_alternatives(
    task: Task, plan: ResolvedPlan, *, is_large: bool = False
) -> Iterator[tuple[str, Task, ResolvedPlan]]:
    """Yield changes to the task or plan that need less memory, the least intrusive first."""
    has_layers = str(task.model).startswith("hf:") and not is_large and not build_cut(plan).is_partitioned
    if (plan.mesh["pipeline"] > 1 or has_layers) and not plan.recompute:
        yield "recompute=True (--recompute)", task, dataclasses.replace(plan, recompute=True)
    rows = -(-task.batch_size // plan.mesh["data"])
    if is_large and plan.micro_batches < rows and not (plan.pipeline or "").startswith("written"):
        yield f"micro_batches={rows} (--micro-batches {rows})", task, dataclasses.replace(plan, micro_batches=rows)
    for parts in (2, 4, 8, 16):
        size = task.batch_size // parts
        if size >= plan.workers:
            yield f"batch_size={size} (--batch-size {size})", dataclasses.replace(task, batch_size=size), plan
    strategy = plan.strategy.with_sharded_state(True)
    if strategy is not None and plan.workers > 1:
        for stage in range((plan.shard or 0) + 1, 2 if is_large and plan.mesh["data"] < plan.workers else 4):
            yield f"shard={stage} (--shard {stage})", task, dataclasses.replace(plan, shard=stage, strategy=strategy)
    if not isinstance(task.optimizer, str) or not task.optimizer.startswith("sgd"):
        yield (
            "optimizer=sgd (--optimizer sgd), which keeps no state",
            dataclasses.replace(task, optimizer="sgd(lr=0.1)"),
            plan,
        )


def _describe_shortfall(
    needed_B: float, room_B: float, margin: float, needed_for: str, largest: WorkerMemory
) -> Problem | None:
    usable_B = room_B * (1 - margin)
    if needed_B <= usable_B:
        return None
    return Problem(
        f"{format_bytes(needed_B)} for {needed_for}",
        f"there is {format_bytes(room_B)}, of which {margin:.0%} stays free: {format_bytes(needed_B - usable_B)} too "
        "much.",
        f"{_describe_largest_part(largest)} Use a smaller batch, recompute=True in a pipeline, a higher "
        "shard (up to 3), or sgd instead of adam.",
    )


def _compute_added_B(memory: PlanMemory, rank: int) -> int:
    """Estimate the memory that a rank adds to its node: that of the most similar worker, minus shared mappings."""
    similar = max((w for w in memory.workers if w.rank <= rank), key=lambda w: w.rank, default=memory.workers[0])
    return similar.resident_B - (similar.mapped_B if rank else 0)


def _describe_largest_part(worker: WorkerMemory) -> str:
    parts = {
        name: getattr(worker, f"{name}_B")
        for name in ("parameters", "gradients", "optimizer", "activations", "buffers", "data", "process")
    }
    name = max(parts, key=lambda part: parts[part])
    return f"Most of it: {name}, {format_bytes(parts[name])}."


# -- gpu ---------------------------------------------------------------------------------------------------------------
# Predicts a run's ``peak_gpu_memory_B``, and checks it against this machine's GPU.
#
# Passes are traced with the CPU's kernels, so workspaces of cuDNN and cuBLAS are not included. The prediction has not
# been compared with a GPU; ``make gpu`` does that.


def predict_gpu_peak_B(context: PredictionContext, plan: ResolvedPlan, memory: PlanMemory) -> int | None:
    """Predict the peak bytes on a worker's GPU, including the dataset if it is kept there; None without GPUs."""
    on_gpus = plan.device == "cuda" if context.here else not context.computes_on_cpu
    if not on_gpus:
        return None
    data_B = context.splits.train.size_B if is_tensor_backed(context.splits.train) else 0
    room_B = _get_gpu_share_B(plan) if context.here else get_available_B(context.cluster)
    return memory.tensors_B + (data_B if data_B <= MAX_MEMORY_FRACTION * room_B else 0)


def _get_gpu_share_B(plan: ResolvedPlan) -> float:
    """Return one worker's share of this machine's GPU memory."""
    sharing = -(-plan.workers // torch.cuda.device_count())
    return float(torch.cuda.get_device_properties(torch.cuda.current_device()).total_memory / sharing)


def list_gpu_memory_notes(context: PredictionContext, plan: ResolvedPlan, memory: PlanMemory) -> tuple[str, ...]:
    """Return an out-of-memory note if a worker exceeds its share of this machine's GPU; other clusters are not checked
    here.
    """
    if not context.here or plan.device != "cuda":
        return ()
    problem = find_device_memory_problem(memory, torch.cuda.get_device_name(), _get_gpu_share_B(plan))
    return () if problem is None else (f"out of memory: {problem}",)
