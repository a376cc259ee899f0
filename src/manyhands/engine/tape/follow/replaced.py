"""Finds the functions of torch that a script has replaced by its own, which keep a step with torch."""

import inspect
import threading
from types import FunctionType

import torch
from torch import Tensor

from manyhands.engine.kernels.bindings import library
from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.kernels.bindings.walker import Table, WalkerRow

_FUNCTIONS, _METHODS = vars(torch.nn.functional), vars(Tensor)
_DISPATCHED_METHODS = frozenset({*vars(Tensor.__mro__[1]), "norm", "split", "unflatten", "unique", "__rsub__"})
_DISPATCHED_METHODS -= {"as_subclass", "__new__"}


class _LastSearch(threading.local):
    #: Returns whether torch is as `find_replaced_function` has last seen it; and what that has found.
    is_as_searched: Table = staticmethod(bool)
    replaced = ""


_last = _LastSearch()


def find_replaced_function() -> str:
    """Return the name of a function or method of torch that a user has replaced, or an empty string.

    Torch hands a mode whatever has the function's name now, so a wrapper would run twice. One of the backward pass
    would not run at all.
    """
    if not _last.is_as_searched():
        functions = [(f"torch.nn.functional.{name}", x) for name, x in _FUNCTIONS.items() if name.islower()]
        methods = [(f"Tensor.{name}", x) for name, x in _METHODS.items() if name in _DISPATCHED_METHODS]
        functions.append(("torch.autograd.backward", torch.autograd.backward))
        if library.load():
            has_backward = w.is_(w.fields(torch.autograd).backward, torch.autograd.backward)
            is_same = w.all_of(w.hold_attributes([torch.nn.functional, Tensor]), has_backward)
            _last.is_as_searched = w.make_table("is_as_searched", [], is_same)
        _last.replaced = next((name for name, x in functions + methods if is_foreign(x)), "")
    return _last.replaced


def plan_replaced() -> WalkerRow:
    """Return `find_replaced_function` as a row."""
    return w.choose(w.call(w.fields(_last).is_as_searched), w.fields(_last).replaced, w.call(find_replaced_function))


def is_foreign(x: object) -> bool:
    """Return whether a function is a user's, rather than torch's or ours."""
    if isinstance(x, FunctionType):  # its ``__module__`` may be copied from the original
        return str(x.__globals__.get("__name__")).partition(".")[0] not in ("torch", "typing", "manyhands")
    return not inspect.isroutine(x) and not inspect.isclass(x) and callable(x)
