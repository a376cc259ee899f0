"""Partition the model among the ranks: validate the plan before workers start, then apply it in every worker."""

import dataclasses
import logging
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import nn

from manyhands._internal import number_checks
from manyhands._internal.host import process_memory
from manyhands.communication.communicator import Communicator
from manyhands.errors import InvalidPlan, Problem
from manyhands.launch import environment
from manyhands.parallel.interfaces import Block, from_wire, to_wire
from manyhands.parallel.partitions.cut import Cut, LocalPartition, ReplicaFactory, Workload
from manyhands.parallel.replica.data_replica import DataReplica
from manyhands.tasks.data.dataset import Dataset
from manyhands.tasks.models.deferred.initial import InitialValues, move_to_meta, share_zeros
from manyhands.tasks.models.deferred.tensor import RecordingFailed, replace_contents
from manyhands.tasks.models.pretrained import list_base_parameters
from manyhands.training.checkpoints.whole_model import take_local_shard
from manyhands.training.json_collectives import broadcast_value, gather
from manyhands.training.plan import PlanResolution, ResolvedPlan
from manyhands.training.plan.engines import AUTO, EAGER
from manyhands.training.plan.partitioning import build_cut
from manyhands.training.run import get_device
from manyhands.training.task import Task

log = logging.getLogger(__name__)

#: Followed by the reason.
WHOLE_MODEL_NOTE = "every process builds the whole model before it is partitioned, because "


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


# -- large model -------------------------------------------------------------------------------------------------------
# Set up a worker of a large partitioned model, which computes or reads only the initial values of its own part.
#
# The model is built with deferred parameters (`models.deferred`), partitioned on the meta device, and then filled by
# the partition's blocks. Under ``shard=3`` the replica shards the parameters, so it is built on zeros and filled
# afterwards.


def build_on_all_ranks(build: Callable[[], nn.Module], comm: Communicator) -> tuple[nn.Module, InitialValues] | None:
    """Call ``build``, which defers parameters, and return its model on the meta device with the values. Collective.

    Returns None on all ranks unless all would start from the same values.
    """
    digest, problem = "", ""
    try:
        model = build()
        initial = InitialValues(model)
        digest = initial.compute_digest()
    except RecordingFailed as e:
        problem = str(e)
    answers = gather(comm, [problem, digest]) or []
    differ = "its factory gives each worker other values" if len({digest for _, digest in answers}) > 1 else ""
    if problem := broadcast_value(comm, next((problem for problem, _ in answers if problem), differ)):
        if comm.rank == 0:
            log.warning("%s%s", WHOLE_MODEL_NOTE, problem)
        return None
    move_to_meta(model)
    return model, initial


def fill_partition(
    model: nn.Module, partition: LocalPartition, initial: InitialValues, plan: ResolvedPlan, device: str
) -> ReplicaFactory:
    """Give the meta parameters of a partitioned ``model`` memory, and return the factory of its replica.

    They hold their initial values once the replica exists.
    """
    if plan.shard != 3:
        for name, parameter in model.named_parameters():
            replace_contents(parameter, _read_part(initial, name, parameter, partition.blocks, device))
        initial.clear()
        return partition.replica
    zeros = share_zeros(model, device)

    def make_replica(*args: Any, **options: Any) -> DataReplica:
        replica = partition.replica(*args, **options)
        for name, parameter in model.named_parameters():
            if parameter.untyped_storage().data_ptr() == zeros.data_ptr():  # the replica has left it whole
                parameter.data = _read_part(initial, name, parameter, replica.blocks, device)
            elif parameter.numel():
                parameter.data.copy_(take_local_shard(initial.read(name), name, replica.blocks))
        initial.clear()
        return replica

    return make_replica


def _read_part(
    initial: InitialValues, name: str, like: torch.Tensor, blocks: Mapping[str, Block], device: str
) -> torch.Tensor:
    """Return this rank's part of a parameter, in new memory with the layout of ``like``."""
    return torch.empty_like(like, device=device).copy_(take_local_shard(initial.read(name), name, blocks))


def is_memory_tight(replica: DataReplica, workers: int) -> bool:
    """Return whether a worker could not afford a heap that doubles its parameters, gradients and Adam's state."""
    launcher = environment.detect_launcher()
    on_host = workers if launcher is None else launcher.local_size or 1
    room_B = min(
        number_checks.read_process_memory_B(), (environment.get_memory_B() or number_checks.MAX_INTEGER) // on_host
    )
    # Of those eight copies, parameters and gradients are resident by now.
    return process_memory.get_resident_B() + 6 * sum(piece.flat.nbytes for piece in replica.pieces) > room_B


def map_stored_names(model: nn.Module) -> dict[str, str]:
    """Map each name in the ``state_dict`` of ``model`` to the first name of the same tensor."""
    first_names: dict[int, str] = {}
    return {name: first_names.setdefault(id(x), name) for name, x in model.state_dict(keep_vars=True).items()}
