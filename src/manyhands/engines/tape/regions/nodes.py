"""The autograd nodes of a region, which run its backward programs.

Where a program will not do, as under ``create_graph`` or `torch.vmap`, torch computes the region again and
differentiates the node's segment.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Tensor

from manyhands._internal.torch_compat import (
    FUNCTION_APPLY,
    alias_with_history,
    dispatch_mode_count,
    is_in_forward_ad,
    is_in_transform,
    is_zero_tensor,
    tensor_version,
)
from manyhands.engines.tape import check, recovery
from manyhands.engines.tape.calls import repeat_draws
from manyhands.engines.tape.inputs import is_plain_input
from manyhands.engines.tape.memory import copy_with_strides, with_strides
from manyhands.engines.tape.regions.programs import Memory
from manyhands.engines.tape.regions.recording import RegionRecording
from manyhands.engines.tape.regions.segments import GraphCutter
from manyhands.engines.tape.sizes import compile_table

SECOND_ORDER = "the backward pass of a region is differentiated or transformed"
MODIFIED = (
    "one of the variables needed for gradient computation has been modified by an inplace operation: the native engine "
    "needs the inputs and parameters of a region as they were, to differentiate its backward pass."
)


@dataclass
class RegionCall:
    """What it takes to compute one run of a region again."""

    sizes: list[int]
    #: The constants, numbers, parameters and inputs by slot, and the versions of the last two.
    given: dict[int, Any]
    versions: dict[int, int]
    states: dict[int, Tensor]
    #: Under checkpointing, the recomputed memory of each segment that has yet to use it.
    recomputed: dict[int, Memory] = field(default_factory=dict)


class _Saved(NamedTuple):
    """What a node holds until autograd frees its saved tensors."""

    call: RegionCall
    memory: Memory
    #: For each input, a tensor that leads to it in the graph, even after a change in place.
    anchors: list[Tensor]


class SegmentNodes:
    """Makes and runs the autograd nodes of one segment. ``on_flaw`` hears of passes that torch had to compute."""

    def __init__(self, recording: RegionRecording, head: int, on_flaw: Callable[[str], None]) -> None:
        self._recording = recording
        self._head = head
        self._on_flaw = on_flaw
        self.segment = recording.segments[head]
        self._program = program = recording.backward[head]
        slots = recording.transcript.slots
        views = recording.given | recording.outputs
        visible = {n: view.buffer for n, view in views.items() if slots[n].base == n}
        saved = recording.saved_by_torch[head]
        if recording.recomputation is None:
            #: The slots whose versions autograd checks.
            self._checked = [n for n, buffer in visible.items() if buffer in saved]
            # Torch reads those as they are at backward. Python may change others freely, so they are copied.
            self._late = [n for n in self._checked if n in recording.given and visible[n] in program.needs]
            self._copied = {x.buffer for n, x in views.items() if x.buffer in program.needs and n not in self._checked}
            self._held = program.needs - self._copied - {visible[n] for n in self._late}
        else:
            self._checked = [n for n in recording.given if n in visible and not slots[n].value.is_leaf]
            self._late, self._copied, self._held = list(recording.given), set(), set()
        self._late_forms = compile_table((views[n].shape, views[n].stride) for n in self._late)

    def connect(self, call: RegionCall, memory: Memory, real: dict[int, Tensor]) -> None:
        """Give the segment's outputs among the ``real`` tensors their node."""
        inputs = [real[number] for number in self.segment.inputs]
        own = {buffer: memory[buffer] for buffer in self._held}
        for buffer in self._copied:
            own[buffer] = copy_with_strides(memory[buffer])
        token = torch.empty(0, device="cpu")
        vars(token)["saved"] = _Saved(call, own, [x if x.is_leaf else alias_with_history(x, x.shape) for x in inputs])
        outputs = tuple([real[number] for number in self.segment.outputs])
        outputs = _apply((self, call.sizes, outputs, [token, *[real[number] for number in self._checked]]), *inputs)
        real.update(zip(self.segment.outputs, outputs, strict=True))

    def run(self, ctx: Any, seeds: Sequence[Tensor | None]) -> list[Tensor | None]:
        """Return the gradients of a node's inputs."""
        segment = self.segment
        present = [x for x in seeds if x is not None]
        is_plain = all(map(is_plain_input, present)) and not any(map(is_zero_tensor, present))
        is_watched = torch.is_grad_enabled() or dispatch_mode_count() or is_in_transform() or is_in_forward_ad()
        if is_watched or not is_plain:
            gradients = self._differentiate(ctx.saved_tensors[0].saved, seeds) if present else {}
        else:
            memory = self._restore(*ctx.saved_tensors) if segment.saves or self._program.needs else {}
            gradients = self._program.compute(ctx.sizes, memory, seeds) if present else {}
        if len(present) < len(seeds):
            reached = set().union(*(slots for slots, x in zip(segment.reaches, seeds, strict=True) if x is not None))
            gradients = {number: x for number, x in gradients.items() if number in reached}
        return list(map(gradients.get, segment.inputs))

    def _restore(self, token: Any, *checked: Tensor) -> Memory:
        call, memory, _ = token.saved
        if self._head in call.recomputed:
            return call.recomputed.pop(self._head)  # type: ignore[no-any-return]
        recording = self._recording
        tensors = dict(zip(self._checked, checked, strict=True)) if recording.recomputation is None else call.given
        memory = dict(memory)
        for number, form in zip(self._late, self._late_forms(call.sizes), strict=True):
            view, x = recording.given[number], tensors[number]
            x = x if isinstance(x, Tensor) else torch.tensor(x, dtype=view.dtype, device="cpu")
            memory[view.buffer] = with_strides(x, *form, view.dtype)
        if recording.recomputation is not None:
            memory |= recompute(recording, call.sizes, call.states, memory)
            call.recomputed = {head: {b: memory[b] for b in x.needs} for head, x in recording.backward.items()}
            memory = call.recomputed.pop(self._head)
        return memory  # type: ignore[no-any-return]

    def _differentiate(self, saved: _Saved, seeds: Sequence[Tensor | None]) -> dict[int, Tensor]:
        """Compute the region in torch, with this segment's inputs tied to the user's graph, and differentiate it."""
        self._on_flaw(SECOND_ORDER)
        call, recording = saved.call, self._recording
        if any(tensor_version(call.given[number]) != version for number, version in call.versions.items()):
            raise RuntimeError(MODIFIED)
        anchors = dict(zip(self.segment.inputs, saved.anchors, strict=True))

        def tie(number: int, x: Tensor) -> Tensor:
            return _tie([x.detach()], anchors[number]) if number in anchors else x.detach().requires_grad_()

        with recovery.leave_surroundings(), torch.enable_grad():
            values, _ = check.make_leaves(recording.transcript, call.given)
            values |= (leaves := {number: tie(number, values[number]) for number in anchors if number in values})
            cutter = GraphCutter(recording.parts, values, leaves, tie)
            recording.transcript.play(values, call.states, recording.parts.bases, cutter.cut)
        return cutter.differentiate(self.segment, seeds, creates_graph=torch.is_grad_enabled())


def recompute(recording: RegionRecording, sizes: list[int], states: Mapping[int, Tensor], given: Memory) -> Memory:
    """Return the saved buffers of a checkpointed region, with the random numbers that it has drawn."""
    program = recording.recomputation
    assert program is not None
    pauses = (index for index, call in enumerate(recording.transcript.calls) if call.pauses)
    with program.arena.hold():
        try:
            program.bind(sizes)
            program.move(given.items())
            for part, index in zip(range(len(program.parts)), pauses, strict=False):
                with repeat_draws(states.get(index)):
                    program.run(part)
            return program.release(program.results)
        finally:
            program.release()


class NativeRegion(torch.autograd.Function):
    """The node of a segment, whose outputs have been computed already."""

    @staticmethod
    def forward(ctx: Any, state: tuple[Any, ...], *_: Tensor) -> Any:
        """Return the outputs."""
        ctx.nodes, ctx.sizes, outputs, saved = state
        ctx.save_for_backward(*saved)
        ctx.set_materialize_grads(False)
        return outputs

    @staticmethod
    def backward(ctx: Any, *seeds: Tensor | None) -> tuple[Tensor | None, ...]:
        """Run the segment's backward pass."""
        return None, *ctx.nodes.run(ctx, seeds)


class _Tie(torch.autograd.Function):
    """Has the values of one tensor, and passes its gradient to another."""

    @staticmethod
    def forward(ctx: Any, values: list[Tensor], _: Tensor) -> Tensor:
        return values[0]

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[None, Tensor]:
        return None, gradient


# Unlike ``apply``, these are not intercepted.
_apply = FUNCTION_APPLY.__get__(None, NativeRegion)
_tie: Callable[..., Tensor] = FUNCTION_APPLY.__get__(None, _Tie)
