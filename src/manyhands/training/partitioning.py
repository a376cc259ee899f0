"""Split the model among the ranks as the plan says: checked before anything starts, and done in every worker."""

from __future__ import annotations

import dataclasses
from typing import Any

import torch

from manyhands.communication.communicator import Communicator
from manyhands.data.dataset import Dataset
from manyhands.errors import InvalidPlan, Problem
from manyhands.interfaces import carried, put_down
from manyhands.parallelism.cut import Cut, MakesReplica, Workload
from manyhands.plan import Decided, Resolved
from manyhands.plan.engines import AUTO, EAGER
from manyhands.plan.partitioning import cut_of
from manyhands.task import Task


def workload(task: Task, train: Dataset) -> Workload:
    """Return the properties of a task that a partitioning may depend on."""
    return Workload(train, task.batch_size, task.steps, task.loss, task.optimizer)


def rehearsed(decided: Resolved, model: torch.nn.Module, task: Task, train: Dataset) -> Resolved:
    """Fit the plan's partitioning to the model before workers start, adding notes; reject one that does not fit."""
    plan, notes = decided.plan, list(decided.notes)
    cut = cut_of(plan)
    _check_synchronised(cut, model)
    plan = dataclasses.replace(plan, **cut.fit(model, workload(task, train), notes))  # type: ignore[arg-type]
    return dataclasses.replace(decided, plan=plan, notes=tuple(notes))


def _check_synchronised(cut: Cut, model: torch.nn.Module) -> None:
    """Reject `SyncBatchNorm` unless all workers run their forward passes at the same time."""
    strategy, mesh = cut.asked.strategy, cut.asked.mesh
    if mesh["data"] == 1 or strategy.whole_batch or cut.in_step:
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


def divide(model: torch.nn.Module, plan: Decided, task: Task, train: Dataset, comm: Communicator) -> MakesReplica:
    """Reduce ``model`` to this rank's partition, and return a factory for its replica. Collective."""
    cut = cut_of(plan)
    if cut.divides:  # otherwise the replica does it
        _copy_from_first(model, comm)
    return cut.divide(model, workload(task, train), comm).replica


def _copy_from_first(model: torch.nn.Module, comm: Communicator) -> None:
    """Copy rank 0's parameters and buffers to all ranks, so that the parts belong to one model. Collective."""
    for name, tensor in model.state_dict(keep_vars=True).items():
        if isinstance(tensor, torch.Tensor):
            shared = carried(tensor, name)
            comm.broadcast(shared).wait()
            tensor.data.copy_(put_down(shared, tensor))


def engine_of(plan: Decided) -> dict[str, Any]:
    """Return the argument ``engine`` for a replica of the whole model; an undecided ``auto`` means eager."""
    return {} if plan.engine in (AUTO, EAGER) else {"engine": plan.engine}
