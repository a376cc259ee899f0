"""Keeps the results of a whole step differentiable after ``backward(retain_graph=True)``.

A step that calls `torch.autograd.grad` cannot be a region, and its loop seldom uses the graph that it asks for. So the
program runs as usual, and only the step's parameters and inputs are copied. If a later pass does come to a result,
torch computes the step again from those copies. The same serves a kept derivative outside the graph of the loss.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Mapping

import torch
from torch import Tensor
from torch.autograd.graph import increment_version

from manyhands._internal.torch_compat.tensors import tensor_version
from manyhands.engines.tape.defer import recovery
from manyhands.engines.tape.ir.calls import Transcript, copy_values_
from manyhands.engines.tape.ir.memory import copy_with_strides
from manyhands.engines.tape.match.tape import Tape
from manyhands.engines.tape.replay import twins
from manyhands.engines.tape.replay.check import differentiate


def can_retain(transcript: Transcript) -> bool:
    """Return whether these calls should be a whole step although their graph has to be retained."""
    differentiates = any(call.func is torch.autograd.grad for call in transcript.calls)
    return differentiates and not (transcript.has_history or transcript.gaining_history)


class RetainedGraph:
    """What it takes to compute a tape's present step again. If that happens, it calls ``on_use``.

    If the graph ``is_freed``, that includes the backward pass which has done so.
    """

    def __init__(self, tape: Tape, on_use: weakref.WeakMethod[Callable[[], None]], *, is_freed: bool) -> None:
        self._is_freed = is_freed
        self._transcript, self._states, self._on_use = tape.transcript, tape.states, on_use
        given = tape.collect_given()
        self._given = {n: copy_with_strides(x) if isinstance(x, Tensor) else x for n, x in given.items()}
        self._originals = {n: (x := tape.values[n], tensor_version(x)) for n in given if isinstance(given[n], Tensor)}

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
            # The copies change as their originals have since the step, so that autograd reads or rejects the same.
            for n, (x, version) in self._originals.items():
                if (x.shape, x.dtype) == (copies[n].shape, copies[n].dtype):
                    copy_values_(copies[n].data, x.detach())
                if tensor_version(x) != version:
                    increment_version(copies[n])
        return values[number], [twins.Twin(values[n], anchor) for n, anchor in anchors.items()]
