"""Patches the torch calls that a function mode cannot intercept, for as long as any `Follower` is open.

``Tensor.backward`` ends a step, and a mode cannot remove itself from inside a call. No mode sees ``Function.apply``,
which would take placeholders for leaves, or `torch.get_rng_state` and its relatives, which would miss deferred draws.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import threading
from collections.abc import Iterator, Sequence
from types import FunctionType
from typing import Any, Protocol

import torch
from torch import Tensor

from manyhands._internal.patching import patch_attribute
from manyhands._internal.torch_compat import FUNCTION_APPLY, FUNCTION_APPLY_OWNER

CUSTOM_FUNCTION = "the step uses a custom autograd.Function"


_FUNCTIONS, _METHODS = vars(torch.nn.functional), vars(Tensor)
_DISPATCHED_METHODS = frozenset({*vars(Tensor.__mro__[1]), "norm", "split", "unflatten", "unique", "__rsub__"})


class StepFollower(Protocol):
    """The methods of `Follower` that the patched torch functions call."""

    def backward(self, loss: Tensor) -> bool:
        """End the training step by running ``loss.backward()`` natively; return False if torch has to run it."""

    def leave_to_torch(self, reason: str) -> None:
        """Fall back to torch for the current training step."""

    def settle(self, reason: str) -> None:
        """End the step without a native backward pass."""

    def flush_draws(self) -> None:
        """Advance the random generator to the state that it would have in plain torch."""


class _InterceptionState(threading.local):
    #: The follower that is in a step on this thread.
    follower: StepFollower | None = None
    #: What `find_replaced_function` has last searched, and found.
    searched: Sequence[object] = ()
    replaced = ""


state = _InterceptionState()
_lock = threading.RLock()  # the garbage collector may close a follower at any time
_users: list[object] = []
_wrappers = contextlib.ExitStack()


def install() -> contextlib.ExitStack:
    """Patch ``Tensor.backward``, ``Function.apply`` and the default generator until all returned handles are closed."""
    token = object()

    def uninstall() -> None:
        with _lock:
            _users.remove(token)
            if not _users:
                _wrappers.close()

    with _lock:
        if not _users:
            _wrappers.enter_context(_replace_attribute(Tensor, "backward", _wrap_backward(Tensor.backward)))
            _wrappers.enter_context(_replace_attribute(FUNCTION_APPLY_OWNER, "apply", classmethod(_apply)))
            _wrappers.enter_context(patch_attribute(torch.random, "default_generator", _WatchedGenerator()))
        _users.append(token)
    stack = contextlib.ExitStack()
    stack.callback(uninstall)
    return stack


def backward(loss: Tensor) -> bool:
    """Run ``loss.backward()`` natively if this thread is in an intercepted step; return False if torch must run it."""
    return state.follower is not None and state.follower.backward(loss)


def settle(reason: str) -> None:
    """End this thread's intercepted training step, if there is one, without a native backward pass."""
    if state.follower is not None:
        state.follower.settle(reason)


def find_replaced_function() -> str:
    """Return the name of a function or method of torch that a user has replaced, or an empty string.

    Torch hands a mode whatever has the function's name now, so a wrapper would run twice.
    """
    attributes = [*_FUNCTIONS.values(), *_METHODS.values()]
    if attributes != state.searched:
        functions = [(f"torch.nn.functional.{name}", x) for name, x in _FUNCTIONS.items() if name.islower()]
        methods = [(f"Tensor.{name}", x) for name, x in _METHODS.items() if name in _DISPATCHED_METHODS]
        state.searched = attributes
        state.replaced = next((name for name, x in functions + methods if _is_foreign(x)), "")
    return state.replaced


def _is_foreign(x: object) -> bool:
    if isinstance(x, FunctionType):  # its ``__module__`` may be copied from the original
        return str(x.__globals__.get("__name__")).partition(".")[0] not in ("torch", "typing", "manyhands")
    return not inspect.isroutine(x) and not inspect.isclass(x) and callable(x)


def _wrap_backward(original: Any) -> Any:
    @functools.wraps(original)
    def wrapper(
        self: Tensor, gradient: Any = None, retain_graph: Any = None, create_graph: bool = False, inputs: Any = None
    ) -> Any:
        if not torch.compiler.is_compiling() and (follower := state.follower) is not None:
            if gradient is not None or retain_graph or create_graph or inputs is not None:
                follower.settle("backward() has arguments")
            elif follower.backward(self):
                return None
        return original(self, gradient, retain_graph, create_graph, inputs)

    return wrapper


class _WatchedGenerator:
    """A proxy for the default generator in `torch.random` that performs deferred random draws before each access."""

    def __getattr__(self, name: str) -> Any:
        if state.follower is not None:
            state.follower.flush_draws()
        return getattr(torch.default_generator, name)


def _apply(cls: type, /, *args: Any, **kwargs: Any) -> Any:
    if state.follower is not None:
        state.follower.leave_to_torch(CUSTOM_FUNCTION)
    return FUNCTION_APPLY.__get__(None, cls)(*args, **kwargs)


@contextlib.contextmanager
def _replace_attribute(owner: type, name: str, value: Any) -> Iterator[None]:
    before = vars(owner).get(name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        if vars(owner).get(name) is value:  # otherwise somebody has wrapped it since
            delattr(owner, name) if before is None else setattr(owner, name, before)
