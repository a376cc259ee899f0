"""Keeps the results of a whole step differentiable after ``backward(retain_graph=True)``.

A step that calls `torch.autograd.grad` cannot be a region, and its loop seldom uses the graph that it asks for. So the
program runs as usual, and only the step's parameters and inputs are copied. If a later pass does come to a result,
torch computes the step again from those copies.
"""

from __future__ import annotations

import contextlib
import functools
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.autograd.graph import increment_version

from manyhands._internal.torch_compat import FUNCTION_APPLY, alias_with_history, tensor_version
from manyhands.engines.tape.defer import recovery
from manyhands.engines.tape.ir.calls import Transcript, copy_values_
from manyhands.engines.tape.ir.memory import copy_with_strides
from manyhands.engines.tape.match.tape import Tape
from manyhands.engines.tape.replay.check import differentiate


def can_retain(transcript: Transcript) -> bool:
    """Return whether these calls should be a whole step although their graph has to be retained."""
    differentiates = any(call.func is torch.autograd.grad for call in transcript.calls)
    return differentiates and not (transcript.has_history or transcript.written)


class _Twin(NamedTuple):
    """A tensor of the repeated step, and one with the history of its counterpart in the user's graph."""

    repeated: Tensor
    anchor: Tensor


class RetainedGraph:
    """What it takes to compute a tape's present step again. If that happens, it calls ``on_use``."""

    def __init__(self, tape: Tape, on_use: weakref.WeakMethod[Callable[[], None]]) -> None:
        self._transcript, self._states, self._on_use = tape.transcript, tape.states, on_use
        given = tape.collect_given()
        self._given = {n: copy_with_strides(x) if isinstance(x, Tensor) else x for n, x in given.items()}
        self._originals = {n: (x := tape.values[n], tensor_version(x)) for n in given if isinstance(given[n], Tensor)}

    def connect(self, number: int, x: Tensor, parents: Mapping[int, Tensor]) -> Tensor:
        """Return the values ``x`` of a slot, with a node that leads to the slots on which that depends directly."""
        repeat = functools.partial(self._repeat, number, {n: _anchor(parent) for n, parent in parents.items()})
        result: Tensor = _apply((x, repeat), *parents.values())
        return result

    def _repeat(self, number: int, anchors: Mapping[int, Tensor]) -> tuple[Tensor, list[_Twin]]:
        if on_use := self._on_use():
            on_use()
        slots = self._transcript.slots
        with recovery.leave_surroundings(), torch.enable_grad():
            copies = {
                n: copy_with_strides(self._given[n]).requires_grad_(slots[n].value.requires_grad or n in anchors)
                for n in self._originals
            }
            values = self._given | copies
            self._transcript.play(values, self._states, {number, *anchors})
            # The copies change as their originals have since the step, so that autograd reads or rejects the same.
            for n, (x, version) in self._originals.items():
                if (x.shape, x.dtype) == (copies[n].shape, copies[n].dtype):
                    copy_values_(copies[n].data, x.detach())
                if tensor_version(x) != version:
                    increment_version(copies[n])
        return values[number], [_Twin(values[n], anchor) for n, anchor in anchors.items()]


def _anchor(x: Tensor) -> Tensor:
    """Return a tensor that leads to ``x`` in the graph, even after a change in place."""
    return x if x.is_leaf else alias_with_history(x, x.shape)


def _stop_gradient(index: int, gradients: tuple[Tensor | None, ...]) -> tuple[Tensor | None, ...]:
    return *gradients[:index], None, *gradients[index + 1 :]


class RetainedStep(torch.autograd.Function):
    """The node of a result whose backward pass a program has run, and which may have another. Its gradients get the
    same kind of node, so a derivative of any order passes through each result that the user's graph has.
    """

    @staticmethod
    def forward(ctx: Any, state: tuple[Tensor, Callable[[], tuple[Tensor, list[_Twin]]]], *_: Tensor) -> Tensor:
        """Return the result."""
        result, ctx.repeat = state
        ctx.save_for_backward(result)
        ctx.set_materialize_grads(False)
        return result

    @staticmethod
    def backward(ctx: Any, seed: Tensor | None) -> tuple[Tensor | None, ...]:
        """Differentiate the repeated result, as far as to the tensors that have nodes of their own."""
        if seed is None:
            return (None,) * len(ctx.needs_input_grad)
        root, ends = ctx.repeat()
        creates_graph = torch.is_grad_enabled()
        own_seed = seed.detach().requires_grad_() if creates_graph else seed
        with contextlib.ExitStack() as hooks:
            for x in (x for x, _ in ends if x.grad_fn is not None):
                hooks.enter_context(x.grad_fn.register_prehook(functools.partial(_stop_gradient, x.output_nr)))
            leaves = {n: x for n, (x, _) in enumerate(ends)}
            found = differentiate([root], leaves, [own_seed], retain=True, creates_graph=creates_graph)
        gradients = list(map(found.get, leaves))
        if creates_graph:  # a gradient may depend on the result itself, as that of tanh does
            twins = [*ends, _Twin(root, ctx.saved_tensors[0]), *[_Twin(own_seed, _anchor(seed))] * seed.requires_grad]
            gradients = [None if x is None else _connect_gradient(x, twins) for x in gradients]
        return None, *gradients


def _connect_gradient(x: Tensor, twins: Sequence[_Twin]) -> Tensor:
    if same := [anchor for repeated, anchor in twins if repeated is x]:
        return same[0]
    if x.grad_fn is None:
        return x.detach()
    result: Tensor = _apply((x.detach(), lambda: (x, twins)), *(anchor for _, anchor in twins))
    return result


# Unlike ``apply``, this is not intercepted.
_apply = FUNCTION_APPLY.__get__(None, RetainedStep)
