"""Plans the autograd history of the results that a loop keeps after a replayed step.

Torch's backward pass frees the graph below the loss, so a result in that graph gets a node that raises, connected to
all that it depended on. A result outside that graph, such as a second head's loss, can still be differentiated. Torch
computes its calls, the *branches*, after the program.
"""

from __future__ import annotations

import collections
import graphlib
from collections.abc import Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor

from manyhands._internal.torch_compat import saves_tensors
from manyhands.engines.tape.calls import SlotRole, Transcript, TranscriptCall, iter_slots
from manyhands.engines.tape.graph import iter_nodes
from manyhands.engines.tape.ir import UnrecordableStep

KEPT_FOR_BACKWARD = "the loop keeps a tensor for another backward pass, or to read its gradient"


class HistoryPlan(NamedTuple):
    """How the kept results of a step get their values and their history."""

    #: The results that are taken from the program, or are views of parameters and inputs.
    outputs: set[int]
    #: For each slot in the freed graph, the slots that it depends on. These come earlier.
    parents: dict[int, frozenset[int]]
    #: The calls that torch computes afterwards.
    branches: list[TranscriptCall]


def plan_history(
    transcript: Transcript, loss: Tensor, nodes: Mapping[int, Any], leaves: Mapping[int, Tensor]
) -> HistoryPlan:
    """Plan a step, given the last ``grad_fn`` of each slot that requires gradients. Raises `UnrecordableStep`."""
    graph = {node: [child for child, _ in node.next_functions if child is not None] for node in iter_nodes([loss])}
    outside = {n for n, node in nodes.items() if node not in graph and not transcript.is_alias(n)}
    outputs, branches = _find_branches(transcript, outside)
    spent = [n for n in outputs if n in nodes and not transcript.is_alias(n)] + sorted(transcript.gaining_history)
    has_kept_leaf = any(nodes[n] is None for call in branches for n in iter_slots([call.result]) if n in outside)
    if has_kept_leaf or any(nodes[n] not in graph for n in spent):
        raise UnrecordableStep(KEPT_FOR_BACKWARD)
    slots_at = collections.defaultdict(list)
    for number in spent:
        slots_at[nodes[number]].append(number)
    leaf_slots = {id(x): number for number, x in leaves.items()}
    below: dict[Any, frozenset[int]] = {}
    freed: set[Any] = set()
    parents: dict[int, frozenset[int]] = {}
    for node in graphlib.TopologicalSorter(graph).static_order():
        leaf = leaf_slots.get(id(getattr(node, "variable", None)))
        below[node] = frozenset([] if leaf is None else [leaf]).union(*map(below.__getitem__, graph[node]))
        if saves_tensors(node.__class__) or not freed.isdisjoint(graph[node]):
            freed.add(node)
        if node in slots_at:
            if node not in freed or not below[node]:
                raise UnrecordableStep(KEPT_FOR_BACKWARD)
            parents |= dict.fromkeys(slots_at[node], below[node])
            below[node] = frozenset(slots_at[node])
    return HistoryPlan(outputs, parents, branches)


def _find_branches(transcript: Transcript, outside: set[int]) -> tuple[set[int], list[TranscriptCall]]:
    """Return the results that the program must keep, and the calls that compute the kept ones ``outside``."""
    slots = transcript.slots
    needed = set(transcript.kept)
    bases = {slots[number].base for number in needed & outside} & outside
    outside = outside | {number for number, slot in enumerate(slots) if slot.base in bases}  # such as detached views
    branches = []
    written_later: set[int] = set()
    for call in reversed(transcript.calls):
        written_later.update(call.writes)
        results = {n for n in iter_slots([call.result]) if n in needed and n in outside}
        if results:
            used = transcript.find_bases(call) | {slots[number].base for number in results}
            if call.draws or call.func is torch.autograd.grad or not written_later.isdisjoint(used):
                raise UnrecordableStep(KEPT_FOR_BACKWARD)
            branches.append(call)
            needed.update(n for n in iter_slots(call.arguments) if slots[n].role is SlotRole.RESULT)
    return needed - outside, branches[::-1]
