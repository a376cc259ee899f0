"""How the user's unchanged calls reach us. Everything here is undone when the worker closes.

`torch.autograd.backward` is wrapped, because no hook of torch shows the loss, runs before every backward pass, or runs
on the caller's thread when the model is on a GPU. The function that `clip_grad_norm_` asks for the norm is wrapped, so
that it is the global norm however the user has imported it.

Calls of a module are wrapped in the slot that `nn.Module.compile` uses. Unlike a forward hook, it is left out when the
module is copied or saved.
"""

from __future__ import annotations

import contextlib
import functools
import threading
from collections.abc import Callable, Iterator, Sequence
from types import MethodType
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils import clip_grad

#: Runs the user's backward pass with the loss multiplied by a factor.
Backward = Callable[[float], None]

_ABSENT = object()


@contextlib.contextmanager
def replaced(owner: Any, name: str, value: Any) -> Iterator[None]:
    """Inside, ``owner`` has this attribute. It stays if somebody else has wrapped it in the meantime."""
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


def around_backward(handle: Callable[[Tensor | None, Backward], None]) -> contextlib.AbstractContextManager[None]:
    """Inside, this thread's backward passes go through ``handle``, which gets the loss if that is a single number."""
    original, thread = torch.autograd.backward, threading.get_ident()
    running = False  # under a function mode, such as `torch.set_default_device`, torch's backward calls ours again

    @functools.wraps(original)
    def backward(tensors: Any, grad_tensors: Any = None, *args: Any, **kwargs: Any) -> None:
        nested = torch._C._current_graph_task_id() != -1  # activation checkpointing calls backward within backward
        if nested or running or threading.get_ident() != thread:
            return original(tensors, grad_tensors, *args, **kwargs)

        def run(factor: float) -> None:
            nonlocal running
            gradients = grad_tensors if factor == 1 else _scaled(tensors, grad_tensors, factor)
            running = True
            try:
                original(tensors, gradients, *args, **kwargs)
            finally:
                running = False

        return handle(tensors if isinstance(tensors, Tensor) and tensors.numel() == 1 else None, run)

    return replaced(torch.autograd, "backward", backward)


def _scaled(tensors: Any, gradients: Any, factor: float) -> list[Tensor]:
    roots = [tensors] if isinstance(tensors, Tensor) else tensors
    given = [gradients] * len(roots) if gradients is None or isinstance(gradients, Tensor) else gradients
    return [torch.full_like(root, factor) if g is None else g * factor for root, g in zip(roots, given, strict=True)]


@contextlib.contextmanager
def around_norm(handle: Callable[[Sequence[Tensor], float], Sequence[Tensor]]) -> Iterator[None]:
    """Inside, `clip_grad_norm_` takes the norm of what ``handle`` returns for its gradients and its kind of norm."""
    original = clip_grad._get_total_norm

    def total_norm(tensors: Any, norm_type: float = 2.0, *args: Any, **kwargs: Any) -> Tensor:
        gradients = [tensors] if isinstance(tensors, Tensor) else list(tensors)
        return original(handle(gradients, float(norm_type)), norm_type, *args, **kwargs)

    # Accelerate clips in two calls, and asks for the norm by its public name.
    with replaced(clip_grad, "_get_total_norm", total_norm), replaced(nn.utils, "get_total_norm", total_norm):
        yield


def around_call(module: nn.Module, handle: Callable[..., Any]) -> contextlib.AbstractContextManager[None]:
    """Inside, ``module(…)`` is ``handle(call, …)``, where ``call`` does what the module did before."""
    call = module._compiled_call_impl or module._call_impl
    return replaced(module, "_compiled_call_impl", _CallWrapper(call, handle))


class _CallWrapper:
    """The wrapped call of one module."""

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


@contextlib.contextmanager
def around_method(owner: Any, name: str, handle: Callable[..., Any]) -> Iterator[None]:
    """Inside, ``owner.name(…)`` is ``handle(method, …)``. It stays a bound method, which schedulers rely on."""
    method, active = getattr(owner, name), True

    @functools.wraps(getattr(type(owner), name))
    def wrapper(_: Any, /, *args: Any, **kwargs: Any) -> Any:
        return handle(method, *args, **kwargs) if active else method(*args, **kwargs)

    vars(wrapper).update({key: value for key, value in vars(method).items() if key != "__wrapped__"})
    try:
        with replaced(owner, name, MethodType(wrapper, owner)):
            yield
    finally:
        active = False  # a scheduler that was made later still calls the wrapper
