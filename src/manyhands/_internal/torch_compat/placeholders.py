"""Tensors whose operators are intercepted above autograd, of which the native engine makes its placeholders."""

import functools
import operator
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.signal_errors import unless_signaled
from manyhands._internal.torch_compat.autograd import DelayedError
from manyhands._internal.torch_compat.modes import without_function_modes
from manyhands._internal.torch_compat.tensors import (
    builtin_as_subclass,
    find_dispatch_key,
    make_wrapper_subclass,
    without_dispatch,
)
from manyhands._internal.torch_lookup import (
    AnyContext,
    find,
    needs,
)


def _make_key_set(*names: str) -> Any:
    keys, key_set = [find_dispatch_key(name) for name in names], find("_C.DispatchKeySet", fallback=None)
    return None if None in (key_set, *keys) else functools.reduce(operator.or_, map(key_set, keys))


# Torch reserves this dispatch key for tensors that are computed later, and registers nothing for it.
_DEFERRED = "DeferredInit"
_DEFERRED_KEY = find_dispatch_key(_DEFERRED)
_DEFERRED_KEYS = _make_key_set(_DEFERRED)
_KEYS_ABOVE_KERNELS = _make_key_set(_DEFERRED, "AutogradCPU", "ADInplaceOrView", "Python", "PythonTLSSnapshot")
_without_keys: AnyContext = find("_C._ExcludeDispatchKeyGuard")


class _Wrapper(Tensor):
    __torch_dispatch__ = classmethod(lambda *_: NotImplemented)  # type: ignore[assignment]


@needs("_C._set_throw_on_mutable_data_ptr")
def make_deferred_tensor(
    shape: Sequence[int],
    stride: Sequence[int],
    dtype: torch.dtype,
    *,
    device: torch.device | str = "cpu",
    error: str = "",
) -> Tensor:
    """Return a plain tensor without memory, whose operators go to the handler of `handle_deferred_operators`.

    With an ``error`` it requires gradients, and a backward pass through it raises that message.
    """
    with (
        without_function_modes(),
        without_dispatch(),
        _without_keys(_DEFERRED_KEYS),
    ):
        x: Tensor = make_wrapper_subclass(
            _Wrapper,
            shape,
            strides=stride,
            dtype=dtype,
            device=device,
            _extra_dispatch_keys=_DEFERRED_KEYS,
            storage_size=2**60,
        ).data
        torch._C._set_throw_on_mutable_data_ptr(x)
        if error:
            with torch.enable_grad():
                x, _ = DelayedError(error, 2)(x, torch.empty(0, device="cpu", requires_grad=True))
    return x


def resize_deferred_tensors(groups: Iterable[tuple[Iterable[Tensor], Sequence[int], Sequence[int]]]) -> None:
    """Give each group of tensors from `make_deferred_tensor` a shape and strides, without autograd's knowledge."""
    with without_function_modes(), _without_keys(_KEYS_ABOVE_KERNELS):
        for tensors, shape, stride in groups:
            for x in tensors:
                x.as_strided_(shape, stride)


def cast_alias(tensor: Tensor, kind: type) -> Tensor:
    """Return ``tensor.as_subclass(kind)`` with its history, unseen by any mode. A deferred tensor stays one."""
    with without_dispatch(), _without_keys(_DEFERRED_KEYS):
        if torch.is_grad_enabled():
            return builtin_as_subclass(tensor, kind)
        with torch.enable_grad():
            return builtin_as_subclass(tensor, kind)


@needs("_C._dispatch_keys")
def is_deferred_tensor(tensor: Tensor) -> bool:
    """Return whether ``tensor`` comes from `make_deferred_tensor`, or is the ``data`` of such a tensor."""
    return torch._C._dispatch_keys(tensor).has(_DEFERRED_KEY)


# Of each attempt to register the handler. One that a signal has interrupted may have succeeded.
_libraries: list[Any] = []


@functools.cache
def handle_deferred_operators(handle: Callable[..., Any]) -> None:
    """Route each operator on a deferred tensor to ``handle(operator, …)``, on any thread and before autograd sees it.

    A process can have one such handler.
    """
    _libraries.append(library := torch.library.Library("_", "IMPL"))  # type: ignore[no-untyped-call]
    try:
        library.fallback(handle, _DEFERRED)  # type: ignore[no-untyped-call]
    except unless_signaled(RuntimeError) as error:
        if len(_libraries) == 1 or "multiple backend fallbacks" not in str(error):
            raise
