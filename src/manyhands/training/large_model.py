"""Set up a worker of a large partitioned model, which computes or reads only the initial values of its own part.

The model is built with deferred parameters (`models.deferred`), partitioned on the meta device, and then filled by the
partition's blocks. Under ``shard=3`` the replica shards the parameters, so it is built on zeros and filled afterwards.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import nn

from manyhands._internal import limits
from manyhands._internal.host import process_memory
from manyhands.communication.communicator import Communicator
from manyhands.launch import environment
from manyhands.parallel.interfaces import Block
from manyhands.parallel.partitions.cut import LocalPartition, ReplicaFactory
from manyhands.parallel.replica.data_replica import DataReplica
from manyhands.tasks.models.deferred.initial import InitialValues, move_to_meta, share_zeros
from manyhands.tasks.models.deferred.tensor import RecordingFailed, replace_contents
from manyhands.training.checkpoints.whole_model import take_local_shard
from manyhands.training.json_collectives import broadcast_value, gather
from manyhands.training.plan import ResolvedPlan

log = logging.getLogger(__name__)

#: Followed by the reason.
WHOLE_MODEL_NOTE = "every process builds the whole model before it is partitioned, because "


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
    room_B = min(limits.read_process_memory_B(), (environment.get_memory_B() or limits.MAX_INTEGER) // on_host)
    # Of those eight copies, parameters and gradients are resident by now.
    return process_memory.get_resident_B() + 6 * sum(piece.flat.nbytes for piece in replica.pieces) > room_B


def map_stored_names(model: nn.Module) -> dict[str, str]:
    """Map each name in the ``state_dict`` of ``model`` to the first name of the same tensor."""
    first_names: dict[int, str] = {}
    return {name: first_names.setdefault(id(x), name) for name, x in model.state_dict(keep_vars=True).items()}
