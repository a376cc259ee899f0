"""Installs and undoes every process-wide patch of torch. ``docs/design.md`` lists them.

A patch is a function that gets what it replaces and returns the replacement. Patches of one attribute nest, the latest
outermost, and may end in any order. One requested several times is applied once, and ends with the last request.
"""

import collections
import contextlib
import ctypes
import functools
import gc
import inspect
import os
import threading
from collections.abc import Callable, Iterator
from typing import Any

from manyhands._internal.torch_lookup import require

Patch = Callable[[Any], Any]
ABSENT = object()
#: CPython's flag for a class from C, whose attributes cannot be assigned to. Only those that it has can be patched.
IMMUTABLE_TYPE = 1 << 8


def patch_torch(owner: Any, name: str, patch: Patch) -> contextlib.ExitStack:
    """Replace an attribute of a module or a class by ``patch(attribute)``, until the result is closed.

    If other code wraps it meanwhile, that wrapper stays, so a replacement has to be harmless after its end.
    Raises `BadInput` if this torch lacks the attribute.
    """
    require(owner, name)
    with _state.lock, _pause_collection():
        chains = [chain for chain in _state.chains if chain.owner is owner and chain.name == name]
        usable = [x for x in chains if patch in x.requests and x.is_reached()] or [x for x in chains if x.is_on_top()]
        if usable:
            chain = usable[-1]
        else:
            _state.chains.append(chain := _PatchChain(owner, name))
        chain.requests[patch] += 1
        chain.apply()
    undo = contextlib.ExitStack()
    undo.callback(_end_patch, chain, patch)
    return undo


def intercept_torch(owner: Any, name: str, handle: Callable[..., Any]) -> contextlib.ExitStack:
    """Route the calls of a function or method to ``handle(original, …)``, until the result is closed."""
    handlers = [handle]

    def patch(original: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(original)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            return handlers[0](original, *args, **kwargs) if handlers else original(*args, **kwargs)

        return wrapper

    undo = patch_torch(owner, name, patch)
    undo.callback(handlers.clear)
    return undo


def list_patched() -> list[str]:
    """Return the attributes that are patched now, such as ``Tensor.backward``."""
    return sorted({f"{chain.owner.__name__}.{chain.name}" for chain in _state.chains if chain.requests})


def exchange_attribute(owner: Any, name: str, value: Any) -> Any:
    """Set an attribute of ``owner`` itself, and return its earlier value. Either may be `ABSENT`."""
    before = vars(owner).get(name, ABSENT)
    if isinstance(owner, type) and owner.__flags__ & IMMUTABLE_TYPE:
        gc.get_referents(vars(owner))[0][name] = value  # the dict behind the proxy
        ctypes.pythonapi.PyType_Modified(ctypes.py_object(owner))
    elif isinstance(owner, type):
        delattr(owner, name) if value is ABSENT else setattr(owner, name, value)
    elif value is ABSENT:
        del vars(owner)[name]
    else:
        vars(owner)[name] = value
    return before


def _end_patch(chain: _PatchChain, patch: Patch) -> None:
    with _state.lock, _pause_collection():
        chain.requests -= collections.Counter([patch])
        chain.apply()
        if not chain.requests and (chain.is_on_top() or not chain.is_reached()):
            _state.chains = [other for other in _state.chains if other is not chain]


@contextlib.contextmanager
def _pause_collection() -> Iterator[None]:
    """Keep the garbage collector from ending a patch while the chains change."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


class _PatchChain:
    """The patches that lie directly upon each other on one attribute."""

    def __init__(self, owner: Any, name: str) -> None:
        self.owner = owner
        self.name = name
        self.requests: collections.Counter[Patch] = collections.Counter()
        self._applied: list[Patch] = []
        self._original = inspect.getattr_static(owner, name)
        self._before = self._top = vars(owner).get(name, ABSENT)

    def is_on_top(self) -> bool:
        return vars(self.owner).get(self.name, ABSENT) is self._top

    def is_reached(self) -> bool:
        """Return False if other code has put back something that came before this chain."""
        present = vars(self.owner).get(self.name, ABSENT)
        module = str(getattr(present, "__globals__", {}).get("__name__", "torch"))
        return present is self._top or (present is not self._before and module.partition(".")[0] != "torch")

    def apply(self) -> None:
        patches = list(self.requests)
        if patches != self._applied and self.is_on_top():
            value = self._original
            for patch in patches:
                value = patch(value)
            plain = value.__func__ if isinstance(value, staticmethod) else value
            if value is not self._original and inspect.isfunction(plain) and "<locals>" in plain.__code__.co_qualname:
                self._name_for_pickle(plain)
            self._applied, self._top = patches, value if patches else self._before
            exchange_attribute(self.owner, self.name, self._top)

    def _name_for_pickle(self, wrapper: Any) -> None:
        """Let a wrapper be sent to another process as this attribute. The name that it has copied leads elsewhere."""
        is_method = isinstance(self.owner, type)
        wrapper.__module__ = self.owner.__module__ if is_method else self.owner.__name__
        wrapper.__qualname__ = f"{self.owner.__qualname__}.{self.name}" if is_method else self.name


class _PatchState:
    def __init__(self) -> None:
        self.chains: list[_PatchChain] = []
        self.renew_lock()

    def renew_lock(self) -> None:
        self.lock = threading.RLock()  # the garbage collector may end a patch at any time


_state = _PatchState()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_state.renew_lock)
