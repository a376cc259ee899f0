"""Binds the tensors that enter a replayed step to the copies that its program reads.

An input is copied when a call first gets it, and compared with its copy at each later use and at backward. What the
program writes to one is copied back before the call returns. So no input is read late, and none is ever stale.
"""

import collections
import contextlib
import functools
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from types import SimpleNamespace
from typing import Any, NamedTuple

import torch
from torch import Tensor

from manyhands._internal.tensor_trees import is_plain_type
from manyhands._internal.torch_compat.autograd import get_hook_tables
from manyhands._internal.torch_compat.placeholders import is_deferred_tensor
from manyhands._internal.torch_compat.tensors import (
    STORAGE_ID,
    has_storage,
    increment_versions,
    is_zero_tensor,
    make_kind_check,
    make_layout_check,
    set_tensor_versions,
    storage_id,
    swap_tensors,
    tensor_version,
    view_base,
)
from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.kernels.bindings.walker import Table, WalkerRow
from manyhands.engine.tape.compile.arena import Arena
from manyhands.engine.tape.defer.placeholders import Computation, can_be_replaced, fill, make_placeholder
from manyhands.engine.tape.defer.recovery import Edit
from manyhands.engine.tape.ir import memory
from manyhands.engine.tape.ir.calls import TensorMetadata, Transcript, TranscriptCall, copy_values_, iter_slots
from manyhands.engine.tape.ir.memory import MAX_SERIAL_COPY_B
from manyhands.engine.tape.ir.reasons import Cause, Reason
from manyhands.engine.tape.ir.switches import use_autocast

CHANGED_INPUT = Reason("an input is changed in place before backward", Cause.EARLY_EDIT)
#: Up to this span, copying a column of a batch with its gaps takes less time than a call of torch.
MAX_GAPPED_B = 2**15


def is_plain_input(x: Any) -> bool:
    """Return whether ``x`` `is_plain_tensor` and lies on the CPU."""
    return is_plain_tensor(x) and bool(x.is_cpu)


def is_plain_tensor(x: Any) -> bool:
    """Return whether ``x`` is an ordinary dense tensor. Those of inference mode count only inside it."""
    is_dense = is_plain_type(type(x)) and x.layout is torch.strided and not x.is_nested
    if not is_dense or not has_storage(x) or x.is_conj() or x.is_neg() or is_zero_tensor(x) or is_deferred_tensor(x):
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


class StepInput:
    """One input slot. ``copy`` is the program's; ``initial`` has the values that it had when it was bound."""

    def __init__(self, x: Tensor, copy: Tensor, *, is_written: bool) -> None:
        self.requires_grad = x.requires_grad
        self.is_written = is_written
        self.form: TensorMetadata | None = None  # once it differs from the logged one
        #: Of the bound tensor.
        self.version = self.source = 0
        self.place(x, copy)

    def place(self, x: Tensor, copy: Tensor) -> None:
        """Take ``copy`` for tensors like ``x``."""
        self.copy = copy
        self.initial = TensorMetadata.of(x).allocate() if self.is_written else copy
        self.address, self.initial_address = copy.data_ptr(), self.initial.data_ptr()
        block_B = memory.measure_block_B(x)
        if block_B is None and not self.is_written:
            span_B = memory.count_spanned_elements(x.shape, x.stride()) * x.element_size()
            block_B = span_B if span_B <= MAX_GAPPED_B else None
        #: Zero if it is empty, or has gaps that are not copied with it.
        self.block_B = self.capacity_B = block_B or 0
        self.is_small = 0 < self.block_B <= MAX_SERIAL_COPY_B or not x.numel()

    def copy_large(self, x: Tensor) -> None:
        """Copy a tensor that is no small block."""
        for target in (self.copy, self.initial) if self.is_written else (self.copy,):
            if self.block_B:
                memory.copy_bytes(target, x, self.block_B)
            else:
                copy_values_(target, x.detach())

    def equals(self, x: Tensor) -> bool:
        """Return whether a tensor has the bytes of the copy."""
        if self.block_B and not self.is_small and x.data_ptr() and memory.are_bytes_equal(self.copy, x, self.block_B):
            return True
        ours, theirs = self.copy.contiguous(), x.detach().contiguous()
        return memory.are_bytes_equal(ours, theirs, min(ours.nbytes, theirs.nbytes))


def _plan_storage_id(x: WalkerRow) -> WalkerRow:
    return w.get(w.call(Tensor.untyped_storage, x), STORAGE_ID)


class InputTables(NamedTuple):
    """What can be done with a bound `StepInput` and its tensor. All inputs share these tables."""

    copy_in: Table
    is_unchanged: Table
    copy_back: Table
    has_form: Table


@functools.cache
def _load_tables(version: Callable[[Tensor], int]) -> InputTables:
    entry, x = w.argument(0), w.argument(1)
    own = w.fields(entry, StepInput)
    address, source, size_B = own.address, own.source, own.block_B
    keep_initial = w.when(own.is_written, w.copy(own.initial_address, source, size_B))
    is_small = own.is_small
    copy_small = w.do(w.copy(address, source, size_B), keep_initial)
    copy_in = w.do(
        w.set_(own.version, w.call(version, x)),
        w.set_(own.source, w.call(Tensor.data_ptr, x)),
        w.choose(is_small, copy_small, w.call(StepInput.copy_large, entry, x)),
    )
    is_unchanged = w.all_of(
        w.equal(w.call(version, x), own.version),
        w.equal(w.call(Tensor.data_ptr, x), source),
        w.any_of(w.all_of(is_small, w.same_bytes(address, source, size_B)), w.call(StepInput.equals, entry, x)),
    )
    by_torch = w.call(copy_values_, w.fields(x, Tensor).data, own.copy)
    rows = copy_in, is_unchanged, w.choose(size_B, w.copy(source, address, size_B), by_torch)
    tables = [*map(w.make_table, InputTables._fields, [("input", "x")] * len(rows), rows), plan_form_check()]
    return InputTables(*tables)


def plan_form_check() -> Table:
    """Return the table `InputTables.has_form`."""
    x, form, has_logged_form, has_kind = map(w.argument, range(4))
    layout = w.tuple_of(w.fields(x, Tensor).shape, w.call(Tensor.stride, x))
    fits = w.all_of(w.call(has_kind, x), w.equal(layout, w.item(form, slice(2))))
    names = "x", "form", "has_logged_form", "has_kind"
    return w.make_table("has_form", names, w.choose(form, fits, w.call(has_logged_form, x)))


class StepInputs:
    """The inputs of one recorded step, at first the ``logged`` ones. Their copies lie in a shared arena."""

    _entry_class = StepInput
    _load_tables = staticmethod(_load_tables)
    #: Whether `storages` has those of all bound tensors even if the step writes none.
    tracks_storages = False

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
        self._tables = self._load_tables(self._version)
        sizes_B = {number: size_B for number, x in logged.items() if (size_B := memory.measure_block_B(x))}
        storages = dict(zip(sizes_B, arena.divide(list(sizes_B.values())), strict=True))
        self._inputs: dict[int, StepInput] = {}
        self._has_form, self._has_kind = {}, {}
        #: What the inputs whose sizes change have to be in this step, and the slots whose copies have moved since.
        self.forms: dict[int, TensorMetadata] = {}
        self.moved: set[int] = set()
        # Torch's guards hold only under the autocast with which they were made: that of the first call on an input.
        calls = reversed(transcript.calls) if transcript.has_autocast else ()
        self._autocasts = {n: call.autocast for call in calls for n in iter_slots(call.arguments) if n in logged}
        for number, x in logged.items():
            copy = (
                memory.view_storage(storages[number], x, 0) if number in storages else TensorMetadata.of(x).allocate()
            )
            x = x.detach() if number in transcript.gaining_history else x
            self._inputs[number] = self._entry_class(x, copy, is_written=number in transcript.written)
            with torch.inference_mode(is_inference), use_autocast(self._autocasts.get(number), self._transcript.device):
                self._has_form[number] = make_layout_check([x])
                self._has_kind[number] = make_kind_check(x)
        #: The tensors from which the program reads.
        self.copies = {number: entry.copy for number, entry in self._inputs.items()}
        #: Their values at the start of the step.
        self.initial = {number: entry.initial for number, entry in self._inputs.items()}
        #: The bytes of the copies outside the arena.
        self.own_B = sum(x.nbytes for n, x in logged.items() if n not in storages or n in transcript.written)
        #: The tensors of this step, their ids, the storages that it writes, and all if it writes any.
        self.bound: dict[int, Tensor] = {}
        self.ids: set[int] = set()
        self.storages: set[int] = set()
        self.written_storages: set[int] = set()
        #: The user's objects that are placeholders until they get their history; `bound` has their memory.
        self.pending: dict[int, Tensor] = {}
        self._binders: dict[int, Table] = {}

    def has_form(self, number: int, x: Tensor) -> bool:
        """Return whether ``x`` has the type and layout that a slot takes in this step."""
        with use_autocast(self._autocasts.get(number), self._transcript.device):
            return bool(
                self._tables.has_form(x, self.forms.get(number), self._has_form[number], self._has_kind[number])
            )

    def plan_guards(self, new: Mapping[int, WalkerRow], current: Any, resized: Container[int]) -> Iterator[WalkerRow]:
        """Yield the guards that a call's ``new`` inputs fit their slots, beside those that ``current`` has bound."""
        bound = w.fields(current, StepInputs)
        for number, x in new.items():
            if number in resized:
                form = w.call(self.forms.get, number)
                yield w.call(self._tables.has_form, x, form, self._has_form[number], self._has_kind[number])
            else:
                yield w.call(self._has_form[number], x)
        for number, x in new.items():
            entry, storage = self._inputs[number], _plan_storage_id(x)
            others = (y for other, y in new.items() if other != number)
            if entry.is_written:
                shared = w.contains(bound.storages, storage), w.contains(self._parameter_storages, storage)
                yield w.none_of(*shared, *(w.equal(storage, _plan_storage_id(y)) for y in others))
                if number in self._transcript.gaining_history:
                    yield w.all_of(w.is_(w.call(view_base, x), None), w.call(can_be_replaced, x))
                continue
            if self._transcript.written:
                yield w.not_(w.contains(bound.written_storages, storage))
            if entry.requires_grad:
                yield w.is_(w.fields(x, Tensor).is_leaf, self._transcript.slots[number].value.is_leaf)
                yield w.none_of(w.contains(bound.ids, w.call(id, x)), w.call(has_special_gradient, x))
        if len(trained := [x for number, x in new.items() if self._inputs[number].requires_grad]) > 1:
            ids = w.local("ids")
            additions = [w.call(set.add, ids, w.call(id, x)) for x in trained]
            yield w.do(w.let(ids, w.call(set)), *additions, w.equal(w.call(len, ids), len(trained)))

    def plan_bind(self, number: int, x: WalkerRow, *, is_resized: bool = False) -> WalkerRow:
        """Return the row that copies ``x`` for the program."""
        entry = self._inputs[number]
        rows = []
        if is_resized:
            has_size = w.is_(w.call(self.forms.get, number), w.fields(entry, StepInput).form)
            rows.append(w.any_of(has_size, w.call(self._resize, number, x)))
        rows += (
            w.put(self.bound, number, x),
            w.call(self.ids.add, w.call(id, x)),
            w.call(self._tables.copy_in, entry, x),
        )
        if self._transcript.written or self.tracks_storages:
            rows.append(w.call(self.storages.add, _plan_storage_id(x)))
        if entry.is_written:
            rows.append(w.call(self.written_storages.add, _plan_storage_id(x)))
        return w.do(*rows)

    def bind(self, number: int, x: Tensor, initial: Tensor | None = None) -> None:
        """Copy ``x`` for the program. If the step has written to it already, ``initial`` has its earlier values."""
        if number not in self._binders:
            self._binders[number] = w.make_table("bind", ["x"], self.plan_bind(number, w.argument(0)))
        self._resize(number, x)
        self._binders[number](x)
        self.flush()
        if initial is not None and self._inputs[number].is_written:
            copy_values_(self.initial[number], initial)

    def _resize(self, number: int, x: Tensor) -> None:
        """Give the copy of a slot the sizes of ``x``, in its present memory if that has room."""
        entry, form = self._inputs[number], self.forms.get(number)
        if form is None or form is entry.form:
            return
        size_B = memory.measure_block_B(x)
        if size_B and size_B <= entry.capacity_B and not entry.is_written:
            entry.copy.as_strided_(form.shape, form.stride)
            entry.block_B, entry.is_small = size_B, size_B <= MAX_SERIAL_COPY_B
        else:
            with torch.inference_mode(False):
                entry.place(x, form.allocate())
            self.copies[number], self.initial[number] = entry.copy, entry.initial
            self.moved.add(number)
        entry.form = form

    def plan_unchanged(self, numbers: Iterable[int]) -> WalkerRow:
        """Return whether only the step has written to these inputs since they were bound."""
        return w.all_of(*(w.call(self._tables.is_unchanged, self._inputs[n], w.item(self.bound, n)) for n in numbers))

    def are_unchanged(self, numbers: Iterable[int]) -> bool:
        """Return what `plan_unchanged` would."""
        return all(self._tables.is_unchanged(self._inputs[n], self.bound[n]) for n in numbers)

    def plan_commit(self, call: TranscriptCall) -> Iterator[WalkerRow]:
        """Yield the rows that apply a call's changes of inputs, once computed, to the user's tensors."""
        for number in self._transcript.written.intersection(call.writes):
            entry, x = self._inputs[number], w.item(self.bound, number)
            yield from self._plan_copy_back(number, x)
            if number in call.increments:
                yield w.call(increment_versions, w.list_of(x))
                yield w.set_(w.fields(entry, StepInput).version, w.call(self._version, x))
        for number in call.gives_history:
            yield w.call(self.defer_history, number)

    def _plan_copy_back(self, number: int, x: WalkerRow) -> Iterator[WalkerRow]:
        yield w.call(self._tables.copy_back, self._inputs[number], x)

    def plan_before_run(self) -> WalkerRow | None:
        """Return the row that does what `flush` does, if copies can be put off."""
        return None

    def plan_after_forward(self) -> WalkerRow | None:
        """Return the row that applies the changes which `plan_commit` has put off, if there can be any."""
        return None

    def flush(self) -> None:
        """Complete the copies of all inputs that are bound."""

    def copy_back(self) -> None:
        """Copy the program's values to the bound inputs that it writes."""
        for number in self._transcript.written & self.bound.keys():
            self._tables.copy_back(self._inputs[number], self.bound[number])

    def defer_history(self, number: int) -> None:
        """Turn an input into a placeholder, since values with gradients have been written into it."""
        x = self.bound[number]
        other = make_placeholder(TensorMetadata.of(x)._replace(requires_grad=True), self._computation)
        swap_tensors(x, other)
        self.bound[number] = other.detach() if other.requires_grad else other
        self.pending[number] = x

    def rewind(self) -> None:
        """Undo the program's changes of its copies."""
        self.flush()
        for number in self._transcript.written & self.bound.keys():
            copy_values_(self.copies[number], self.initial[number])

    def describe_bound(self) -> SimpleNamespace:
        """Return the ``current`` for the guards of another recording, which may write inputs although this does not."""
        storages = {*map(storage_id, self.bound.values())}
        return SimpleNamespace(ids=self.ids, storages=storages, written_storages=self.written_storages)

    def take_over(self, other: StepInputs) -> None:
        """Bind the inputs of another recording of the step in progress."""
        other.flush()
        for number, x in other.bound.items():
            self.bind(number, x, other.initial[number])
        self.pending |= other.pending

    @contextlib.contextmanager
    def undo_writes(self, calls: Iterable[TranscriptCall]) -> Iterator[dict[int, Edit]]:
        """Undo the writes of these ``calls`` to the user's tensors, so that torch can repeat them inside the context.

        Yield the edits that others have made, by slot. These hold afterwards.
        """
        self.flush()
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
                edits[number] = Edit(x, None if is_written else entry.copy, self._version(x) != entry.version)
            if is_written:
                edited_values += [(x, x.clone())] if is_changed else []
                copy_values_(x.data, entry.initial)
            if is_written and not x.is_inference():
                set_tensor_versions((x,), (entry.version - increments[number],))
        try:
            yield edits
        finally:
            for x, values in edited_values:
                copy_values_(x.data, values)

    def plan_reset(self) -> WalkerRow:
        """Return the row that releases this step's tensors."""
        has_storages = self._transcript.written or self.tracks_storages
        of_writes = (self.pending, self.storages, self.written_storages) if has_storages else ()
        containers: list[Any] = [self.bound, self.ids, *of_writes]
        return w.do(*(w.call(x.clear) for x in containers))
