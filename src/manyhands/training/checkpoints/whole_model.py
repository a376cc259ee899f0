"""Assemble the full model from the ranks' shards, and extract a rank's shard from it."""

from collections.abc import Iterable, Mapping, Sequence

import torch
from torch import Tensor

from manyhands.communication.communicator import Communicator
from manyhands.parallel.interfaces import Block
from manyhands.training.attribute_changes import AttributeChange, merge_changes
from manyhands.training.checkpoints.byte_stream import GatherFn
from manyhands.training.json_collectives import gather
from manyhands.training.run import RunState, get_replica_group


def gather_state_dict(
    local_state: Mapping[str, Tensor],
    blocks: Mapping[str, Block],
    whole: Iterable[str],
    comm: Communicator,
    gather: GatherFn = gather,
) -> dict[str, Tensor] | None:
    """Return the full model's ``state_dict`` on rank 0, None elsewhere. Collective, counted as ``consensus``.

    ``local_state`` is this rank's ``state_dict``, and ``whole`` lists the keys of the full one. Rank 0 needs memory for
    two models.
    """
    if not blocks and all(comm.mesh[axis] == 1 for axis in comm.mesh if axis != "data"):
        return {name: value.detach().cpu() for name, value in local_state.items()} if comm.rank == 0 else None
    is_first_replica = get_replica_group(comm).rank == 0
    sent = {
        name: value.detach().cpu()
        for name, value in local_state.items()
        if is_first_replica or is_sharded_over_data(name, blocks)
    }
    all_ranks = gather(comm, [sent, {name: encode_block(block) for name, block in blocks.items()}])
    if all_ranks is None:
        return None
    result: dict[str, Tensor] = {}
    for values, rank_blocks in all_ranks:
        for name, value in values.items():
            if name not in rank_blocks:
                result.setdefault(name, value)
                continue
            if name not in result:
                result[name] = torch.zeros(rank_blocks[name][0], dtype=value.dtype)
            decode_block(rank_blocks[name]).put(value, result[name])
    # A parameter with several names has one block for all of them, and becomes one tensor again.
    first_names = {id(block): name for name, block in reversed(list(blocks.items()))}
    return {name: result[first_names[id(blocks[name])] if name in blocks else name] for name in whole}


def gather_attributes(run: RunState) -> list[AttributeChange]:
    """Return on rank 0 what the launcher's model lacks besides the ``state_dict``. Collective."""
    if run.setup.attributes is None:
        return []
    own = run.setup.attributes.collect(run.options.digests or {}) if get_replica_group(run.comm).rank == 0 else []
    return merge_changes(run.checkpoints.gather(run.comm, own) or ())


def gather_ema_state_dict(run: RunState, buffers: Sequence[Tensor]) -> dict[str, Tensor] | None:
    """Return the averaged weights' ``state_dict`` on rank 0; None elsewhere or without an average. Collective."""
    if run.setup.average is None:
        return None
    with run.setup.average.use_averaged_weights(run.comm, buffers) as model:
        values = gather_state_dict(
            model.state_dict(), run.replica.blocks, run.setup.shapes, run.comm, run.checkpoints.gather
        )
        return None if values is None else {name: value.clone() for name, value in values.items()}


def copy_local_ema_state(run: RunState, buffers: Sequence[Tensor]) -> dict[str, Tensor] | None:
    """Return a copy of this rank's part of the averaged ``state_dict``; None without an average. Collective."""
    if run.setup.average is None:
        return None
    with run.setup.average.use_averaged_weights(run.comm, buffers) as model:
        return {name: value.to("cpu", copy=True) for name, value in model.state_dict().items()}


def is_sharded_over_data(name: str, blocks: Mapping[str, Block]) -> bool:
    """Return whether the tensor ``name`` is sharded along the data axis."""
    return name in blocks and blocks[name].axis == "data"


def take_local_shard(whole: Tensor, name: str, blocks: Mapping[str, Block]) -> Tensor:
    """Return this rank's shard of the full tensor ``name``."""
    return blocks[name].take(whole) if name in blocks else whole


def encode_block(block: Block) -> list[object]:
    """Encode a `Block`, which locates a shard within its full tensor, as nested lists that can be sent as JSON."""
    sides = (block.ranges, block.copies)
    plain_sides = ([[dim, [list(bounds) for bounds in ranges]] for dim, ranges in side] for side in sides)
    return [list(block.shape), list(block.order), *plain_sides]


def decode_block(encoded: list[object]) -> Block:
    """Rebuild a `Block`, which locates a shard within its full tensor, from the lists that `encode_block` returns."""
    shape, order, *sides = encoded
    ranges = (tuple((dim, tuple((lo, hi) for lo, hi in bounds)) for dim, bounds in side) for side in sides)  # type: ignore[attr-defined]
    return Block(tuple(shape), *ranges, order=tuple(order))  # type: ignore[arg-type]
