"""Lets a custom `autograd.Function` be one call of a step, if its ``forward`` and ``backward`` only compute.

Their Python then runs only while the step is logged, recorded or checked, which nothing can notice.
"""

import contextlib
import inspect
import threading
import weakref
from collections.abc import Sequence
from typing import Any

from torch import Tensor, nn
from torch.autograd import Function

from manyhands._internal.torch_compat.autograd import FUNCTION_APPLY
from manyhands.engine.tape.ir.calls import Transcript, iter_slots
from manyhands.engine.tape.ir.purity import Binding, Impure, Inspection, is_constant
from manyhands.engine.tape.ir.reasons import Cause, Reason, UnrecordableStep

CUSTOM_FUNCTION = Reason("the step uses a custom autograd.Function", Cause.CUSTOM_FUNCTION)
ALIASING_FUNCTION = Reason("a custom autograd.Function returns an argument instead of its clone")
SEES_MISSING = Reason("a custom autograd.Function asks which results have gradients", Cause.CUSTOM_FUNCTION)
CHANGED_VARIABLE = Reason("a variable of a custom autograd.Function changes before the backward pass")
#: Each value of a variable needs programs of its own, so a function is left to torch after this many.
MAX_VERSIONS = 8
#: A pure function keeps its class alive, so all are forgotten at this number.
MAX_FUNCTIONS = 256
_TENSORS = Tensor, nn.Parameter


class _Application(threading.local):
    #: Whether this thread is inside a `PureFunction`.
    is_active = False


application = _Application()


class PureFunction:
    """Stands for ``kind.apply`` with the present values of the variables that it reads. Raises `Impure`."""

    #: Whether it has turned out to need torch after all.
    is_declined = False

    def __init__(self, kind: Any, version: int) -> None:
        self.kind, self.version = kind, version
        self.__name__ = f"{kind.__name__}.apply"
        default = inspect.getattr_static(Function, "setup_context")
        self.has_setup = inspect.getattr_static(kind, "setup_context") is not default
        if inspect.getattr_static(kind, "vjp") is not inspect.getattr_static(Function, "vjp"):
            raise Impure
        forward = Inspection()
        forward.add_method(kind, "forward", has_context=not self.has_setup, may_store=True)
        if self.has_setup:
            forward.add_method(kind, "setup_context", has_context=True, may_store=True)
        backward = Inspection(frozenset(forward.stored))
        backward.add_method(kind, "backward", has_context=True)
        self._bindings = *forward.bindings, *backward.bindings
        self._variables = [x for x in forward.bindings if x.write]
        #: Whether its backward pass reads variables, and whether that fails once the graph is freed.
        self.reads_late = any(x.write for x in backward.bindings)
        self.saves = "saved_tensors" in backward.loaded
        #: Whether its backward pass may get None for a result, where it would otherwise get zeros.
        self.sees_missing = "set_materialize_grads" in forward.loaded

    def is_current(self) -> bool:
        """Return whether all names that it reads mean what they did."""
        return all(map(Binding.holds, self._bindings))

    def require_current(self) -> None:
        """Before a backward pass, raise `UnrecordableStep` unless it `is_current`."""
        if not self.is_current():
            raise UnrecordableStep(CHANGED_VARIABLE)

    def __call__(self, *args: Any) -> Any:
        """Compute the call in torch."""
        return self.apply(self.kind, args)

    def apply(self, kind: type, args: Sequence[Any]) -> Any:
        """Apply a class that calls these methods. A deferred call gets the earlier values of its variables."""
        application.is_active = True
        try:
            if all(map(Binding.holds, self._variables)):
                return FUNCTION_APPLY.__get__(None, kind)(*args)
            with contextlib.ExitStack() as stack:
                for value, read, write in self._variables:
                    assert write is not None
                    stack.callback(write, read())
                    write(value)
                return FUNCTION_APPLY.__get__(None, kind)(*args)
        finally:
            application.is_active = False


_known: weakref.WeakKeyDictionary[type, PureFunction | None] = weakref.WeakKeyDictionary()


def find_pure_function(kind: type, args: Sequence[Any]) -> PureFunction | None:
    """Return what stands for ``kind.apply`` on these arguments, or None if its Python has to run."""
    if kind not in _known:
        if len(_known) >= MAX_FUNCTIONS:
            _known.clear()
        _known[kind] = _inspect(kind, 1)
    if (function := _known[kind]) is None or function.is_declined:
        return None
    if not function.is_current():
        function = _known[kind] = _inspect(kind, function.version + 1)
    return function if all(type(x) in _TENSORS or is_constant(x) for x in args) else None


def find_aliases(transcript: Transcript) -> dict[int, int]:
    """Return the slots that only look like views, each with the position of the pure function that gives its gradient.

    A function that returns an argument shares that memory, but its backward pass may be anything.
    """
    slots, found = transcript.slots, dict[int, int]()
    for position, call in enumerate(transcript.calls):
        for number in iter_slots([call.result]) if call.computes else ():
            base = slots[number].base
            if base < 0 or (base == number >= call.first_slot) or not slots[number].value.requires_grad:
                continue
            if isinstance(call.func, PureFunction):
                found[number] = position
            elif sources := [found[n] for n in iter_slots(call.arguments) if n in found and slots[n].base == base]:
                found[number] = sources[0]
    return found


def _inspect(kind: type, version: int) -> PureFunction | None:
    if version > MAX_VERSIONS or kind.__module__.startswith("torch."):  # torch's own only make nodes to hook
        return None
    try:
        return PureFunction(kind, version)
    except Impure:
        return None
