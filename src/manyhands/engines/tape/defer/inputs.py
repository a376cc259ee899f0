"""Binds the tensors that enter a replayed step to the copies that its program reads.

An input is copied when a call first gets it, and compared with its copy at each later use and at backward. What the
program writes to one is copied back before the call returns. So no input is read late, and none is ever stale.
"""

from __future__ import annotations

import collections
import contextlib
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.graph import increment_version

from manyhands._internal.torch_compat import (
    get_hook_tables,
    has_storage,
    is_deferred_tensor,
    make_kind_check,
    make_layout_check,
    set_tensor_versions,
    storage_id,
    swap_tensors,
    tensor_version,
    view_base,
)
from manyhands.engines.tape.compile.arena import Arena
from manyhands.engines.tape.defer.placeholders import Computation, can_be_replaced, fill, make_placeholder
from manyhands.engines.tape.defer.recovery import Edit
from manyhands.engines.tape.ir import memory
from manyhands.engines.tape.ir.calls import TensorMetadata, Transcript, TranscriptCall, copy_values_
from manyhands.engines.tape.ir.memory import END_OF_TABLE, encode_block
from manyhands.engines.tape.ir.reasons import Cause, Reason

CHANGED_INPUT = Reason("an input is changed in place before backward", Cause.EARLY_EDIT)
#: Torch copies larger inputs, on all threads.
MAX_SERIAL_COPY_B = 2**18


def is_plain_input(x: Any) -> bool:
    """Return whether ``x`` is an ordinary dense tensor on the CPU. Those of inference mode count only inside it."""
    is_dense = type(x) in (Tensor, nn.Parameter) and x.is_cpu and x.layout is torch.strided and not x.is_nested
    if not is_dense or not has_storage(x) or x.is_conj() or x.is_neg() or is_deferred_tensor(x):
        return False
    return torch.is_inference_mode_enabled() or not x.is_inference()


def get_version(x: Tensor) -> int:
    """Return the number of changes of ``x`` in place; zero if it was made in inference mode, which counts none."""
    return 0 if x.is_inference() else tensor_version(x)


def has_special_gradient(x: Tensor) -> bool:
    """Return whether a tensor has a gradient hook or retains its gradient, or only seems to require gradients, as a
    view from under ``no_grad`` does.
    """
    if not x.requires_grad:
        return False
    base = view_base(x)
    return any(get_hook_tables(x)) or x.retains_grad or (base is not None and base.requires_grad and x.is_leaf)


class _Input:
    """One input slot. ``copy`` is the program's; ``initial`` has the values that it had when it was bound."""

    def __init__(self, x: Tensor, copy: Tensor, *, is_written: bool) -> None:
        self.requires_grad = x.requires_grad
        self.is_written = is_written
        self.copy = copy
        self.initial = TensorMetadata.of(x).allocate() if is_written else copy
        self.address = copy.data_ptr()
        #: Zero if it is empty, or has gaps.
        self.block_B = self.capacity_B = memory.measure_block_B(x) or 0
        self.form: TensorMetadata | None = None  # once it differs from the logged one
        self.is_small = 0 < self.block_B <= MAX_SERIAL_COPY_B
        #: What follows its own block in the table that binds it.
        self.further_blocks = (
            is_written * encode_block(self.address, self.initial.data_ptr(), self.block_B) + END_OF_TABLE
        )


class StepInputs:
    """The inputs of one recorded step, at first the ``logged`` ones. Their copies lie in a shared arena."""

    def __init__(
        self,
        transcript: Transcript,
        logged: Mapping[int, Tensor],
        arena: Arena,
        computation: Computation,
        *,
        parameter_storages: set[int],
        is_inference: bool,
    ) -> None:
        self._version = get_version if is_inference else tensor_version
        self._transcript = transcript
        self._computation = computation
        self._parameter_storages = parameter_storages
        self._copy_blocks = memory.load_copying()
        self._differ = memory.load_comparison()
        sizes_B = {number: size_B for number, x in logged.items() if (size_B := memory.measure_block_B(x))}
        storages = dict(zip(sizes_B, arena.divide(list(sizes_B.values())), strict=True))
        self._inputs: dict[int, _Input] = {}
        self._has_form, self._has_kind = {}, {}
        #: What the inputs whose sizes change have to be in this step, and the slots whose copies have moved since.
        self.forms: dict[int, TensorMetadata] = {}
        self.moved: set[int] = set()
        for number, x in logged.items():
            copy = (
                memory.view_storage(storages[number], x, 0) if number in storages else TensorMetadata.of(x).allocate()
            )
            x = x.detach() if number in transcript.gaining_history else x
            self._inputs[number] = _Input(x, copy, is_written=number in transcript.written)
            with torch.inference_mode(is_inference):
                self._has_form[number] = make_layout_check([x])
                self._has_kind[number] = make_kind_check(x)
        #: The tensors from which the program reads.
        self.copies = {number: entry.copy for number, entry in self._inputs.items()}
        #: Their values at the start of the step.
        self.initial = {number: entry.initial for number, entry in self._inputs.items()}
        #: The bytes of the copies outside the arena.
        self.own_B = sum(x.nbytes for n, x in logged.items() if n not in storages or n in transcript.written)
        #: The tensors of this step, their ids, their storages, and those that it writes.
        self.bound: dict[int, Tensor] = {}
        self.ids: set[int] = set()
        self.storages: set[int] = set()
        self.written_storages: set[int] = set()
        #: The user's objects that are placeholders until they get their history; `bound` has their memory.
        self.pending: dict[int, Tensor] = {}
        # By slot, in the order of `bound`.
        self._versions: dict[int, int] = {}
        self._addresses: dict[int, int] = {}
        self._blocks: dict[int, bytes] = {}

    def has_form(self, number: int, x: Tensor) -> bool:
        """Return whether ``x`` has the type and layout that a slot takes in this step."""
        if (form := self.forms.get(number)) is None:
            return self._has_form[number](x)
        return self._has_kind[number](x) and x.shape == form.shape and x.stride() == form.stride

    def accepts(self, number: int, new: Mapping[int, Any], current: StepInputs) -> bool:
        """Return whether one of a call's ``new`` inputs fits its slot, beside those that ``current`` has bound."""
        x, entry = new[number], self._inputs[number]
        if not self.has_form(number, x):
            return False
        if entry.is_written:
            storage = storage_id(x)
            if storage in current.storages or storage in self._parameter_storages:
                return False
            for other, y in new.items():
                if other != number and other in self._inputs and storage_id(y) == storage:
                    return False
            return number not in self._transcript.gaining_history or (view_base(x) is None and can_be_replaced(x))
        if current.written_storages and storage_id(x) in current.written_storages:
            return False
        if entry.requires_grad:
            is_repeated = id(x) in current.ids or list(map(id, new.values())).count(id(x)) > 1
            return (
                x.is_leaf == self._transcript.slots[number].value.is_leaf
                and not has_special_gradient(x)
                and not is_repeated
            )
        return True

    def bind(self, number: int, x: Tensor, initial: Tensor | None = None) -> None:
        """Copy ``x`` for the program. If the step has written to it already, ``initial`` has its earlier values."""
        entry = self._inputs[number]
        if (form := self.forms.get(number)) is not entry.form:
            entry = self._resize(number, x, form)
        self.bound[number] = x
        self.ids.add(id(x))
        self._versions[number] = self._version(x)
        address = self._addresses[number] = x.data_ptr()
        if entry.block_B:
            self._blocks[number] = encode_block(address, entry.address, entry.block_B)
        if entry.is_small and initial is None:
            self._copy_blocks(self._blocks[number] + entry.further_blocks)
        else:
            copy_values_(entry.copy, x.detach())
            if entry.is_written:
                copy_values_(entry.initial, entry.copy if initial is None else initial)
        self.storages.add(storage := storage_id(x))
        if entry.is_written:
            self.written_storages.add(storage)

    def _resize(self, number: int, x: Tensor, form: Any) -> _Input:
        """Give the copy of a slot the sizes of ``x``, in its present memory if that has room."""
        entry = self._inputs[number]
        size_B = memory.measure_block_B(x)
        if size_B and size_B <= entry.capacity_B and not entry.is_written:
            entry.copy.as_strided_(form.shape, form.stride)
            entry.block_B, entry.is_small = size_B, size_B <= MAX_SERIAL_COPY_B
        else:
            with torch.inference_mode(False):
                entry = self._inputs[number] = _Input(x, form.allocate(), is_written=entry.is_written)
            self.copies[number], self.initial[number] = entry.copy, entry.initial
            self.moved.add(number)
        entry.form = form
        return entry

    def are_unchanged(self, numbers: Iterable[int]) -> bool:
        """Return whether only the step has written to these inputs since they were bound."""
        for number in numbers:
            x = self.bound[number]
            if self._version(x) != self._versions[number] or x.data_ptr() != self._addresses[number]:
                return False
            if block := self._blocks.get(number):
                is_equal = not self._differ(block + END_OF_TABLE)
            else:
                ours, theirs = self.copies[number].contiguous(), x.detach().contiguous()
                is_equal = memory.are_bytes_equal(ours.data_ptr(), theirs.data_ptr(), min(ours.nbytes, theirs.nbytes))
            if not is_equal:
                return False
        return True

    def are_all_unchanged(self) -> bool:
        """Return whether only the step has written to its inputs, in one native call if none has gaps."""
        tensors = self.bound.values()
        return (
            [*map(self._version, tensors)] == [*self._versions.values()]
            and [*map(Tensor.data_ptr, tensors)] == [*self._addresses.values()]
            and not self._differ(b"".join(self._blocks.values()) + END_OF_TABLE)
            and self.are_unchanged(self.bound.keys() - self._blocks.keys())
        )

    def commit(self, call: TranscriptCall) -> None:
        """Apply a call's changes of inputs, which the program has computed, to the user's tensors."""
        self.copy_back(call.writes)
        for number in call.increments:
            increment_version(self.bound[number])
            self._versions[number] = self._version(self.bound[number])
        for number in call.gives_history:
            self.defer_history(number)

    def copy_back(self, numbers: Iterable[int]) -> None:
        """Copy the program's values to those of these slots that are bound inputs."""
        table = END_OF_TABLE
        for number in numbers:
            if number in self._blocks:
                entry = self._inputs[number]
                table = encode_block(entry.address, self._addresses[number], entry.block_B) + table
            elif number in self.bound:
                copy_values_(self.bound[number].data, self.copies[number])
        self._copy_blocks(table)

    def defer_history(self, number: int) -> None:
        """Turn an input into a placeholder, since values with gradients have been written into it."""
        x = self.bound[number]
        other = make_placeholder(TensorMetadata.of(x)._replace(requires_grad=True), self._computation)
        swap_tensors(x, other)
        self.bound[number] = other.detach() if other.requires_grad else other
        self.pending[number] = x

    def rewind(self) -> None:
        """Undo the program's changes of its copies."""
        for number in self._transcript.written & self.bound.keys():
            copy_values_(self.copies[number], self.initial[number])

    def take_over(self, other: StepInputs) -> None:
        """Bind the inputs of another recording of the step in progress."""
        for number, x in other.bound.items():
            self.bind(number, x, other.initial[number])
        self.pending |= other.pending

    @contextlib.contextmanager
    def undo_writes(self, calls: Iterable[TranscriptCall]) -> Iterator[dict[int, Edit]]:
        """Undo the writes of these ``calls`` to the user's tensors, so that torch can repeat them inside the context.

        Yield the edits that others have made, by slot. These hold afterwards.
        """
        increments = collections.Counter(number for call in calls for number in call.increments)
        edits = {}
        edited_values = []
        for number, x in list(self.bound.items()):
            entry = self._inputs[number]
            is_changed = not self.are_unchanged([number])
            if number in self.pending:
                fill(self.pending[number], x)
                x = self.pending[number]
            is_written = number in self._transcript.written
            if is_changed:
                edits[number] = Edit(x, None if is_written else entry.copy, self._version(x) != self._versions[number])
            if is_written:
                edited_values += [(x, x.clone())] if is_changed else []
                copy_values_(x.data, entry.initial)
            if is_written and not x.is_inference():
                set_tensor_versions((x,), (self._versions[number] - increments[number],))
        try:
            yield edits
        finally:
            for x, values in edited_values:
                copy_values_(x.data, values)

    def reset(self) -> None:
        """Release this step's tensors."""
        for table in (self.bound, self.pending, self._versions, self._addresses, self._blocks):
            table.clear()
        for members in (self.ids, self.storages, self.written_storages):
            members.clear()
