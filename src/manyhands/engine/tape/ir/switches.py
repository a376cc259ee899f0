"""Reads and restores the global switches by which torch chooses the kernel of a call, such as ``sdpa_kernel``'s.

A deferred call may be played after such a context has ended. The kernels differ in their strides, in their errors, and
in whether they can be differentiated twice.
"""

import contextlib
import functools
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch.backends import cuda, mkldnn
from torch.nn import functional as F

from manyhands._internal.torch_compat.contexts import is_any_autocast_enabled
from manyhands._internal.torch_compat.cuda import list_kernel_switches

CPU = torch.device("cpu")


class Switch(NamedTuple):
    """Reads and sets one switch."""

    get: Callable[[], Any]
    set: Callable[[Any], object]


# In spite of their module, the first two also choose among the CPU's kernels.
_ATTENTION = (
    Switch(cuda.flash_sdp_enabled, cuda.enable_flash_sdp),
    Switch(cuda.math_sdp_enabled, cuda.enable_math_sdp),
    Switch(cuda.mem_efficient_sdp_enabled, cuda.enable_mem_efficient_sdp),
    Switch(cuda.cudnn_sdp_enabled, cuda.enable_cudnn_sdp),
)
_ATTENDING = F.scaled_dot_product_attention, F.multi_head_attention_forward
_ONEDNN = Switch(functools.partial(getattr, mkldnn, "enabled"), functools.partial(setattr, mkldnn, "enabled"))
_CPU_SWITCHES: dict[Any, Sequence[Switch]] = {**dict.fromkeys(_ATTENDING, _ATTENTION[:2]), torch.lstm: [_ONEDNN]}
_UNCHANGED = contextlib.nullcontext()


@functools.cache
def list_device_switches(device: torch.device) -> Sequence[Switch]:
    """Return the switches that any operator on a device may read, such as TF32's. A graph freezes them."""
    return [Switch(*pair) for pair in list_kernel_switches(device.index)] if device.type == "cuda" else ()


def list_switches(func: Any, device: torch.device = CPU) -> Sequence[Switch]:
    """Return the switches on which a torch function depends, those of `list_device_switches` first."""
    if device.type == "cpu":
        return _CPU_SWITCHES.get(func, ())
    return (*list_device_switches(device), *(_ATTENTION if func in _ATTENDING else ()))


def read_switches(func: Any, device: torch.device = CPU) -> tuple[Any, ...]:
    """Return their present values."""
    return tuple([switch.get() for switch in list_switches(func, device)])


@contextlib.contextmanager
def use_switches(func: Any, values: tuple[Any, ...], device: torch.device = CPU) -> Iterator[None]:
    """Restore a result of `read_switches` inside the context, unless it is empty."""
    pairs = zip(list_switches(func, device), values, strict=False)
    changed = [(switch, value, present) for switch, value in pairs if (present := switch.get()) != value]
    try:
        for switch, value, _ in changed:
            switch.set(value)
        yield
    finally:
        for switch, _, present in changed:
            switch.set(present)


def read_autocast(device: torch.device = CPU) -> torch.dtype | None:
    """Return the dtype to which this thread's calls on a device are cast, if any."""
    return torch.get_autocast_dtype(device.type) if torch.is_autocast_enabled(device.type) else None


def is_casting() -> bool:
    """Return whether autocast is on for the CPU or for CUDA."""
    return is_any_autocast_enabled() and (torch.is_autocast_enabled("cpu") or torch.is_autocast_enabled("cuda"))


class _OutermostBlock(threading.local):
    number = 1


_block = _OutermostBlock()


def _is_in_block() -> bool:
    torch.autocast_increment_nesting()
    return torch.autocast_decrement_nesting() > 0


def count_block() -> None:
    """Note that this thread is about to enter a block of autocast."""
    _block.number += not _is_in_block()


def find_caching_block() -> int:
    """Return the number of the outermost block of autocast, until whose end torch keeps its casts of weights; or 0."""
    return _block.number if _is_in_block() and torch.is_autocast_cache_enabled() else 0


@contextlib.contextmanager
def keep_casts() -> Iterator[None]:
    """Let the blocks of autocast inside the context share their casts of weights, as if an outer one were open."""
    torch.autocast_increment_nesting()
    try:
        yield
    finally:
        if not torch.autocast_decrement_nesting():
            torch.clear_autocast_cache()


def use_autocast(
    dtype: torch.dtype | None, device: torch.device = CPU, *, may_cache: bool = False
) -> contextlib.AbstractContextManager[Any]:
    """Return a context that restores a result of `read_autocast`. A cached cast would hide from a recorder."""
    if dtype is None and not torch.is_autocast_enabled(device.type):
        return _UNCHANGED
    return torch.autocast(device.type, dtype, enabled=dtype is not None, cache_enabled=None if may_cache else False)
