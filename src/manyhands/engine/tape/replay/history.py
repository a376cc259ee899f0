"""Plans the autograd history of the results that a loop keeps after a replayed step.

Torch's backward pass frees the graph below the loss, so a result in that graph gets a node that raises, connected to
all that it depended on. So does one from which every path ends in a freed node, such as a recurrent layer's last state.
Any other, such as a second head's loss, can still be differentiated. Torch computes its calls, the *branches*, after
the program. If that would take a derivative, the program computes the result, and its node can repeat the step instead.
"""

import collections
import graphlib
from collections.abc import Collection, Iterable, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.autograd.function import BackwardCFunction

from manyhands.engine.tape.defer.bounds import NeedsCut
from manyhands.engine.tape.ir.calls import SlotRole, Transcript, TranscriptCall, iter_slots
from manyhands.engine.tape.ir.functions import ALIASING_FUNCTION, find_aliases
from manyhands.engine.tape.ir.reasons import Cause, Reason
from manyhands.engine.tape.trace.graph import is_freed_by_backward

KEPT_FOR_BACKWARD = Reason(
    "the loop keeps a tensor for another backward pass, or to read its gradient", Cause.KEPT_RESULT
)
#: A tensor's ``grad_fn``, and its number among the outputs of that node.
Edge = tuple[Any, int]


class HistoryPlan(NamedTuple):
    """How the kept results of a step get their values and their history."""

    #: The results that are taken from the program, or are views of parameters and inputs.
    outputs: set[int]
    #: For each slot in the freed graph, the slots that it depends on. These come earlier.
    parents: dict[int, frozenset[int]]
    #: The calls that torch computes afterwards, by index.
    branches: dict[int, TranscriptCall]
    #: The ``parents`` for a graph that stays usable, with the kept views of leaves; None if they would hide a path.
    retained_parents: dict[int, frozenset[int]] | None
    #: The results outside the freed graph that are no branches, such as a first derivative beside a second.
    repeated: set[int]


def plan_history(
    transcript: Transcript,
    edges: Mapping[int, Edge],
    leaves: Mapping[int, Tensor],
    detached: Collection[int],
    *,
    may_repeat: bool,
) -> HistoryPlan:
    """Plan a step. Raises `NeedsCut`.

    ``edges`` has the last of each slot that requires gradients, and ``detached`` the slots that have lost theirs.
    """
    nodes = {number: node for number, (node, _) in edges.items()}
    graph = _sort_graph(nodes.values())
    below_loss = _sort_graph([nodes[transcript.loss]])
    freed = {node for node in below_loss if is_freed_by_backward(node)}
    held = {edges[number] for number in (*transcript.kept, *transcript.gaining_history) if number in edges}
    usable: set[Any] = {None}  # the nodes from which backward can still reach a leaf or a tensor that the loop holds
    for node, children in graph.items():
        if node not in freed and (not children or any(edge in held or edge[0] in usable for edge in children)):
            usable.add(node)
    outside = {number for number, node in nodes.items() if node in usable and node not in below_loss}
    computed, repeated = {number for number in outside if not transcript.is_alias(number)}, set()
    try:
        outputs, branches = _find_branches(transcript, computed)
    except NeedsCut:
        outputs, branches, repeated = set(transcript.kept), {}, computed & transcript.kept
        if not (may_repeat and all(nodes[number] is not None for number in repeated)):
            raise
    for number, position in find_aliases(transcript).items():
        if number in outputs and transcript.is_alias(number):  # it would be handed over as a plain view
            raise NeedsCut(ALIASING_FUNCTION, position)
    spent = [n for n in outputs if n in nodes and not transcript.is_alias(n)] + sorted(transcript.gaining_history)
    for call in branches.values():
        makes_leaf = any(n in outside and nodes[n] is None for n in iter_slots([call.result]))
        if makes_leaf or any(n in detached for n in iter_slots(call.arguments)):
            raise NeedsCut(KEPT_FOR_BACKWARD, len(transcript.calls) - 1)
    if not repeated.issuperset(outside.intersection(spent)):
        raise NeedsCut(KEPT_FOR_BACKWARD, len(transcript.calls) - 1)
    parents = _find_parents(graph, {number: nodes[number] for number in spent}, leaves)
    for node, children in graph.items():
        if any(child in freed for child, _ in children):
            freed.add(node)
    if not all((nodes[number] in freed or number in repeated) and below for number, below in parents.items()):
        raise NeedsCut(KEPT_FOR_BACKWARD, len(transcript.calls) - 1)
    views = [n for n in outputs if nodes.get(n) and transcript.is_alias(n) and n not in transcript.gaining_history]
    retained = _find_parents(graph, {n: nodes[n] for n in (*spent, *views)}, leaves) if views else dict(parents)
    are_direct = all(retained[number] <= leaves.keys() for number in views)
    are_direct &= not _has_hidden_sibling(graph, {edges[number] for number in (*spent, *views) if number in edges})
    retained = {number: retained[number] for number in retained if number in parents}
    if repeated and not are_direct:
        raise NeedsCut(KEPT_FOR_BACKWARD, len(transcript.calls) - 1)
    parents = {number: below for number, below in parents.items() if number not in repeated}
    return HistoryPlan(outputs, parents, branches, retained if are_direct else None, repeated)


def _has_hidden_sibling(graph: Mapping[Any, list[Edge]], kept: set[Edge]) -> bool:
    """Return whether the nodes of the kept results cannot stand for their calls, since those have further results.

    A gradient through one that is not kept would bypass them, and a custom function has to get all gradients at once.
    """
    counts = collections.Counter(node for node, _ in kept)
    is_bypassed = any(edge[0] in counts and edge not in kept for children in graph.values() for edge in children)
    return is_bypassed or any(count > 1 and isinstance(node, BackwardCFunction) for node, count in counts.items())


def _find_parents(
    graph: Mapping[Any, list[Edge]], nodes: Mapping[int, Any], leaves: Mapping[int, Tensor]
) -> dict[int, frozenset[int]]:
    """For each slot with one of these ``nodes``, return the others and the leaves to which it leads directly."""
    slots_at = collections.defaultdict(list)
    for number, node in nodes.items():
        slots_at[node].append(number)
    leaf_slots = {id(x): number for number, x in leaves.items()}
    below: dict[Any, frozenset[int]] = {}
    parents: dict[int, frozenset[int]] = {}
    for node, children in graph.items():
        leaf = leaf_slots.get(id(getattr(node, "variable", None)))
        below[node] = frozenset([] if leaf is None else [leaf]).union(*(below[child] for child, _ in children))
        if node in slots_at:
            parents |= dict.fromkeys(slots_at[node], below[node])
            below[node] = frozenset(slots_at[node])
    return parents


def _sort_graph(roots: Iterable[Any]) -> dict[Any, list[Edge]]:
    """Return the edges of each node below ``roots``; every node comes after those that it leads to."""
    edges: dict[Any, list[Edge]] = {}
    waiting = list(roots)
    while waiting:
        if (node := waiting.pop()) is not None and node not in edges:
            edges[node] = [edge for edge in node.next_functions if edge[0] is not None]
            waiting += [child for child, _ in edges[node]]
    order = graphlib.TopologicalSorter({node: [child for child, _ in children] for node, children in edges.items()})
    return {node: edges[node] for node in order.static_order()}


def _find_branches(transcript: Transcript, outside: set[int]) -> tuple[set[int], dict[int, TranscriptCall]]:
    """Return the results that the program must keep, and the calls that compute the kept ones ``outside``."""
    slots = transcript.slots
    needed = set(transcript.kept)
    bases = {slots[number].base for number in needed & outside} & outside
    outside = outside | {number for number, slot in enumerate(slots) if slot.base in bases}  # such as detached views
    branches = {}
    written_later: set[int] = set()
    for index, call in reversed(list(enumerate(transcript.calls))):
        written_later.update(call.writes)
        results = {n for n in iter_slots([call.result]) if n in needed and n in outside}
        if results:
            used = transcript.find_bases(call) | {slots[number].base for number in results}
            if call.func is torch.autograd.grad or not written_later.isdisjoint(used):
                raise NeedsCut(KEPT_FOR_BACKWARD, len(transcript.calls) - 1)
            branches[index] = call
            needed.update(n for n in iter_slots(call.arguments) if slots[n].role is SlotRole.RESULT)
    return needed - outside, dict(reversed(branches.items()))
