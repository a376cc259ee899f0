"""Finds the calls of a region that follow its last layers, for an owner that reads the autograd graph of the loss.

A region's nodes hide their operations, and a loss's reductions, masks and divisors tell how much it counts. So the
program computes the layers and all that feeds them, and torch computes the other calls with gradients.
"""

from __future__ import annotations

from typing import NamedTuple

from manyhands._internal.call_watch import get_function_name
from manyhands.engine.tape.ir.calls import CallEffect, SlotRole, Transcript, iter_slots
from manyhands.engine.tape.ir.reasons import Cause, Reason, UnrecordableStep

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
