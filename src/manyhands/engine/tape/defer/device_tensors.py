"""Watches the inputs and parameters of a step on a GPU, whose bytes the host cannot compare without waiting.

Versions and addresses stand in for the bytes. What bypasses a version has to go through a torch call of the step's
thread, such as a write to ``x.data``, or has to get the address first. `DeviceInputs.watch_call` sees both for inputs,
and for parameters such a call ends the deferral like any other unexpected one. Memory that another library has is not
followed at all.
"""

import functools
import operator
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from torch import Tensor

from manyhands._internal.call_watch import get_function_name
from manyhands._internal.torch_compat.kernels import foreach_copy_
from manyhands._internal.torch_compat.modes import EagerDispatchMode
from manyhands._internal.torch_compat.tensors import has_storage, storage_id, tensor_version
from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.kernels.bindings.walker import WalkerRow
from manyhands.engine.tape.defer.inputs import InputTables, StepInput, StepInputs, plan_form_check
from manyhands.engine.tape.defer.recovery import Edit
from manyhands.engine.tape.defer.weights import StepWeights, is_exported
from manyhands.engine.tape.ir import memory
from manyhands.engine.tape.ir.calls import TensorMetadata, copy_values_
from manyhands.engine.tape.ir.instructions import flatten
from manyhands.engine.tape.trace.recorder import find_changed_arguments

#: These hand out the address of a tensor, through which an extension's kernel may write.
ADDRESS_CALLS = frozenset({"data_ptr", "storage", "untyped_storage", "__cuda_array_interface__", "__dlpack__"})


class _DeviceInput(StepInput):
    #: Whether a call outside the step may have written to the bound tensor.
    is_edited = False
    #: The list in which it waits to be copied with others, if it is a running statistic.
    waiting: list[tuple[StepInput, Tensor]] | None = None

    def place(self, x: Tensor, copy: Tensor) -> None:
        self.copy = copy
        self.initial = TensorMetadata.of(x).allocate() if self.is_written else copy
        self.is_simple = not (self.is_written or x.requires_grad or 0 in x.stride())

    def copy_in(self, x: Tensor) -> None:
        if self.waiting is not None:
            self.waiting.append((self, x))
            return
        for target in (self.copy, self.initial) if self.is_written else (self.copy,):
            copy_values_(target, x.detach())


@functools.cache
def _load_tables(version: Callable[[Tensor], int]) -> InputTables:
    entry, x = w.argument(0), w.argument(1)
    own = w.fields(entry, _DeviceInput)
    copy_in = w.do(
        w.set_(own.version, w.call(version, x)),
        w.set_(own.source, w.call(Tensor.data_ptr, x)),
        w.set_(own.is_edited, False),
        w.choose(own.is_simple, w.call(Tensor.copy_, own.copy, x), w.call(_DeviceInput.copy_in, entry, x)),
    )
    is_unchanged = w.all_of(
        w.equal(w.call(version, x), own.version), w.equal(w.call(Tensor.data_ptr, x), own.source), w.not_(own.is_edited)
    )
    rows = copy_in, is_unchanged, w.call(copy_values_, w.fields(x, Tensor).data, own.copy)
    tables = map(w.make_table, InputTables._fields, [("input", "x")] * len(rows), rows)
    return InputTables(*tables, plan_form_check())  # type: ignore[call-arg]


class DeviceInputs(StepInputs):
    """Copies an input when a call first gets it, in the order of the stream.

    BatchNorm's running statistics are many and small. They are copied together before the next launch, and copied back
    together when the forward pass ends. Any call that could see the difference is a part of the step.
    """

    _entry_class = _DeviceInput
    _load_tables = staticmethod(_load_tables)
    tracks_storages = True

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._waiting: list[tuple[StepInput, Tensor]] = []
        self._late = self._transcript.statistics
        self._written_late = sorted(self._late & self._transcript.written)
        for number in self._late:
            entry = self._inputs[number]
            assert isinstance(entry, _DeviceInput)
            entry.waiting, entry.is_simple = self._waiting, False

    def plan_before_run(self) -> WalkerRow:
        """Return the row that copies the waiting statistics."""
        return w.when(self._waiting, w.call(_copy_waiting, self._waiting))

    def plan_after_forward(self) -> WalkerRow:
        """Return the row that copies the statistics back. Their versions have been counted at their calls."""
        if not self._written_late:
            return w.do()
        targets = w.each(operator.attrgetter("data"), w.each(self.bound.__getitem__, self._written_late))
        return w.call(foreach_copy_, targets, [self.copies[number] for number in self._written_late])

    def _plan_copy_back(self, number: int, x: WalkerRow) -> Iterator[WalkerRow]:
        return iter(()) if number in self._late else super()._plan_copy_back(number, x)

    def flush(self) -> None:
        """Complete the copies of all inputs that are bound."""
        if self._waiting:
            _copy_waiting(self._waiting)

    def plan_reset(self) -> WalkerRow:
        """Return the row that releases this step's tensors."""
        return w.do(super().plan_reset(), w.call(self._waiting.clear))

    def watch_call(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Run a call that is no part of the step, and note the inputs to whose memory it may have written."""
        tensors = (x for x in flatten((*args, *kwargs.values())) if isinstance(x, Tensor) and has_storage(x))
        if not (shared := self.storages.intersection(map(storage_id, tensors))):
            return func(*args, **kwargs)
        self.flush()
        watch = _WriteWatch()
        try:
            with watch:
                return func(*args, **kwargs)
        finally:
            written = shared if get_function_name(func) in ADDRESS_CALLS else shared & watch.storages
            for number, x in self.bound.items() if written else ():
                entry: Any = self._inputs[number]
                entry.is_edited |= storage_id(x) in written


def _copy_waiting(waiting: list[tuple[StepInput, Tensor]]) -> None:
    written = [pair for pair in waiting if pair[0].is_written]
    targets = [entry.copy for entry, _ in waiting] + [entry.initial for entry, _ in written]
    foreach_copy_(targets, [x for _, x in waiting + written])
    waiting.clear()


class _WriteWatch(EagerDispatchMode):
    def __init__(self) -> None:
        super().__init__()
        self.storages: set[int] = set()

    def __torch_dispatch__(self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        changed = find_changed_arguments(func, args, kwargs or {})
        self.storages.update(storage_id(x) for x in changed if isinstance(x, Tensor) and has_storage(x))
        return func(*args, **(kwargs or {}))


class DeviceWeights(StepWeights):
    """Compares the versions and addresses of the parameters, and copies none."""

    def _plan(self) -> None:
        self.are_outdated |= any(map(is_exported, self._watched_list))
        self.tables[:] = [memory.END_OF_TABLE] * len(self._transcript.calls)
        self._planned_for = [(x.is_permanent, dict(x.arrays)) for x in self._distinct_exposures]

    def find_edits(self, used_slots: int) -> dict[int, Edit]:
        """Return the changes of the parameters among the first slots, which another thread has made."""
        pairs = zip(self._watched.items(), self._versions or (), strict=False)
        return {n: Edit(p, None, True) for (n, p), version in pairs if n < used_slots and tensor_version(p) != version}
