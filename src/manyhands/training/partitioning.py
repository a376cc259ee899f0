"""Partition the model among the ranks: validate the plan before workers start, then apply it in every worker."""

from __future__ import annotations

import dataclasses
from typing import Any

import torch

from manyhands.communication.communicator import Communicator
from manyhands.errors import InvalidPlan, Problem
from manyhands.parallel.interfaces import from_wire, to_wire
from manyhands.parallel.partitions.cut import Cut, ReplicaFactory, Workload
from manyhands.tasks.data.dataset import Dataset
from manyhands.tasks.models.deferred.initial import InitialValues
from manyhands.tasks.models.pretrained import list_base_parameters
from manyhands.training.large_model import fill_partition
from manyhands.training.plan import PlanResolution, ResolvedPlan
from manyhands.training.plan.engines import AUTO, EAGER
from manyhands.training.plan.partitioning import build_cut
from manyhands.training.run import get_device
from manyhands.training.task import Task


def make_workload(task: Task, train: Dataset) -> Workload:
    """Return the properties of a task that a partitioning may depend on."""
    return Workload(train, task.batch_size, task.steps, task.loss, task.optimizer)


def fit_partitioning(decided: PlanResolution, model: torch.nn.Module, task: Task, train: Dataset) -> PlanResolution:
    """Fit the plan's partitioning to the model before workers start, adding notes; reject one that does not fit."""
    plan, notes = decided.plan, list(decided.notes)
    cut = build_cut(plan)
    _check_sync_batchnorm(cut, model)
    plan = dataclasses.replace(plan, **cut.fit(model, make_workload(task, train), notes))  # type: ignore[arg-type]
    return dataclasses.replace(decided, plan=plan, notes=tuple(notes))


def _check_sync_batchnorm(cut: Cut, model: torch.nn.Module) -> None:
    """Reject `SyncBatchNorm` unless all workers run their forward passes at the same time."""
    strategy, mesh = cut.asked.strategy, cut.asked.mesh
    if mesh["data"] == 1 or strategy.uses_whole_batch or cut.runs_in_lockstep:
        return
    names = [name for name, m in model.named_modules() if isinstance(m, torch.nn.SyncBatchNorm)]
    if names:
        raise InvalidPlan(
            [
                Problem(
                    f"SyncBatchNorm ({names[0]}) with {strategy} on {mesh}",
                    "it normalises over the whole batch, so all workers have to run the whole model at the same time.",
                    "Use strategy=synchronous on a mesh without a pipeline, with shard=0 or 1; or use BatchNorm.",
                )
            ]
        )


def partition_model(
    model: torch.nn.Module,
    plan: ResolvedPlan,
    task: Task,
    train: Dataset,
    comm: Communicator,
    initial: InitialValues | None = None,
) -> ReplicaFactory:
    """Reduce ``model`` to this rank's partition, and return a factory for its replica. Collective.

    ``initial`` has the values of the parameters, if these are on the meta device.
    """
    cut = build_cut(plan)
    if cut.is_partitioned:  # otherwise the replica does it
        _broadcast_model(model, comm)
    partition = cut.divide(model, make_workload(task, train), comm)
    if initial is None:
        return partition.replica
    return fill_partition(model, partition, initial, plan, get_device(plan, comm))


def _broadcast_model(model: torch.nn.Module, comm: Communicator) -> None:
    """Copy rank 0's parameters and buffers to all ranks, so that all partitions come from one model. Collective."""
    from_files = list_base_parameters(model)
    for name, tensor in model.state_dict(keep_vars=True).items():
        if isinstance(tensor, torch.Tensor) and not tensor.is_meta and name not in from_files:
            shared = to_wire(tensor, name)
            comm.broadcast(shared).wait()
            tensor.data.copy_(from_wire(shared, tensor))


def get_engine_kwargs(plan: ResolvedPlan) -> dict[str, Any]:
    """Return the ``engine`` keyword argument for an unpartitioned replica; empty for eager or ``auto``."""
    return {} if plan.engine in (AUTO, EAGER) else {"engine": plan.engine}
