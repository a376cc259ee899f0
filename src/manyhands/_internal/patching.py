"""Temporarily wrap methods and calls of the user's objects.

The wrappers of modules are kept in a weak table by identity, so a copy of a module is plain however it was made. They
are called through the slot that `nn.Module.compile` uses. No wrapper keeps its object alive, unless its handler does.
"""

import contextlib
import functools
import threading
import weakref
from collections.abc import Callable, Iterator
from threading import get_ident
from types import FunctionType, MethodType
from typing import Any, cast

import torch
from torch import is_grad_enabled, nn
from torch.compiler import is_dynamo_compiling

from manyhands._internal.torch_compat.compiler import get_frame_compiler, hide_from_compiler, is_under_compiler
from manyhands._internal.torch_compat.contexts import is_profiling
from manyhands._internal.torch_compat.modules import CALL_OVERRIDE, has_members, plain_call
from manyhands._internal.torch_patches import Patch, exchange_attribute, patch_torch


@contextlib.contextmanager
def patch_attribute(owner: Any, name: str, value: Any) -> Iterator[None]:
    """Set an attribute of ``owner`` inside the context. It is not restored if other code has wrapped it meanwhile.

    For torch's own modules and classes use `patch_torch`.
    """
    before = exchange_attribute(owner, name, value)
    try:
        yield
    finally:
        if vars(owner).get(name) is value:
            exchange_attribute(owner, name, before)


def _patch_weakly(owner: Any, name: str, value: Any) -> contextlib.ExitStack:
    """Set an attribute until the result is closed, as `patch_attribute` does, without keeping ``owner`` alive."""
    reference = weakref.ref(owner)
    before = exchange_attribute(owner, name, value)

    def restore() -> None:
        if (alive := reference()) is not None and vars(alive).get(name) is value:
            exchange_attribute(alive, name, before)

    undo = contextlib.ExitStack()
    undo.callback(restore)
    return undo


def disable_compile_tracing[**P, R](function: Callable[P, R]) -> Callable[P, R]:
    """Keep `torch.compile` from tracing ``function``, without loading the compiler for scripts that do not use it."""

    @functools.wraps(function)
    @hide_from_compiler
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> R:
        if torch.compiler.is_compiling():
            return cast(R, torch.compiler.disable(function)(*args, **kwargs))  # type: ignore[no-untyped-call]
        return function(*args, **kwargs)

    return wrapper


def wrap_module_call(module: nn.Module, handle: Callable[..., Any], *, in_replays: bool = True) -> contextlib.ExitStack:
    """Route ``module(…)`` to ``handle(call, …)`` until the result is closed; ``call`` is the module's previous call.

    Without ``in_replays``, the `replaying_threads` may skip it unless they are being profiled, and compiled code does.
    """
    if (compiled := vars(module).get(CALL_OVERRIDE)) is not None:  # it hides the table, and is bound to this module
        return _patch_weakly(module, CALL_OVERRIDE, functools.partial(handle, compiled))
    if in_replays:
        vars(module).pop(CALL_OVERRIDE, None)  # that of `skip_wrappers`
        free_calls.pop(id(module), None)
    undo = contextlib.ExitStack()
    undo.callback(unpatch := weakref.finalize(module, patch_torch(nn.Module, CALL_OVERRIDE, _route_calls).close))
    unpatch.atexit = False
    for table in (_handlers, handlers_in_replays) if in_replays else (_handlers,):
        table.setdefault(id(module), []).append(handle)
        undo.callback(remove := weakref.finalize(module, _remove_handler, table, id(module), handle))
        remove.atexit = False
    return undo


def add_shortcut(module: nn.Module, call: Callable[..., Any]) -> contextlib.ExitStack:
    """Let ``call`` take the calls of a wrapped module until the result is closed, unless they are being compiled.

    It has to pass a call on to `get_wrapped_call` if that would reach one of the `handlers_in_replays`.
    """
    undo = contextlib.ExitStack()
    _shortcuts[id(module)] = call
    undo.callback(remove := weakref.finalize(module, _shortcuts.pop, id(module), None))
    remove.atexit = False
    return undo


def skip_wrappers(module: nn.Module, asks: Callable[[nn.Module, bool], bool] | None = None) -> Callable[[], None]:
    """Let a module's calls skip its shortcut and its wrappers, unless any is for replays; return what undoes that.

    With ``asks``, only those calls do for which that returns True, given the module and whether gradients are on.
    Otherwise the module gets torch's default for its slot, which `nn.Module.__getstate__` leaves out of copies.
    """
    key, reference = id(module), weakref.ref(module)
    if asks is not None:
        _skips[key] = asks
    elif key not in handlers_in_replays:
        vars(module).setdefault(CALL_OVERRIDE, None)

    def undo() -> None:
        _skips.pop(key, None)
        if (alive := reference()) is not None and vars(alive).get(CALL_OVERRIDE) is None:
            vars(alive).pop(CALL_OVERRIDE, None)

    return undo


def can_skip_wrappers() -> bool:
    """Return whether no other thread calls modules. Torch reads a module's slot twice, and fails if that was emptied
    meanwhile.
    """
    if others := _calling_threads - {get_ident()}:
        _calling_threads.difference_update(others - {thread.ident for thread in threading.enumerate()})
    return _calling_threads <= {get_ident()}


def get_wrapped_call(module: nn.Module) -> Callable[..., Any]:
    """Return what a call of ``module`` runs if it has no shortcut."""
    return _WRAPPED_CALL.__get__(module, _WrappedCall) or plain_call(module)


def watch_module_calls(notice: Callable[[nn.Module], None]) -> contextlib.ExitStack:
    """Pass each module that has parameters or children but no wrapper to ``notice`` before its call, until the result
    is closed. A wrapper that this adds gets that very call.
    """
    undo = patch_torch(nn.Module, CALL_OVERRIDE, _route_calls)
    _watchers.append(notice)
    undo.callback(_watchers.remove, notice)
    return undo


_watchers: list[Callable[[nn.Module], None]] = []
_shortcuts: dict[int, Callable[..., Any]] = {}
#: The handlers of each wrapped module by its `id`, the innermost first.
_handlers: dict[int, list[Callable[..., Any]]] = {}
handlers_in_replays: dict[int, list[Callable[..., Any]]] = {}
#: The threads whose torch calls the native engine is replaying. Wrappers would take a tenth of their time.
replaying_threads: set[int] = set()
_skips: dict[int, Callable[[nn.Module, bool], bool]] = {}
#: By the `id` of a module, what yields True for each of its next calls that skip all without asking.
free_calls: dict[int, Iterator[bool]] = {}
_NO_CALLS: Iterator[bool] = iter(())
_calling_threads: set[int] = set()


def _remove_handler(table: dict[int, list[Callable[..., Any]]], key: int, handle: Callable[..., Any]) -> None:
    table[key].remove(handle)
    if not table[key]:
        del table[key]


class _WrappedCall:
    """The default of the slot for a module's call: None, as in torch, unless that very module has handlers.

    With this class as the ``owner``, it passes over the module's shortcut.
    """

    def __get__(self, module: nn.Module | None, owner: type | None = None) -> Callable[..., Any] | None:
        # Torch's compiler traces this method, and fails on any further parameter with a default.
        if module is None or is_dynamo_compiling():
            return None
        if next(free_calls.get(key := id(module), _NO_CALLS), False):
            return None
        _calling_threads.add(thread := get_ident())
        if key in _skips and _skips[key](module, is_grad_enabled()) and key not in handlers_in_replays:
            return None
        if key in _shortcuts and owner is not _WrappedCall and get_frame_compiler() is None:
            return _shortcuts[key]
        is_replaying = thread in replaying_threads and not is_profiling()
        if is_replaying and not handlers_in_replays:
            return None
        if key not in _handlers:
            if not (_watchers and has_members(module)) or is_under_compiler():
                return None
            for notice in _watchers:
                notice(module)
            if key in _skips or CALL_OVERRIDE in vars(module):  # torch reads the slot twice, and both have to agree
                return None
        skips = is_replaying or get_frame_compiler() is not None
        table = handlers_in_replays if skips else _handlers
        if (handlers := table.get(key)) is None:
            return None
        call = plain_call(module)
        for handle in () if torch.compiler.is_compiling() else handlers:
            call = functools.partial(handle, call)
        return call


def _route_calls(_: None) -> _WrappedCall:
    _calling_threads.clear()
    return _WRAPPED_CALL


_WRAPPED_CALL = _WrappedCall()


def wrap_method(owner: Any, name: str, handle: Callable[..., Any]) -> contextlib.ExitStack:
    """Intercept calls of an object's method until the result is closed; ``handle`` gets the original and the arguments.

    The attribute stays a bound method, as schedulers require.
    """
    reference = weakref.ref(owner)
    function = getattr(type(owner), name)
    replaced = vars(owner).get(name)
    handlers = [handle]

    @functools.wraps(function)
    @disable_compile_tracing
    def wrapper(_: Any, /, *args: Any, **kwargs: Any) -> Any:
        method = replaced or MethodType(function, reference())
        return handlers[0](method, *args, **kwargs) if handlers else method(*args, **kwargs)

    vars(wrapper).update({key: value for key, value in vars(replaced or function).items() if key != "__wrapped__"})
    undo = _patch_weakly(owner, name, MethodType(wrapper, weakref.proxy(owner)))
    undo.callback(handlers.clear)  # a scheduler that was made later still calls the wrapper
    return undo


def route_method(owner: Any, name: str, handle: Callable[..., Any]) -> contextlib.ExitStack:
    """Intercept a method as `wrap_method` does, but through its class and a table, which leaves no trace on the object.

    Compiled code skips it. A method that the object overrides itself is wrapped there.
    """
    if name in vars(owner):
        return wrap_method(owner, name, handle)
    kind = next(kind for kind in type(owner).__mro__ if name in vars(kind))
    table, patch = _routes.setdefault(kind, {}).setdefault(name, _make_route())
    table.setdefault(id(owner), []).append(handle)
    undo = patch_torch(kind, name, patch)
    undo.callback(remove := weakref.finalize(owner, _remove_handler, table, id(owner), handle))
    remove.atexit = False
    return undo


def add_route_shortcut(owner: Any, name: str, attempt: Callable[[Any], object]) -> None:
    """Let ``attempt(owner)`` take a routed method's calls without arguments, for as long as the present handlers are
    the only ones. If its result is false, the call goes to them.
    """
    if name not in vars(owner):
        kind = next(kind for kind in type(owner).__mro__ if name in vars(kind))
        handlers = _routes[kind][name][0][id(owner)]
        vars(handlers[-1])["shortcut"] = len(handlers), attempt


def is_route(function: Any) -> bool:
    """Return whether `route_method` has put this function into a class."""
    return getattr(function, "__code__", None) is _ROUTE_CODE


_Route = tuple[dict[int, list[Callable[..., Any]]], Patch]
_routes: weakref.WeakKeyDictionary[type, dict[str, _Route]] = weakref.WeakKeyDictionary()


def _make_route() -> _Route:
    table: dict[int, list[Callable[..., Any]]] = {}

    def patch(original: Any) -> Callable[..., Any]:
        @functools.wraps(original)
        def routed(self: Any, /, *args: Any, **kwargs: Any) -> Any:
            if torch.compiler.is_compiling() or id(self) not in table or get_frame_compiler() is not None:
                return original(self, *args, **kwargs)
            handlers = table[id(self)]
            count, attempt = getattr(handlers[-1], "shortcut", (0, bool))
            if count == len(handlers) and not (args or kwargs) and attempt(self):
                return None
            call: Callable[..., Any] = MethodType(original, self)
            for handle in handlers:
                call = functools.partial(handle, call)
            return call(*args, **kwargs)

        return routed if isinstance(original, FunctionType) else original

    return table, patch


_ROUTE_CODE = _make_route()[1](is_route).__code__
