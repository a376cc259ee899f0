"""Temporarily wrap methods and calls of the user's objects.

Calls of a module are wrapped in the slot that `nn.Module.compile` uses. Unlike a forward hook, it is left out when the
module is copied or saved.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator
from types import MethodType
from typing import Any, ParamSpec, TypeVar, cast

import torch
from torch import nn

from manyhands._internal.torch_compat import (
    CALL_OVERRIDE,
    call_override,
    hide_call_override_from_torchscript,
    plain_call,
)

P = ParamSpec("P")
R = TypeVar("R")

_ABSENT = object()


@contextlib.contextmanager
def patch_attribute(owner: Any, name: str, value: Any) -> Iterator[None]:
    """Set an attribute of ``owner`` inside the context. It is not restored if other code has wrapped it meanwhile."""
    attributes = vars(owner)
    before = attributes.get(name, _ABSENT)
    attributes[name] = value
    try:
        yield
    finally:
        if attributes.get(name) is value:
            del attributes[name]
            if before is not _ABSENT:
                attributes[name] = before


def disable_compile_tracing(function: Callable[P, R]) -> Callable[P, R]:
    """Keep `torch.compile` from tracing ``function``, without loading the compiler for scripts that do not use it."""

    @functools.wraps(function)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> R:
        if torch.compiler.is_compiling():
            return cast(R, torch.compiler.disable(function)(*args, **kwargs))  # type: ignore[no-untyped-call]
        return function(*args, **kwargs)

    return wrapper


def wrap_module_call(module: nn.Module, handle: Callable[..., Any]) -> contextlib.AbstractContextManager[None]:
    """Route ``module(…)`` to ``handle(call, …)`` inside the context; ``call`` is the module's previous call."""
    return _override_call(module, _CallWrapper(call_override(module) or plain_call(module), handle))


def notify_before_call(module: nn.Module, notify: Callable[[], None]) -> contextlib.AbstractContextManager[None]:
    """Call ``notify()`` before each ``module(…)`` inside the context."""
    return _override_call(module, _CallNotifier(call_override(module) or plain_call(module), notify))


@contextlib.contextmanager
def _override_call(module: nn.Module, wrapper: _CallWrapper) -> Iterator[None]:
    def get_state() -> dict[str, Any]:
        state = type(module).__getstate__(module)  # type: ignore[no-untyped-call]
        return {name: value for name, value in state.items() if name not in (CALL_OVERRIDE, "__getstate__")}

    hide_call_override_from_torchscript()
    with contextlib.ExitStack() as stack:
        stack.enter_context(patch_attribute(module, CALL_OVERRIDE, wrapper))
        # These pickle the slot, which `torch.load` would reject as an unknown global.
        if type(module) in (nn.LSTM, nn.GRU, nn.RNN):
            stack.enter_context(patch_attribute(module, "__getstate__", get_state))
        yield


class _CallWrapper:
    """A replacement for a module's call that passes the original call and its arguments to a handler."""

    def __init__(self, call: Callable[..., Any], handle: Callable[..., Any]) -> None:
        self._call = call
        self._handle = handle

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_compiling():
            return self._call(*args, **kwargs)
        return self._handle(self._call, *args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        """Copy and pickle as None: recurrent and parametrized modules copy the slot, and would call the original."""
        return type(None), ()


class _CallNotifier(_CallWrapper):
    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        if not torch.compiler.is_compiling():
            self._handle()
        return self._call(*args, **kwargs)


@contextlib.contextmanager
def wrap_method(owner: Any, name: str, handle: Callable[..., Any]) -> Iterator[None]:
    """Intercept calls of an object's method inside the context; ``handle`` gets the original and the arguments.

    The attribute stays a bound method, as schedulers require.
    """
    method = getattr(owner, name)
    active = True

    @functools.wraps(getattr(type(owner), name))
    @disable_compile_tracing
    def wrapper(_: Any, /, *args: Any, **kwargs: Any) -> Any:
        return handle(method, *args, **kwargs) if active else method(*args, **kwargs)

    vars(wrapper).update({key: value for key, value in vars(method).items() if key != "__wrapped__"})
    try:
        with patch_attribute(owner, name, MethodType(wrapper, owner)):
            yield
    finally:
        active = False  # a scheduler that was made later still calls the wrapper
