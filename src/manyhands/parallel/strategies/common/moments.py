"""Averages the optimizers' state: momentum and moments become the workers' weighted mean, as parameters do.

    m ← Σ_p n_p m_p / Σ_p n_p

m_p is the momentum or a moment of worker p, and n_p its samples (or what the loss counts). State that a worker does not
have yet is zero, as when torch creates it. Numbers that belong to a parameter as a whole (Adam's step count) are taken
from the first worker that has any. deeplearning4j calls this ``saveUpdater``.

Payload per rank: 2(P−1)/P elements for each element of state, counted under the purpose ``state``. The strategy cannot
declare it, because it depends on the optimizer.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from manyhands.communication.communicator import Communicator
from manyhands.parallel.interfaces import Replica, StateSlice
from manyhands.parallel.strategies.common.step_sync import all_gather_json


def average_state(replica: Replica, comm: Communicator, weight: float) -> None:
    """Replace the optimizer state of all workers that hold the same parameters by its weighted mean. Collective."""
    group = comm.get_axis_group(frozenset({"data"}).intersection(*(piece.replicated_over for piece in replica.pieces)))
    own_slices = replica.optimizer_state()
    with comm.count_as("state"):
        descriptions = all_gather_json([_describe_slice(s) for s in own_slices], group)
        vectors = _find_vector_state(descriptions)
        if not vectors:
            return
        local = {_get_state_key(s): s.values for s in own_slices if s.lo >= 0}
        averaged = []
        for dtype in dict.fromkeys(vectors.values()):
            places = [place for place, kind in vectors.items() if kind == dtype]
            averaged += _average(group, local, places, getattr(torch, dtype), weight, replica.pieces[0].flat.device)
    replica.load_optimizer_state([*_find_scalar_state(descriptions), *averaged])


StateKey = tuple[str, str, int, int]


def _average(
    group: Communicator,
    held: Mapping[StateKey, Tensor],
    places: Sequence[StateKey],
    dtype: torch.dtype,
    weight: float,
    device: torch.device,
) -> list[StateSlice]:
    """Average the listed optimizer state slices in one all-reduce; this worker contributes zeros for those it lacks."""
    lengths = [hi - lo for _, _, lo, hi in places]
    flat = torch.zeros(sum(lengths), dtype=dtype, device=device)
    parts = torch.split(flat, lengths)
    for place, part in zip(places, parts, strict=True):
        if place in held:
            part.copy_(held[place].reshape(-1))
    group.all_reduce(flat, weight=weight).wait()
    return [StateSlice(*place, part) for place, part in zip(places, parts, strict=True)]


def _get_state_key(s: StateSlice) -> StateKey:
    return s.parameter, s.key, s.lo, s.hi


def _describe_slice(s: StateSlice) -> list[Any]:
    """Describe a state slice for the other workers; per-parameter scalars include their value."""
    return [*_get_state_key(s), str(s.values.dtype).removeprefix("torch."), s.values.tolist() if s.lo < 0 else None]


def _find_vector_state(descriptions: Sequence[Sequence[Any]]) -> dict[StateKey, str]:
    """Return the key and dtype of every per-element optimizer state that any worker holds, in the same order on all."""
    return {
        (parameter, key, lo, hi): dtype
        for state in descriptions
        for parameter, key, lo, hi, dtype, _ in state
        if lo >= 0
    }


def _find_scalar_state(descriptions: Sequence[Sequence[Any]]) -> list[StateSlice]:
    """Return each parameter's scalar optimizer state, such as a step count, from the first worker that has any."""
    by_parameter: dict[str, list[StateSlice]] = {}
    for worker_state in descriptions:
        worker_numbers: dict[str, list[StateSlice]] = {}
        for parameter, key, lo, hi, dtype, value in worker_state:
            if lo < 0:
                values = torch.tensor(value, dtype=getattr(torch, dtype))
                worker_numbers.setdefault(parameter, []).append(StateSlice(parameter, key, lo, hi, values))
        by_parameter = worker_numbers | by_parameter
    return [s for numbers in by_parameter.values() for s in numbers]
