"""Keeps the results of a whole step differentiable after ``backward(retain_graph=True)``.

A step that calls `torch.autograd.grad` cannot be a region, and its loop seldom uses the graph that it asks for. So the
program runs as usual, and only the step's parameters and inputs are copied. If a later pass does come to a result,
torch computes the step again from those copies. The same serves a kept derivative outside the graph of the loss.
"""

import functools
import weakref
from collections.abc import Callable, Mapping
from typing import NamedTuple

import torch
from torch import Tensor
from torch.autograd.graph import increment_version

from manyhands._internal.torch_compat.tensors import tensor_version
from manyhands.engine.tape.defer import recovery
from manyhands.engine.tape.ir.calls import Transcript, copy_values_
from manyhands.engine.tape.ir.memory import copy_with_strides
from manyhands.engine.tape.match.tape import Tape
from manyhands.engine.tape.replay import twins
from manyhands.engine.tape.replay.check import differentiate


def can_retain(transcript: Transcript) -> bool:
    """Return whether these calls should be a whole step although their graph has to be retained."""
    differentiates = any(call.func is torch.autograd.grad for call in transcript.calls)
    return differentiates and not (transcript.has_history or transcript.gaining_history)


class _Original(NamedTuple):
    """A parameter or an input, with the memory and the version that it had in the step."""

    tensor: Tensor
    memory: Tensor
    version: int

    def repeat_changes(self, copy: Tensor) -> None:
        """Change a copy as the tensor has changed since, so that autograd reads or rejects the same.

        A saved view keeps the memory after an assignment to ``data``, whereas the saved tensor itself follows that.
        """
        if self.memory.untyped_storage().nbytes():  # unless it was freed
            copy_values_(copy.data, self.memory)
        if not self.tensor.is_set_to(self.memory):
            copy.data = self.tensor.data
        if tensor_version(self.tensor) != self.version:
            increment_version(copy)


class RetainedGraph:
    """What it takes to compute a tape's present step again. If that happens, it calls ``on_use``.

    If the graph ``is_freed``, that includes the backward pass which has done so.
    """

    def __init__(self, tape: Tape, on_use: weakref.WeakMethod[Callable[[], None]], *, is_freed: bool) -> None:
        self._is_freed = is_freed
        self._transcript, self._states, self._on_use = tape.transcript, tape.states, on_use
        given = tape.collect_given()
        self._given = {n: copy_with_strides(x) if isinstance(x, Tensor) else x for n, x in given.items()}
        tensors = {n: tape.values[n] for n, x in given.items() if isinstance(x, Tensor)}
        self._originals = {n: _Original(x, x.detach(), tensor_version(x)) for n, x in tensors.items()}

    def connect(self, number: int, x: Tensor, parents: Mapping[int, Tensor]) -> Tensor:
        """Return the values ``x`` of a slot, with a node that leads to the slots on which that depends directly."""
        repeat = functools.partial(
            self._repeat, number, {n: twins.make_anchor(parent) for n, parent in parents.items()}
        )
        return twins.connect(x, repeat, parents.values())

    def _repeat(self, number: int, anchors: Mapping[int, Tensor]) -> tuple[Tensor, list[twins.Twin]]:
        if on_use := self._on_use():
            on_use()
        slots = self._transcript.slots
        with recovery.leave_surroundings(), torch.enable_grad():
            copies = {
                n: copy_with_strides(self._given[n]).requires_grad_(slots[n].value.requires_grad or n in anchors)
                for n in self._originals
            }
            values = self._given | copies
            loss = self._transcript.loss
            self._transcript.play(values, self._states, {number, loss, *anchors})
            if self._is_freed:
                leaves = {n: x for n, x in copies.items() if x.requires_grad}
                differentiate([values[loss]], leaves, [torch.ones_like(values[loss])], retain=False)
            for n, original in self._originals.items():
                original.repeat_changes(copies[n])
        return values[number], [twins.Twin(values[n], anchor) for n, anchor in anchors.items()]
