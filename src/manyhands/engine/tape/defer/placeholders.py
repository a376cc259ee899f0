"""The tensors that deferred calls return, which compute themselves for any caller on any thread.

A placeholder is a plain tensor without memory. Torch's dispatcher hands us every operator on one, before autograd
sees it: from TorchScript, `torch.func`, an extension or another thread. Torch then computes the deferred calls, each
placeholder turns into its result, and the operator runs on those.
"""

import sys
import threading
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.signal_errors import unless_signaled
from manyhands._internal.torch_compat.compiler import hide_from_compiler
from manyhands._internal.torch_compat.modes import without_function_modes
from manyhands._internal.torch_compat.placeholders import (
    handle_deferred_operators,
    is_deferred_tensor,
    make_deferred_tensor,
    resize_deferred_tensors,
)
from manyhands._internal.torch_compat.tensors import (
    STORAGE_ID,
    count_storage_users,
    count_tensor_users,
    storage_id,
    swap_tensors,
)
from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.kernels.bindings.walker import Table, WalkerRow
from manyhands.engine.tape.ir.calls import TensorMetadata
from manyhands.engine.tape.ir.reasons import Cause, Reason

FOREIGN_USE = Reason("TorchScript, an extension or another thread uses a result of the step", Cause.COMPILED)
NO_VALUE = "This tensor has no value, because an error or an interrupt ended the accelerated step that computes it."
NO_HISTORY = (
    "An extension has used the history of a result that was not computed yet. Run this step without the native engine."
)
#: An unshared storage is used by its tensor and by its Python object.
UNSHARED = 2

#: Returns the method that lets torch compute the deferred calls, given a reason; None if its object is gone.
Computation = Callable[[], Callable[[Reason], None] | None]
#: For the storage of each placeholder, its computation, and afterwards its result if C++ still refers to it.
_sources: dict[weakref.ref[torch.UntypedStorage], Computation | Tensor] = {}
_UNMARKED: Sequence[tuple[Any, Any]] = (vars, {}), (weakref.getweakrefcount, 0), (type, Tensor)
_registration_lock = threading.RLock()  # workers may be threads, and torch rejects a second handler


def resolve(x: Any, reason: Reason = FOREIGN_USE) -> Any:
    """Return an argument with each placeholder in it computed."""
    if type(x) in (list, tuple):
        return type(x)(map(resolve, x))
    if not isinstance(x, Tensor) or not is_deferred_tensor(x):
        return x
    with without_function_modes():
        source = _sources.get(weakref.ref(x.untyped_storage()))
        if callable(source) and (leave_to_torch := source()) is not None:
            leave_to_torch(reason)
        if not is_deferred_tensor(x):
            return x
        result = _sources.get(weakref.ref(x.untyped_storage()))
        if not isinstance(result, Tensor):
            raise RuntimeError(NO_VALUE)
        return result if x.requires_grad else result.detach()


def _set_source(storage: torch.UntypedStorage, source: Computation | Tensor) -> None:
    # The callback of a `WeakKeyDictionary` runs Python, where the exception of a signal would be dropped.
    _sources[weakref.ref(storage, _sources.pop)] = source


@hide_from_compiler
def _run_operator(func: Any, /, *args: Any, **kwargs: Any) -> Any:
    with without_function_modes():
        return func(*resolve(args), **{name: resolve(x) for name, x in kwargs.items()})


def make_placeholder(form: TensorMetadata, computation: Computation) -> Tensor:
    """Return a new placeholder."""
    with _registration_lock:
        handle_deferred_operators(_run_operator)
    error = NO_HISTORY if form.requires_grad else ""
    x = make_deferred_tensor(form.shape, form.stride, form.dtype, device=form.device, error=error)
    _set_source(x.untyped_storage(), computation)
    return x


def can_be_replaced(x: Tensor) -> bool:
    """Return whether a tensor can turn into a placeholder, which a weak reference in C++ prevents."""
    try:
        swap_tensors(x, x)
    except unless_signaled(RuntimeError):
        return False
    return True


def fill(placeholder: Tensor, result: Tensor) -> bool:
    """Turn ``placeholder`` into ``result``; return whether ``result`` has become a placeholder that may be reused."""
    storage = placeholder.untyped_storage()
    try:
        swap_tensors(placeholder, result)
    except unless_signaled(RuntimeError):  # a profiler or a tracer refers to it weakly
        _set_source(storage, result)
        return False
    if count_tensor_users(result) == 1 and count_storage_users(getattr(storage, STORAGE_ID)) == UNSHARED:
        return True
    _set_source(storage, placeholder)
    return False


class PlaceholderPool:
    """The placeholders of one recorded step, which are in ``values`` at the slots of ``forms``.

    Making one takes longer than most calls, so one is used again if nothing could tell it from a new one.
    """

    #: Returns whether nothing refers to the results that `expect_dropped` has got.
    are_dropped: Table

    def __init__(self, forms: dict[int, TensorMetadata], values: list[Any], computation: Computation) -> None:
        self.forms = forms
        self._slots = values
        self._computation = computation
        self._storage_ids = [0] * len(values)
        #: The `storage_id` of each placeholder.
        self.storages: set[int] = set()
        self._dropped: list[int] = []

    def renew(self, number: int, placeholder: Tensor | None = None) -> None:
        """Put a placeholder into a slot, by default a new one."""
        if placeholder is None:
            placeholder = make_placeholder(self.forms[number], self._computation)
        self._slots[number] = placeholder
        self.storages.discard(self._storage_ids[number])
        self._storage_ids[number] = storage_id(placeholder)
        self.storages.add(self._storage_ids[number])

    def resize(self, groups: Sequence[tuple[list[int], TensorMetadata]]) -> None:
        """Give the placeholders of each group of slots another shape. None may have been handed out."""
        for numbers, form in groups:
            self.forms |= dict.fromkeys(numbers, form)
        resize_deferred_tensors((map(self._slots.__getitem__, numbers), *form[:2]) for numbers, form in groups)

    def hand_over(self, number: int, result: Tensor) -> Tensor:
        """Turn a slot's placeholder into ``result`` and return it. The slot gets another placeholder."""
        placeholder: Tensor = self._slots[number]
        if fill(placeholder, result):
            self._slots[number] = result
            return placeholder
        self.renew(number)
        return result if is_deferred_tensor(placeholder) else placeholder

    def exchange(self, other: PlaceholderPool, number: int) -> None:
        """Exchange a slot's placeholder with that of another recorded step."""
        ours = self._slots[number]
        self.renew(number, other._slots[number])
        other.renew(number, ours)

    def expect_dropped(self, numbers: list[int]) -> None:
        """Note the slots whose results the loop no longer refers to at backward."""
        self._dropped = numbers
        dropped, storages = (w.each(x.__getitem__, numbers) for x in (self._slots, self._storage_ids))
        counts = w.list_of(w.each(sys.getrefcount, dropped), w.each(count_storage_users, storages))
        self.are_dropped = w.make_table("are_dropped", [], w.equal(counts, w.make_table("count", [], counts)()))

    def plan_renewal(self) -> WalkerRow:
        """Return the row that replaces dropped placeholders with an attribute, a weak reference or another class."""
        dropped, count = w.local("dropped"), len(self._dropped)
        are_plain = [w.yields(read, dropped, [value] * count) for read, value in _UNMARKED]
        load = w.let(dropped, w.each(self._slots.__getitem__, self._dropped))
        return w.any_of(w.all_of(load, *are_plain), w.call(self._renew_marked))

    def _renew_marked(self) -> None:
        for number in self._dropped:
            if any(read(self._slots[number]) != value for read, value in _UNMARKED):
                self.renew(number)
