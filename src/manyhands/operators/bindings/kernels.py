"""Calls the kernels of the native library with tensors, on torch's threads."""

from __future__ import annotations

import contextlib
import ctypes
import functools
import threading
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.host import cpus, system
from manyhands._internal.torch_compat import (
    EXTENSION_PATH,
    dispatch_mode_count,
    has_storage,
    is_in_forward_ad,
    is_in_transform,
    is_jit_tracing,
)
from manyhands.operators.bindings import library

_TYPES: dict[str, Any] = {
    "p": ctypes.c_void_p,
    "i": ctypes.c_int,
    "l": ctypes.c_int64,
    "f": ctypes.c_float,
    "d": ctypes.c_double,
    "": None,
}


class _Deferral(threading.local):
    #: Whether a recorded step takes over this thread's torch calls, so that tensors may have no values yet.
    is_active = False


deferral = _Deferral()


@functools.cache
def load_kernel(name: str, arguments: str, result: str = "") -> Callable[..., Any]:
    """Return a native function. Types: ``p`` pointer, ``i`` int, ``l`` int64_t, ``f`` float, ``d`` double."""
    native = _load_library()
    assert native is not None
    function = native[name]
    function.argtypes, function.restype = [_TYPES[letter] for letter in arguments], _TYPES[result]
    return function


def count_threads() -> int:
    """Return how many of torch's threads share the work of a program."""
    return cpus.count_useful_threads(torch.get_num_threads())


def limit_threads_to_quota() -> None:
    """Lower torch's number of threads to a container's CPU quota, which torch's own default ignores."""
    if (allowed := cpus.describe_machine().limit_to_quota(torch.get_num_threads())) < torch.get_num_threads():
        torch.set_num_threads(allowed)


def get_address(tensor: Tensor | None) -> int | None:
    """Return a tensor's data pointer. The caller keeps the tensor alive until the kernel has returned."""
    return None if tensor is None else tensor.data_ptr()


def can_compute(*tensors: Tensor | None) -> bool:
    """Return whether native kernels can run: the native library is available, torch neither traces nor autocasts, and
    ``tensors`` are dense float32 CPU tensors.
    """
    if is_torch_tracing() or torch.is_autocast_enabled("cpu") or _load_library() is None:
        return False
    return all(x is None or (is_plain(x) and x.is_cpu) for x in tensors)


def is_plain(x: Any) -> bool:
    """Return whether ``x`` is a non-empty, dense float32 tensor with its own storage."""
    return (
        type(x) in (Tensor, nn.Parameter)
        and x.dtype is torch.float32
        and x.layout is torch.strided
        and not x.is_nested
        and not x.is_neg()
        and x.numel() > 0
        and has_storage(x)
    )


def is_torch_tracing() -> bool:
    """Return whether torch is tracing, compiling, counting or transforming operators; it would miss a native kernel."""
    return (
        torch.compiler.is_compiling()
        or deferral.is_active
        or is_jit_tracing()
        or dispatch_mode_count() > 0
        or is_in_transform()
        or is_in_forward_ad()
    )


def find_openmp() -> list[ctypes.c_void_p]:
    """Return pointers to the functions of torch's OpenMP runtime, or an empty list if it is not found."""
    for scope in system.list_openmp_scopes(EXTENSION_PATH):
        with contextlib.suppress(OSError, AttributeError):
            runtime = ctypes.CDLL(scope)
            return [ctypes.cast(runtime[name], ctypes.c_void_p) for name in system.OPENMP_FUNCTIONS]
    return []


@functools.cache
def _load_library() -> ctypes.CDLL | None:
    native = library.load()
    if native is not None:
        functions = find_openmp()
        if functions:  # else torch has no OpenMP, and kernels use one thread
            native.mh_use_openmp((ctypes.c_void_p * len(functions))(*functions))
    return native
