"""Divides the calls of a region into segments, each of which becomes one autograd node.

A result is *exposed* if Python keeps it or a view of it, or if several segments use it. The call that writes it last
heads a segment, which has the calls whose gradients come through that call alone. Torch makes the kept views.
"""

import collections
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from manyhands._internal.call_watch import get_function_name
from manyhands.engine.tape.defer.bounds import NeedsCut
from manyhands.engine.tape.ir.calls import CallEffect, SlotRole, Transcript, iter_slots
from manyhands.engine.tape.ir.functions import ALIASING_FUNCTION, SEES_MISSING, PureFunction, find_aliases
from manyhands.engine.tape.ir.reasons import Cause, Reason, UnrecordableStep
from manyhands.engine.tape.replay.check import differentiate
from manyhands.engine.tape.trace.graph import is_freed_by_backward, iter_nodes

ENTANGLED = Reason("a region keeps a result that is changed in place or shares its memory")
#: These change or use the history of a result.
_HISTORY_CALLS = frozenset({"grad", "requires_grad_", "detach_"})
HIDDEN_LOSS = Reason("a region would hide a part of the loss, which has to be read", Cause.CALL)

_PRODUCTS = frozenset({"linear", "addmm", "mm", "matmul", "__matmul__"})
_LAYERS = frozenset(
    {f"conv{kind}{dims}d" for kind in ("", "_transpose") for dims in (1, 2, 3)}
    | {f"{name}{kind}" for name in ("lstm", "gru", "rnn_tanh", "rnn_relu") for kind in ("", "_cell")}
    | {"embedding", "batch_norm", "layer_norm", "group_norm"}
    | {"scaled_dot_product_attention", "multi_head_attention_forward"}
)
#: With these, a layer's result may be changed in place and still be only that.
_ACTIVATIONS = frozenset({"relu", "leaky_relu", "hardtanh", "hardswish", "elu", "silu", "dropout", "add", "iadd"})


class Partition(NamedTuple):
    """The exposed slots of a region, by the position of the call that completes them."""

    heads: dict[int, list[int]]
    views: dict[int, list[int]]
    tail: RegionTail

    @property
    def bases(self) -> set[int]:
        """The slots that the program has to deliver."""
        return {number for numbers in self.heads.values() for number in numbers}


class RegionSegment(NamedTuple):
    """The slots between which one autograd node passes gradients."""

    outputs: list[int]
    inputs: list[int]
    #: For each output, the inputs that it depends on.
    reaches: list[set[int]]
    #: Whether torch would save tensors for it, so that a second backward pass needs ``retain_graph``.
    saves: bool


def partition(transcript: Transcript, tail: RegionTail) -> Partition:
    """Find the exposed slots of a region whose ``tail`` torch computes. Raises `UnrecordableStep`."""
    slots = transcript.slots
    for index, call in enumerate(transcript.calls):
        if call.gives_history:
            raise NeedsCut(Reason("a region writes values with gradients into an input"), index)
        if isinstance(call.func, PureFunction) and call.func.sees_missing:  # a backward program gives it zeros
            raise NeedsCut(SEES_MISSING, index)
    if aliases := find_aliases(transcript):  # segments follow memory, and take a view's backward pass for linear
        raise NeedsCut(ALIASING_FUNCTION, min(aliases.values()))
    calls = {index: call for index, call in enumerate(transcript.calls) if call.computes}
    made = {}
    last_write: dict[int, int] = {}
    trained: set[int] = set()
    for index, call in calls.items():
        if (name := get_function_name(call.func)) in _HISTORY_CALLS:
            raise UnrecordableStep(f"a region calls {name}")
        new = [n for n in iter_slots([call.result]) if n >= call.first_slot and slots[n].base == n]
        made[index] = [n for n in (*new, *call.writes) if slots[n].role is SlotRole.RESULT]
        last_write |= dict.fromkeys(made[index], index)
        tensors = [n for n in iter_slots((*call.arguments, call.result)) if slots[n].base >= 0]
        trained.update(n for n in tensors if slots[n].value.requires_grad)
        if call.has_grad and not trained.isdisjoint(tensors):
            trained.update(n for n in call.writes if slots[n].role is SlotRole.RESULT)
    exposed = transcript.kept - tail.made | {n for n in tail.given if slots[n].role is SlotRole.RESULT}
    exposed |= {slots[number].base for number in exposed}
    users: dict[int, set[int]] = collections.defaultdict(set)  # the heads that send gradients to each base
    result = Partition({}, {}, tail)
    for index, call in reversed(calls.items()):
        if views := [
            n for n in iter_slots([call.result]) if n >= call.first_slot and slots[n].base != n and n in exposed
        ]:
            bases = {slots[number].base for number in views}
            if made[index] or any(last_write.get(base, -1) > index for base in bases & trained):
                raise UnrecordableStep(ENTANGLED)
            result.views[index] = views
            exposed.update(n for n in iter_slots(call.arguments) if slots[n].base in bases)
        heads = set().union(*(users[base] for base in made[index]))
        finished = [n for n in made[index] if last_write[n] == index and (n in exposed or users[n])]
        if finished and (len(heads) > 1 or not exposed.isdisjoint(finished)):
            result.heads[index] = finished
            heads = {index} if trained.intersection(finished) else heads
            users.update({base: set(heads) for base in finished})
        for number in trained.intersection(iter_slots(call.arguments)) if call.has_grad else ():
            users[slots[number].base] |= heads
    return result


class CallSlice(NamedTuple):
    """The positions of the calls on which some results depend, and the input slots that those read."""

    positions: set[int]
    inputs: set[int]


def find_call_slice(
    transcript: Transcript, head: int, outputs: Collection[int], known: Collection[int] = ()
) -> CallSlice:
    """Return what it takes to compute the ``outputs`` of the call at ``head``, given the ``known`` results."""
    slots = transcript.slots
    needed, bases, positions = set(outputs), set(outputs), set()
    for index in range(head, -1, -1):
        call = transcript.calls[index]
        makes_needed = any(n in needed and n >= call.first_slot for n in iter_slots([call.result]))
        if call.computes and (makes_needed or not bases.isdisjoint(call.writes)):
            positions.add(index)
            needed.update(new := [n for n in iter_slots(call.arguments) if n not in known])
            bases.update(slots[n].base for n in new if slots[n].base not in known)
    return CallSlice(positions, {n for n in needed if slots[n].role is SlotRole.INPUT})


class GraphCutter:
    """Gives each segment an autograd graph of its own while the calls are played on ``values``.

    Later calls get ``replace(slot, result)`` instead of an exposed result, by default a leaf.
    """

    def __init__(
        self,
        parts: Partition,
        values: dict[int, Any],
        leaves: Mapping[int, Tensor],
        replace: Callable[[int, Tensor], Tensor] = lambda _, x: x.detach().requires_grad_(),
    ) -> None:
        self._parts = parts
        self._values = values
        self._replace = replace
        #: By slot, the exposed results that have a history, and all tensors at which a segment's graph ends.
        self.roots: dict[int, Tensor] = {}
        self.leaves = dict(leaves)

    def cut(self, index: int) -> None:
        """Cut the graph after the call at this position."""
        for number in self._parts.heads.get(index) or self._parts.views.get(index) or []:
            if (x := self._values[number]).grad_fn is not None:
                self.roots[number] = x
                self._values[number] = self.leaves[number] = self._replace(number, x)
            elif x.requires_grad and index in self._parts.heads:
                raise UnrecordableStep("a region makes a leaf")

    def differentiate(
        self, segment: RegionSegment, seeds: Sequence[Tensor | None], *, creates_graph: bool = False
    ) -> dict[int, Tensor]:
        """Return the gradients of a segment's inputs by slot, given those of its outputs."""
        used = {number: x for number, x in zip(segment.outputs, seeds, strict=True) if x is not None}
        if not used:  # autograd runs the nodes all the same
            root = self.roots[number := segment.outputs[0]]
            assert root.grad_fn is not None
            root.grad_fn.register_prehook(lambda gradients: (None,) * len(gradients))
            used = {number: torch.zeros_like(root)}
        roots, leaves = [self.roots[n] for n in used], {n: self.leaves[n] for n in segment.inputs}
        return differentiate(roots, leaves, list(used.values()), retain=True, creates_graph=creates_graph)

    def find_segments(self) -> dict[int, RegionSegment]:
        """Return the segments by their heads, after checking that no gradient bypasses an exposed result."""
        slots = {id(x): number for number, x in self.leaves.items()}
        exposed_edges = {(x.grad_fn, x.output_nr) for x in self.roots.values()}
        segments = {}
        for index, numbers in sorted(self._parts.heads.items()):
            graphs = {n: list(iter_nodes([self.roots[n]])) for n in numbers if n in self.roots}
            nodes = [node for graph in graphs.values() for node in graph]
            if any(edge in exposed_edges for node in nodes for edge in node.next_functions):
                raise UnrecordableStep(ENTANGLED)
            reaches = [{slots.get(id(x.variable), -1) for x in g if hasattr(x, "variable")} for g in graphs.values()]
            if -1 in (inputs := set().union(*reaches)):
                raise UnrecordableStep("a region makes a leaf")
            if graphs:
                saves = any(map(is_freed_by_backward, nodes))
                segments[index] = RegionSegment(list(graphs), sorted(inputs, reverse=True), reaches, saves)
        return segments


# -- tails -------------------------------------------------------------------------------------------------------------
# Finds the calls of a region that follow its last layers, for an owner that reads the autograd graph of the loss.
#
# A region's nodes hide their operations, and a loss's reductions, masks and divisors tell how much it counts. So the
# program computes the layers and all that feeds them, and torch computes the other calls with gradients.


class RegionTail(NamedTuple):
    """The positions of the calls that torch computes, the slots that they make, and the other slots that they take."""

    positions: tuple[int, ...] = ()
    made: frozenset[int] = frozenset()
    given: frozenset[int] = frozenset()


def find_tail(transcript: Transcript, *, has_hooks: bool) -> RegionTail:
    """Divide a region; ``has_hooks`` for saved tensors. Raises `UnrecordableStep` if that would change a result."""
    calls, slots = _Bases(transcript), transcript.slots
    if not calls.trained:
        return RegionTail()
    native = calls.find_native()
    loose, positions = calls.trained - native, []
    for index, call in calls.computing.items():
        if not loose.isdisjoint(touched := calls.results[index] | set(call.writes)):
            positions.append(index)
            loose |= {n for n in touched if n >= call.first_slot}
    loose_slots = {n for n, slot in enumerate(slots) if slot.base in loose}
    given = {n for index in positions for n in iter_slots(transcript.calls[index].arguments)} - loose_slots
    shown = {slots[n].base for n in given | transcript.kept} & native
    if not (
        shown
        and all(map(calls.is_like_layer, shown))
        and calls.can_postpone(positions, loose)
        and not (has_hooks and any(calls.get_role(n) is SlotRole.PARAMETER for n in given))
    ):
        raise UnrecordableStep(HIDDEN_LOSS)
    return RegionTail(tuple(positions), frozenset(loose_slots), frozenset(given))


class _Bases:
    """The base slots that the calls of a region take and return."""

    def __init__(self, transcript: Transcript) -> None:
        self._transcript = transcript
        self._slots = slots = transcript.slots
        self.computing = {index: call for index, call in enumerate(transcript.calls) if call.computes}
        self.arguments = {index: transcript.find_bases(call) for index, call in self.computing.items()}
        self.results = {i: {slots[n].base for n in iter_slots([x.result])} - {-1} for i, x in self.computing.items()}
        #: The results with gradients, and those of them that depend on parameters alone.
        self.trained: set[int] = set()
        self._weights: set[int] = set()
        self._layers: set[int] = set()
        for index, call in self.computing.items():
            new, taken = {n for n in self.results[index] if n >= call.first_slot}, self.arguments[index]
            self.trained.update(n for n in new if slots[n].role is SlotRole.RESULT and slots[n].value.requires_grad)
            if call.has_grad and any(n in self.trained or slots[n].value.requires_grad for n in taken):
                self.trained.update(n for n in call.writes if slots[n].role is SlotRole.RESULT)
            weights = sum(n in self._weights or slots[n].role is SlotRole.PARAMETER for n in taken)
            name = get_function_name(call.func)
            if weights == len(taken) > 0:
                self._weights |= new
            elif name in _LAYERS or (name in _PRODUCTS and weights):
                self._layers |= new

    def get_role(self, number: int) -> SlotRole | None:
        """Return the role of the tensor whose memory a slot uses."""
        return self._slots[base].role if (base := self._slots[number].base) >= 0 else None

    def find_native(self) -> set[int]:
        """Return the results of layers, and those with gradients on which they depend."""
        native, size = self._layers & self.trained, -1
        while size != (size := len(native)):
            for index, call in reversed(self.computing.items()):
                if call.has_grad and not native.isdisjoint(touched := self.results[index] | set(call.writes)):
                    is_view = not call.writes and max(touched) < call.first_slot
                    native |= self.trained & (touched if is_view else touched | self.arguments[index])
        return native

    def is_like_layer(self, base: int) -> bool:
        """Return whether a result of the program has features of samples, so that its shape shows where those are."""
        writers = (get_function_name(call.func) for call in self.computing.values() if base in call.writes)
        has_features = base in self._layers or (base not in self._weights and len(self._slots[base].value.shape) > 1)
        return has_features and all(name.strip("_") in _ACTIVATIONS for name in writers)

    def can_postpone(self, positions: list[int], loose: set[int]) -> bool:
        """Return whether these calls give the same at the end of the region, where they alone make ``loose``."""
        calls, tail = self._transcript.calls, set(positions)
        last_write = {base: index for index, call in enumerate(calls) for base in call.writes}
        for index, call in enumerate(calls):
            taken = self._transcript.find_bases(call)
            if index in tail:
                if any(last_write.get(n, -1) >= index or n in self._transcript.written for n in taken - loose):
                    return False
            elif not loose.isdisjoint(taken if call.effect is CallEffect.EXPORTS else self.results.get(index, ())):
                return False
        return True
