"""Calls the kernels of the native library with tensors, on torch's threads.

A kernel takes no integer for a pointer. Its memory comes from `point_to` or `pack`, whose results hold their tensors,
so a call keeps alive all that it reads, whatever becomes of the caller's variables.
"""

import collections
import contextlib
import ctypes
import functools
import struct
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from time import perf_counter
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.host import cpus, system
from manyhands._internal.tensor_trees import is_plain_type
from manyhands._internal.torch_compat.compiler import is_under_compiler
from manyhands._internal.torch_compat.contexts import is_in_forward_ad, is_in_transform, is_jit_tracing
from manyhands._internal.torch_compat.kernels import EXTENSION_PATH
from manyhands._internal.torch_compat.modes import dispatch_mode_count
from manyhands._internal.torch_compat.tensors import has_storage
from manyhands.engine.kernels.bindings import library

#: The type of a pointer among a kernel's arguments or in a structure. It takes bytes and None, too.
Pointer: Any = ctypes.POINTER(ctypes.c_char)
_TYPES: dict[str, Any] = {
    "p": Pointer,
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


@dataclass(slots=True)
class KernelClock:
    """The time that this process has spent in native kernels, and in the operators of torch that programs call."""

    total_s: float = 0.0
    #: The part of single layers, outside any program.
    layers_s: float = 0.0
    #: The part of torch's operators, by their names.
    operators_s: dict[str, float] = field(default_factory=lambda: collections.defaultdict(float))


kernel_clock = KernelClock()


@functools.cache
def load_kernel(name: str, arguments: str, result: str = "") -> Callable[..., Any]:
    """Return a native function. Types: ``p`` pointer, ``i`` int, ``l`` int64_t, ``f`` float, ``d`` double."""
    native = _load_library()
    assert native is not None, library.explain_missing()
    function = native[name]
    function.argtypes, function.restype = [_TYPES[letter] for letter in arguments], _TYPES[result]
    return function


@functools.cache
def load_timed_kernel(name: str, arguments: str, result: str = "") -> Callable[..., Any]:
    """Return what `load_kernel` does, for a function that computes a layer and so counts on the `kernel_clock`."""
    function = load_kernel(name, arguments, result)

    def run(*args: Any) -> Any:
        began_s = perf_counter()
        value = function(*args)
        kernel_clock.total_s += (time_s := perf_counter() - began_s)
        kernel_clock.layers_s += time_s
        return value

    return run


def count_threads() -> int:
    """Return into how many tasks a program divides a large kernel for torch's threads."""
    return cpus.count_tasks(torch.get_num_threads())


def limit_threads_to_quota() -> None:
    """Lower torch's number of threads to a container's CPU quota, which torch's own default ignores."""
    if (allowed := cpus.describe_machine().limit_to_quota(torch.get_num_threads())) < torch.get_num_threads():
        torch.set_num_threads(allowed)


class _Memory(ctypes.Array):  # type: ignore[type-arg]
    _type_, _length_ = ctypes.c_char, 0
    owner: object


class _Packed(bytes):
    owners: Sequence[object]


def point_to(owner: Any, address: int | None = None) -> Any:
    """Return a `Pointer` to the data of a tensor or a storage, or to an ``address`` in any owner; None for None."""
    if owner is None:
        return None
    memory = _Memory.from_address(owner.data_ptr() if address is None else address)
    memory.owner = owner
    return memory


def pack(letters: str, values: Sequence[Any]) -> bytes:
    """Return ``values`` in a format of `struct` with one letter for each. ``P`` takes a tensor, a storage or None."""
    words = [0 if x is None else x.data_ptr() if kind == "P" else x for kind, x in zip(letters, values, strict=True)]
    packed = _Packed(struct.pack(letters, *words))
    packed.owners = tuple(values)
    return packed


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
        is_plain_type(type(x))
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
        is_under_compiler()
        or deferral.is_active
        or is_jit_tracing()
        or dispatch_mode_count() > 0
        or is_in_transform()
        or is_in_forward_ad()
    )


def find_openmp(names: Sequence[str] = system.OPENMP_FUNCTIONS) -> list[ctypes.c_void_p]:
    """Return pointers to functions of torch's OpenMP runtime, or an empty list if it lacks one."""
    for scope in system.list_openmp_scopes(EXTENSION_PATH):
        with contextlib.suppress(OSError, AttributeError):
            runtime = ctypes.CDLL(scope)
            return [ctypes.cast(runtime[name], ctypes.c_void_p) for name in names]
    return []


def release_threads() -> bool:
    """End the idle threads of OpenMP, for which a forked child would wait forever; return whether that was possible.

    The next parallel loop starts them again.
    """
    is_paused = (pause := _load_pause()) is not None and not pause(1)  # omp_pause_soft keeps the number of threads
    # LLVM's and Intel's runtimes reject a second pause in a row. They start anew in a child by themselves.
    return is_paused or bool(find_openmp(["__kmpc_fork_call"]))


@functools.cache
def _load_pause() -> Callable[[int], int] | None:
    found = find_openmp(["omp_pause_resource_all"])
    return ctypes.PYFUNCTYPE(ctypes.c_int, ctypes.c_int)(found[0].value or 0) if found else None


@functools.cache
def _load_library() -> ctypes.CDLL | None:
    native = library.load()
    if native is not None:
        functions = find_openmp()
        if functions:  # else torch has no OpenMP, and kernels use one thread
            native.mh_use_openmp((ctypes.c_void_p * len(functions))(*functions))
    return native


def multiply(
    a: Tensor, b: Tensor, addend: Tensor | None = None, *, out: Tensor | None = None, threads: int | None = None
) -> Tensor:
    """Return ``a @ b + addend``. The factors have any strides; ``addend`` is a contiguous row, or ``out`` itself."""
    (rows, depth), columns = a.shape, b.shape[1]
    out = a.new_empty((rows, columns)) if out is None else out
    load_timed_kernel("mh_multiply", "lllpllpllppli")(
        *(rows, columns, depth),
        *(point_to(a), *a.stride()),
        *(point_to(b), *b.stride()),
        *(point_to(out), point_to(addend), columns if addend is out else 0),
        threads or count_threads(),
    )
    return out
