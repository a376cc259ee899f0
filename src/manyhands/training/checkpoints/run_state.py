"""Gather the training state that an exact resume needs, and restore it, for both `mh.train` and a user's own loop.

On the same number of workers a resume is exact bit for bit. On another number, parameters, optimizer and order of
samples are exact; per-rank state (random streams, residuals, own buffers) restarts from the consensus values. When a
worker joins, more is kept: see `restore_after_join`.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor

from manyhands._internal.host.process_memory import unmap_freed_blocks
from manyhands._internal.torch_compat.trees import tree_map_only
from manyhands.communication import get_transport
from manyhands.communication.communicator import Communicator
from manyhands.launch.transfer.messages import message_type
from manyhands.parallel.interfaces import Block, BufferRef, Replica, StateSlice, Strategy, Worker
from manyhands.parallel.replica.updates.slice_update import PACKED_SUFFIX
from manyhands.tasks.data.loaders import random_state
from manyhands.tasks.models.losses import merge_term_sums
from manyhands.tasks.models.weights import StoredTensor
from manyhands.training.attribute_changes import AttributeTracker, merge_changes
from manyhands.training.checkpoints import checkpoint, migrations
from manyhands.training.checkpoints.byte_stream import GatherFn
from manyhands.training.checkpoints.parts import PartWriter
from manyhands.training.checkpoints.schema import CommonState, RankState
from manyhands.training.checkpoints.whole_model import decode_block, encode_block, is_sharded_over_data
from manyhands.training.json_collectives import decide_on_rank_zero, gather
from manyhands.training.run import get_replica_group
from manyhands.training.sampling.sampler import derive_worker_seed

#: `StateSlice.lo` and `StateSlice.hi` of state that belongs to a parameter as a whole, such as Adam's step count.
_WHOLE_PARAMETER = -1


@message_type
class CheckpointChoice(NamedTuple):
    """The checkpoint that rank 0 has loaded."""

    path: str
    manifest_sum: str
    skipped: list[tuple[str, str]]  # as `Checkpoint.skipped`


def load_on_all_ranks(
    comm: Communicator,
    load: Callable[[], checkpoint.Checkpoint | None],
    *,
    own_folder: Path | None = None,
    lazy: bool = False,
) -> checkpoint.Checkpoint | None:
    """Call ``load`` on rank 0, and load the same checkpoint on all other ranks. Collective.

    They look for it under rank 0's path, or by its name in ``own_folder``. A format that is too new is rejected.
    """
    loaded: checkpoint.Checkpoint | None = None

    def choose() -> CheckpointChoice | None:
        nonlocal loaded
        if (loaded := load()) is None:
            return None
        skipped = [(str(path), reason) for path, reason in loaded.skipped]
        return CheckpointChoice(str(loaded.path), checkpoint.hash_manifest(loaded.path), skipped)

    choice: CheckpointChoice | None = decide_on_rank_zero(comm, choose)
    if choice is None:
        return None
    if loaded is None:
        path = Path(choice.path) if own_folder is None else own_folder / Path(choice.path).name
        skipped = tuple((Path(damaged), reason) for damaged, reason in choice.skipped)
        loaded = replace(checkpoint.load_matching(path, choice.manifest_sum, lazy=lazy), skipped=skipped)
    migrations.check_format(loaded.state.get("format", 1), loaded.path)
    return loaded


def load_fetched(path: Path, *, lazy: bool = False) -> checkpoint.Checkpoint:
    """Load this rank's copy of the checkpoint that `newest.fetch_newest` chose; reject a format that is too new."""
    loaded = checkpoint.load(path, lazy=lazy)
    migrations.check_format(loaded.state.get("format", 1), path)
    return loaded


def collect(
    worker: Worker,
    strategy: Strategy,
    comm: Communicator,
    schedule: Any,
    *,
    device: str,
    since: list[Any],
    parts: PartWriter | None = None,
    gather: GatherFn = gather,
    attributes: AttributeTracker | None = None,
) -> CommonState | None:
    """Gather the optimizer, schedule and per-rank state for a checkpoint on rank 0; return None elsewhere. Collective.

    ``since`` is this rank's accumulated training loss since the last history record. With ``parts``, large tensors
    stay on their ranks, and the result has stand-ins for them.
    """
    replica = worker.replica
    # If all workers hold the same state, rank 0's is enough.
    holds = get_replica_group(comm).rank == 0 or not (strategy.identical and strategy.parameters == "own")
    optimizer = gather_optimizer_state(replica, comm, holds=holds, parts=parts, gather=gather)
    own: RankState = {
        "generators": random_state.capture(device, own_process=has_own_process(comm)),
        "buffers": {b.name: x.clone() for b in replica.places if (x := b.tensor) is not None},
        "strategy": worker.state_dict(),
        "format": replica.format_state(),
        "since": since,
    }
    if attributes is not None and (changes := attributes.collect({})):
        own["attributes"] = changes
        own["replica"] = get_replica_group(comm).rank
    all_ranks = gather(comm, own) if parts is None else parts.add_rank_state(own)
    if all_ranks is None:
        return None
    return {
        "workers": comm.size,
        "mesh": str(comm.mesh),
        **migrations.describe_strategy(strategy),
        "optimizer": optimizer,
        "schedule": None if schedule is None else schedule.state_dict(),
        "groups": None if schedule is None else [get_hyperparameters(g) for g in schedule.optimizer.param_groups],
        "ranks": all_ranks,
    }


def has_own_process(comm: Communicator) -> bool:
    """Return whether this rank is a separate process, and so does not share Python's and NumPy's generators."""
    return get_transport(comm.transport).has_process_per_worker()


def get_hyperparameters(group: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options of a parameter group that a schedule may change but does not store in its own state."""
    return {k: v for k, v in group.items() if k != "params" and isinstance(v, Tensor | tuple | bool | int | float)}


def set_hyperparameters(optimizer: torch.optim.Optimizer, groups: Sequence[Mapping[str, Any]]) -> None:
    """Restore the options of each parameter group, such as the learning rate, as saved by `get_hyperparameters`."""
    for group, saved in zip(optimizer.param_groups, groups, strict=True):
        for key, value in saved.items():
            if isinstance(group.get(key), Tensor):
                group[key].copy_(value)
            else:
                group[key] = value


def gather_optimizer_state(
    replica: Replica,
    comm: Communicator,
    *,
    holds: bool = True,
    parts: PartWriter | None = None,
    gather: GatherFn = gather,
) -> list[list[Any]]:
    """Gather the full optimizer state on rank 0, in the form of `assemble_slices`. Collective.

    Pass ``holds=False`` on ranks whose state is only a replica of another rank's.
    """
    own = [s for s in replica.optimizer_state() if holds or is_sharded_over_data(s.parameter, replica.blocks)]
    stand_ins = []
    if parts is not None:
        stand_ins = parts.add_optimizer_state([s for s in own if s.lo != _WHOLE_PARAMETER], replica.blocks)
        own = [s for s in own if s.lo == _WHOLE_PARAMETER]
    own_blocks = {name: encode_block(block) for name, block in replica.blocks.items()}
    slices = []
    for rank_slices, blocks in (
        gather(comm, [[[s.parameter, s.key, s.lo, s.hi, s.values] for s in own], own_blocks]) or ()
    ):
        blocks = {name: decode_block(block) for name, block in blocks.items()}
        slices += [(StateSlice(*s), blocks) for s in rank_slices]
    return assemble_slices(slices) + stand_ins


def shard_optimizer_state(whole: Sequence[Sequence[Any]], blocks: Mapping[str, Block]) -> list[StateSlice]:
    """Return this rank's shard of the full optimizer state, as gathered by `gather_optimizer_state`."""
    return [_take_local_slice(name, key, values, blocks) for name, key, values in whole]


def assemble_slices(slices: Sequence[tuple[StateSlice, Mapping[str, Block]]]) -> list[list[Any]]:
    """Join slices into full state tensors, ``[parameter, key, values]``; of duplicate slices the first is used.

    Each slice is paired with its rank's blocks, because offsets in a sharded parameter are relative to the shard.
    """
    whole: dict[tuple[str, str], Tensor] = {}
    parts: dict[tuple[str, str], list[tuple[StateSlice, Block | None]]] = {}
    for s, blocks in slices:
        if s.lo == _WHOLE_PARAMETER:
            whole.setdefault((s.parameter, s.key), s.values)
        else:
            parts.setdefault((s.parameter, s.key), []).append((s, blocks.get(s.parameter)))
    for name, shards in parts.items():
        if len(shards) == 1 and shards[0][1] is None:  # nothing to join, so no second copy
            whole[name] = shards[0][0].values.reshape(-1)
            continue
        numel = max(s.hi if block is None else math.prod(block.shape) for s, block in shards)
        values = torch.zeros(numel, dtype=shards[0][0].values.dtype)
        for s, block in reversed(shards):
            if block is None:
                values[s.lo : s.hi] = s.values.reshape(-1)
            else:  # copies are left out
                places = block.compute_flat_indices()[s.lo : min(s.hi, block.owned_numel)]
                values[places] = s.values.reshape(-1)[: len(places)].cpu()
        whole[name] = values
    return [[parameter, key, values] for (parameter, key), values in whole.items()]


class _StoredSlice(StateSlice):
    """A rank's shard of a stored state tensor, read at each use, since a replica keeps the slices it has loaded."""

    def __init__(self, parameter: str, key: str, stored: StoredTensor, block: Block | None) -> None:
        numel = math.prod(stored.shape) if block is None else block.numel
        vars(self).update(parameter=parameter, key=key, lo=0, hi=numel, source=(stored, block))

    @property
    def values(self) -> Tensor:
        """The shard, read from the file."""
        stored, block = vars(self)["source"]
        with unmap_freed_blocks():
            values: Tensor = stored.map() if block is None else block.take_flat(stored.map())
        return values


def _read_stored(tree: Any) -> Any:
    """Return ``tree`` with the tensors of a lazily loaded checkpoint read into memory."""
    return tree_map_only(StoredTensor, lambda stored: stored.map().clone(), tree)


def _take_local_slice(
    parameter: str, key: str, values: Tensor | StoredTensor, blocks: Mapping[str, Block]
) -> StateSlice:
    """Return this rank's shard of a full state tensor."""
    block = None if PACKED_SUFFIX in key else blocks.get(parameter)
    if isinstance(values, StoredTensor):
        if values.shape and PACKED_SUFFIX not in key:
            return _StoredSlice(parameter, key, values, block)
        values = values.map().clone()
    if not values.dim():
        return StateSlice(parameter, key, _WHOLE_PARAMETER, _WHOLE_PARAMETER, values)
    if block is not None:
        values = block.take_flat(values)
    return StateSlice(parameter, key, 0, values.numel(), values)


def _restore_buffers(places: Sequence[BufferRef], saved: Mapping[str, Tensor] | Sequence[Tensor], device: str) -> None:
    """Restore buffers by name; older checkpoints have a list of them, in the order of ``places``."""
    if not isinstance(saved, Mapping):
        saved = dict(zip((b.name for b in places if b.tensor is not None), saved, strict=True))
    for place in places:
        if place.name in saved:
            place.put(saved[place.name].to(device))


def _is_same_mesh(state: CommonState, comm: Communicator) -> bool:
    return state["workers"] == comm.size and state.get("mesh", str(comm.mesh)) == str(comm.mesh)


def restore_attributes(state: CommonState, attributes: AttributeTracker, comm: Communicator, *, device: str) -> None:
    """Restore this rank's attributes of the model; on another mesh, those of the first replica."""
    if is_own := _is_same_mesh(state, comm):
        changes = _read_stored(state["ranks"][comm.rank].get("attributes", []))
    else:
        changes = merge_changes(_read_stored(x["attributes"]) for x in state["ranks"] if x.get("replica") == 0)
    attributes.restore(changes, device, is_own=is_own)


def restore(
    state: CommonState, worker: Worker, strategy: Strategy, comm: Communicator, schedule: Any, *, device: str
) -> list[Any]:
    """Restore the optimizer, schedule and per-rank state from a checkpoint; parameters are loaded with the model.

    Returns this rank's loss since the last record.
    """
    replica = worker.replica
    replica.load_optimizer_state(shard_optimizer_state(state["optimizer"], replica.blocks))
    if schedule is not None and state["schedule"] is not None:
        schedule.load_state_dict(state["schedule"])
        set_hyperparameters(schedule.optimizer, state["groups"] or [])
    same_mesh = _is_same_mesh(state, comm)
    if same_mesh and migrations.is_same_strategy(state, strategy):
        own = _read_stored(state["ranks"][comm.rank])
        random_state.restore(own["generators"], device, own_process=has_own_process(comm))
        _restore_buffers(replica.places, own["buffers"], device)
        worker.load_state_dict(own["strategy"])
        replica.load_format_state(own.get("format", {}))
    if same_mesh:
        return list(state["ranks"][comm.rank]["since"])
    if comm.rank > 0:
        return []
    all_ranks = [rank_state["since"] for rank_state in state["ranks"]]
    terms = merge_term_sums([named for _, _, *more in all_ranks for named in more])
    return [sum(total for total, *_ in all_ranks), sum(counted for _, counted, *_ in all_ranks), terms]


def restore_after_join(state: CommonState, worker: Worker, comm: Communicator, *, seed: int, step: int) -> None:
    """Restore random streams, buffers and strategy state after a worker has joined. Collective; follows `restore`."""
    is_new = comm.rank >= state["workers"]
    own = state["ranks"][0 if is_new else comm.rank]
    if is_new:  # by the step, because an earlier worker may have had this rank
        random_state.seed_all(derive_worker_seed(seed, comm.rank, step), own_process=has_own_process(comm))
    else:
        random_state.restore(own["generators"], "cpu", own_process=has_own_process(comm))
        _restore_buffers(worker.replica.places, own["buffers"], "cpu")
        worker.replica.load_format_state(own.get("format", {}))
    worker.restore_after_join(own["strategy"], is_new=is_new)
