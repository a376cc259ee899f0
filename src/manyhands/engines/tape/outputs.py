"""Computes real tensors for the results that the training loop keeps after backward, with torch's strides and
aliasing, and the history that `history` has planned.
"""

from __future__ import annotations

import collections
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.torch_compat import DelayedError
from manyhands.engines.tape.calls import CallEffect, SlotRole, copy_values_, iter_results, iter_slots, repeat_draws
from manyhands.engines.tape.ir import UnrecordableStep
from manyhands.engines.tape.memory import count_spanned_elements
from manyhands.engines.tape.placeholders import fill
from manyhands.engines.tape.tape import Tape

SECOND_BACKWARD = (
    "Trying to backward through the graph a second time. Specify retain_graph=True in the first call of backward()."
)


class RetainedOutputs:
    """The results of a replayed step that the loop keeps after backward."""

    def __init__(self, tape: Tape) -> None:
        self._tape = tape
        transcript, recording = tape.transcript, tape.recording
        slots, forms, sources = transcript.slots, recording.forms, recording.outputs
        exported = {
            n for call in transcript.calls if call.effect is CallEffect.EXPORTS for n in transcript.find_bases(call)
        }
        groups = collections.defaultdict(list)
        for number in recording.history.outputs:
            groups[slots[number].base].append(number)
        self._clones: list[int] = []
        self._exported: list[int] = []
        self._aliases: list[int] = []
        self._groups: list[tuple[int, dict[int, int]]] = []  # a storage's length, and the offset of each slot in it
        for base, numbers in groups.items():
            if any(forms[n].dtype is not slots[base].value.dtype for n in numbers):
                raise UnrecordableStep("the loop keeps a view with another dtype")
            if transcript.is_alias(base):
                if any(forms[n].requires_grad and (base in transcript.written or forms[n].is_leaf) for n in numbers):
                    raise UnrecordableStep("the loop keeps a view of an input that the step has changed")
                self._aliases += numbers
            elif base in exported:
                self._exported += numbers
            elif len(numbers) == 1 and sources[numbers[0]].clone().stride() == forms[numbers[0]].stride:
                self._clones += numbers
            else:
                start = min(slots[n].offset for n in numbers)
                offsets = {n: slots[n].offset - start for n in numbers}
                length = max(offsets[n] + count_spanned_elements(forms[n].shape, forms[n].stride) for n in numbers)
                self._groups.append((length, offsets))
        # For each slot: its parents that differ in each step, and one tensor that leads to the parameters among them.
        self._parents: list[tuple[int, list[int], list[Tensor]]] = []
        for number, parents in recording.history.parents.items():
            parameters = [slots[n].value for n in parents if slots[n].role is SlotRole.PARAMETER]
            others = [n for n in parents if slots[n].role is not SlotRole.PARAMETER]
            with torch.enable_grad():
                anchors = [_add_spent_history(torch.empty(0, device="cpu"), parameters)] if parameters else []
            self._parents.append((number, others, anchors))

    def materialize(self) -> None:
        """Turn each kept placeholder into a real tensor."""
        tape = self._tape
        transcript, recording, values = tape.transcript, tape.recording, tape.values
        real = self._copy_outputs()
        with torch.enable_grad():
            for number in self._aliases:
                slot, form = transcript.slots[number], recording.forms[number]
                x = tape.inputs.bound.get(slot.base, values[slot.base])
                x = x if form.requires_grad else x.detach()
                real[number] = x.as_strided(form.shape, form.stride, x.storage_offset() + slot.offset)
            for number, others, anchors in self._parents:
                real[number] = _add_spent_history(real[number], anchors + [real.get(n, values[n]) for n in others])
        for index, call in recording.history.branches.items():
            with repeat_draws(tape.states.get(index)):
                result = call.play({n: real.get(n, values[n]) for n in iter_slots(call.arguments)})
            for number, x in iter_results(call.result, result):
                if real.setdefault(number, x) is x:
                    tape.exports.share(number, x)
        for number, x in tape.inputs.pending.items():
            fill(x, real[number])
        for number in transcript.kept:
            tape.placeholders.hand_over(number, real[number])
        tape.placeholders.renew_marked()

    def _copy_outputs(self) -> dict[int, Any]:
        tape = self._tape
        recording = tape.recording
        real = {number: recording.outputs[number].clone() for number in self._clones}
        for length, offsets in self._groups:
            storage = recording.outputs[next(iter(offsets))].new_empty(length)
            for number, offset in offsets.items():
                form = recording.forms[number]
                view = storage.as_strided(form.shape, form.stride, offset)
                real[number] = copy_values_(view, recording.outputs[number]).detach()
        for number in self._exported:
            real[number] = tape.exports.export(tape.transcript.slots[number].base, recording.output_views[number])
        for number in tape.inputs.pending:
            real[number] = tape.inputs.bound[number]
        return real


def _add_spent_history(x: Tensor, parents: Sequence[Tensor]) -> Tensor:
    """Return an alias of ``x`` whose node raises in any backward pass toward the ``parents``, and holds no memory."""
    result: Tensor = DelayedError(SECOND_BACKWARD, 1 + len(parents))(x, *parents)[0]
    return result
