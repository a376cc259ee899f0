"""Turns the placeholder tensors that the training loop keeps after backward into real ones, with torch's strides and
aliasing.
"""

from __future__ import annotations

import collections
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.torch_compat import DelayedError, swap_tensors
from manyhands.engines.tape.calls import SlotRole, TensorMetadata, Transcript, copy_values_
from manyhands.engines.tape.ir import UnrecordableStep

SECOND_BACKWARD = (
    "Trying to backward through the graph a second time. Specify retain_graph=True in the first call of backward()."
)


class RetainedOutputs:
    """The results of a replayed step that the loop keeps after backward; the program leaves them in ``sources``."""

    def __init__(self, transcript: Transcript, sources: Mapping[int, Tensor]) -> None:
        slots, forms = transcript.slots, transcript.kept
        groups = collections.defaultdict(list)
        for number in forms:
            groups[slots[number].base].append(number)
        self._clones: list[tuple[int, Tensor]] = []
        self._groups: list[
            tuple[int, list[tuple[int, TensorMetadata, int, Tensor]]]
        ] = []  # each with its storage's length
        self._aliases: list[tuple[int, TensorMetadata, int, int]] = []  # slot, form, base, offset
        for base, numbers in groups.items():
            if any(forms[n].dtype is not slots[base].value.dtype for n in numbers):
                raise UnrecordableStep("the loop keeps a view with another dtype")
            if slots[base].role is not SlotRole.RESULT:
                if base in transcript.written and any(forms[n].requires_grad for n in numbers):
                    raise UnrecordableStep("the loop keeps a view of an input that the step has changed")
                self._aliases += [(n, forms[n], base, slots[n].offset) for n in numbers]
            elif len(numbers) == 1 and sources[numbers[0]].clone().stride() == forms[numbers[0]].stride:
                self._clones.append((numbers[0], sources[numbers[0]]))
            else:
                start = min(slots[n].offset for n in numbers)
                members = [(n, forms[n], slots[n].offset - start, sources[n]) for n in numbers]
                self._groups.append(
                    (max(offset + _count_spanned_elements(form) for _, form, offset, _ in members), members)
                )
        self._gaining_history = sorted(transcript.gaining_history)
        self._differentiable = [n for n in sources if forms[n].requires_grad]

    def materialize(self, values: list[Any]) -> None:
        """Turn each kept placeholder tensor into a real one in place, and put new placeholders into ``values``."""
        real = {number: source.clone() for number, source in self._clones}
        for length, members in self._groups:
            storage = torch.empty(length, dtype=members[0][1].dtype, device="cpu")
            for number, form, offset, source in members:
                real[number] = copy_values_(storage.as_strided(form.shape, form.stride, offset), source).detach()
        if self._differentiable:  # as after torch's backward, they have a history that cannot be used again
            leaves = [real[number].requires_grad_() for number in self._differentiable]
            with torch.enable_grad():
                results = DelayedError(SECOND_BACKWARD, len(leaves))(*leaves)
            real.update(zip(self._differentiable, results if len(leaves) > 1 else [results], strict=True))
        for number, form, base, offset in self._aliases:
            x = values[base] if form.requires_grad else values[base].detach()
            with torch.enable_grad():
                real[number] = x.as_strided(form.shape, form.stride, x.storage_offset() + offset)
        for x in map(values.__getitem__, self._gaining_history):
            with torch.enable_grad():
                swap_tensors(x, DelayedError(SECOND_BACKWARD, 1)(x.detach().requires_grad_()))
        for number, x in real.items():
            swap_tensors(values[number], x)
            values[number] = x


def _count_spanned_elements(form: TensorMetadata) -> int:
    """Return the number of elements from a tensor's first to its last."""
    return (
        0 if 0 in form.shape else 1 + sum((n - 1) * stride for n, stride in zip(form.shape, form.stride, strict=True))
    )
