"""Collect what an exact resume needs from all workers into one nested dict, and restore it.

    origin      which run this is: optimizer, schedule, seed, data; see `same_run.origin`
    strategy    its spec, with ``format`` and ``defaults``; see `formats`
    cursor      epoch, position and step of the sampler
    optimizer   per parameter and key, whole tensors assembled from the workers' slices (so any worker count fits)
    schedule    the learning-rate schedule's own state
    groups      the hyper-parameters of each parameter group as the schedule left them
    ranks       per rank: random number generators, buffers, live state of the strategy and of a simulated number
                format, loss since the last record
    history     records so far; the last is cut short if the run ended between two
    trained_s   time spent in steps so far, rank 0's

On the same number of workers a resume is exact bit for bit. On another number, parameters, optimizer and order of
samples are exact; per-rank state (random streams, residuals, own buffers) starts anew from the agreed values. When a
worker joins, more is kept: see `restore_after_join`.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from manyhands.communication import transport_named
from manyhands.communication.communicator import Communicator
from manyhands.data.loaders import random_state
from manyhands.interfaces import Block, Buffer, Replica, StateSlice, Strategy, Worker
from manyhands.models.loss_terms import added
from manyhands.training.checkpoints import migrations
from manyhands.training.checkpoints.whole_model import block_of, described, differs
from manyhands.training.json_collectives import gather
from manyhands.training.run import replicas
from manyhands.training.sampling.sampler import worker_seed


def collect(
    worker: Worker,
    strategy: Strategy,
    comm: Communicator,
    schedule: Any,
    *,
    device: str,
    since: list[Any],
    shared: Mapping[str, Any],
) -> dict[str, Any] | None:
    """Return the whole state on rank 0, None elsewhere. Collective.

    ``since`` is this rank's loss since the last record; ``shared`` are entries that are the same for all ranks.
    """
    replica = worker.replica
    # If all workers hold the same state, rank 0's is enough.
    holds = replicas(comm).rank == 0 or not (strategy.identical and strategy.parameters == "own")
    optimizer = whole_optimizer_state(replica, comm, holds=holds)
    own = {
        "generators": random_state.capture(device, own_process=own_process(comm)),
        "buffers": {b.name: x.clone() for b in replica.places if (x := b.tensor) is not None},
        "strategy": worker.state_dict(),
        "format": replica.format_state(),
        "since": since,
    }
    everybody = gather(comm, own)
    if everybody is None:
        return None
    return {
        **shared,
        "workers": comm.size,
        "mesh": str(comm.mesh),
        **migrations.describe_strategy(strategy),
        "optimizer": optimizer,
        "schedule": None if schedule is None else schedule.state_dict(),
        "groups": None if schedule is None else [hyperparameters(g) for g in schedule.optimizer.param_groups],
        "ranks": everybody,
    }


def own_process(comm: Communicator) -> bool:
    """Whether this rank has Python's and NumPy's generators to itself."""
    return transport_named(comm.transport).own_process()


def hyperparameters(group: Mapping[str, Any]) -> dict[str, Any]:
    """Return what a schedule may have changed in a parameter group, which the schedule's own state does not hold."""
    return {k: v for k, v in group.items() if k != "params" and isinstance(v, Tensor | tuple | bool | int | float)}


def put_hyperparameters(optimizer: torch.optim.Optimizer, groups: Sequence[Mapping[str, Any]]) -> None:
    """Restore the `hyperparameters` of each parameter group."""
    for group, saved in zip(optimizer.param_groups, groups, strict=True):
        for key, value in saved.items():
            if isinstance(group.get(key), Tensor):
                group[key].copy_(value)
            else:
                group[key] = value


def whole_optimizer_state(replica: Replica, comm: Communicator, *, holds: bool = True) -> list[list[Any]]:
    """Return on rank 0 what `assemble` makes of all ranks' state; ``holds``: this rank's is no copy. Collective."""
    own = [s for s in replica.optimizer_state() if holds or differs(s.parameter, replica.blocks)]
    own_blocks = {name: described(block) for name, block in replica.blocks.items()}
    slices = []
    for of_rank, blocks in gather(comm, [[[s.parameter, s.key, s.lo, s.hi, s.values] for s in own], own_blocks]) or ():
        blocks = {name: block_of(block) for name, block in blocks.items()}
        slices += [(StateSlice(*s), blocks) for s in of_rank]
    return assemble(slices)


def own_optimizer_state(whole: Sequence[Sequence[Any]], blocks: Mapping[str, Block]) -> list[StateSlice]:
    """Return this rank's part of a `whole_optimizer_state`."""
    return [_slice(name, key, values, blocks) for name, key, values in whole]


def assemble(slices: Sequence[tuple[StateSlice, Mapping[str, Block]]]) -> list[list[Any]]:
    """Join slices into whole state tensors, ``[parameter, key, values]``; the first of equal slices counts.

    With each slice come the blocks of what its rank holds: elements of a split parameter are counted within the part.
    """
    whole: dict[tuple[str, str], Tensor] = {}
    parts: dict[tuple[str, str], list[tuple[StateSlice, Block | None]]] = {}
    for s, blocks in slices:
        if s.lo == -1:
            whole.setdefault((s.parameter, s.key), s.values)
        else:
            parts.setdefault((s.parameter, s.key), []).append((s, blocks.get(s.parameter)))
    for name, pieces in parts.items():
        if len(pieces) == 1 and pieces[0][1] is None:  # nothing to join, so no second copy
            whole[name] = pieces[0][0].values.reshape(-1)
            continue
        numel = max(s.hi if block is None else math.prod(block.shape) for s, block in pieces)
        values = torch.zeros(numel, dtype=pieces[0][0].values.dtype)
        for s, block in reversed(pieces):
            if block is None:
                values[s.lo : s.hi] = s.values.reshape(-1)
            else:  # copies are left out
                places = block.places()[s.lo : min(s.hi, block.own)]
                values[places] = s.values.reshape(-1)[: len(places)].cpu()
        whole[name] = values
    return [[parameter, key, values] for (parameter, key), values in whole.items()]


def _slice(parameter: str, key: str, values: Tensor, blocks: Mapping[str, Block]) -> StateSlice:
    """Return this rank's part of a whole state tensor."""
    if not values.dim():
        return StateSlice(parameter, key, -1, -1, values)
    if parameter in blocks:
        values = values.view(-1)[blocks[parameter].places()]
    return StateSlice(parameter, key, 0, values.numel(), values)


def _put_buffers(places: Sequence[Buffer], kept: Mapping[str, Tensor] | Sequence[Tensor], device: str) -> None:
    """Restore buffers by name; older checkpoints have a list of them, in the order of ``places``."""
    if not isinstance(kept, Mapping):
        kept = dict(zip((b.name for b in places if b.tensor is not None), kept, strict=True))
    for place in places:
        if place.name in kept:
            place.put(kept[place.name].to(device))


def restore(
    state: dict[str, Any], worker: Worker, strategy: Strategy, comm: Communicator, schedule: Any, *, device: str
) -> list[Any]:
    """Restore a collected state on this rank, except the parameters, which are loaded with the model.

    Returns this rank's loss since the last record.
    """
    replica = worker.replica
    replica.load_optimizer_state(own_optimizer_state(state["optimizer"], replica.blocks))
    if schedule is not None and state["schedule"] is not None:
        schedule.load_state_dict(state["schedule"])
        put_hyperparameters(schedule.optimizer, state["groups"])
    same_mesh = state["workers"] == comm.size and state.get("mesh", str(comm.mesh)) == str(comm.mesh)
    if same_mesh and migrations.is_same_strategy(state, strategy):
        own = state["ranks"][comm.rank]
        random_state.restore(own["generators"], device, own_process=own_process(comm))
        _put_buffers(replica.places, own["buffers"], device)
        worker.load_state_dict(own["strategy"])
        replica.load_format_state(own.get("format", {}))
    if same_mesh:
        return list(state["ranks"][comm.rank]["since"])
    if comm.rank > 0:
        return []
    everybody = [rank_state["since"] for rank_state in state["ranks"]]
    terms = added([named for _, _, *more in everybody for named in more])
    return [sum(total for total, *_ in everybody), sum(counted for _, counted, *_ in everybody), terms]


def restore_after_join(state: dict[str, Any], worker: Worker, comm: Communicator, *, seed: int, step: int) -> None:
    """After `restore` on a team that has grown: continue random streams, buffers and the strategy. Collective."""
    is_new = comm.rank >= state["workers"]
    own = state["ranks"][0 if is_new else comm.rank]
    if is_new:  # by the step, because an earlier worker may have had this rank
        random_state.seed_all(worker_seed(seed, comm.rank, step), own_process=own_process(comm))
    else:
        random_state.restore(own["generators"], "cpu", own_process=own_process(comm))
        _put_buffers(worker.replica.places, own["buffers"], "cpu")
        worker.replica.load_format_state(own["format"])
    worker.take_over(own["strategy"], is_new=is_new)
