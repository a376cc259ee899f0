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


class _Switch(NamedTuple):
    get: Callable[[], bool]
    set: Callable[[bool], object]


# In spite of their module, these also choose among the CPU's kernels.
_ATTENTION = (
    _Switch(cuda.flash_sdp_enabled, cuda.enable_flash_sdp),
    _Switch(cuda.math_sdp_enabled, cuda.enable_math_sdp),
)
_ONEDNN = _Switch(functools.partial(getattr, mkldnn, "enabled"), functools.partial(setattr, mkldnn, "enabled"))
_SWITCHES: dict[Any, Sequence[_Switch]] = {
    F.scaled_dot_product_attention: _ATTENTION,
    F.multi_head_attention_forward: _ATTENTION,
    torch.lstm: [_ONEDNN],
}
_UNCHANGED = contextlib.nullcontext()


def read_switches(func: Any) -> tuple[bool, ...]:
    """Return the present values of the switches on which a torch function depends."""
    return tuple([switch.get() for switch in _SWITCHES.get(func, ())])


@contextlib.contextmanager
def use_switches(func: Any, values: tuple[bool, ...]) -> Iterator[None]:
    """Restore a result of `read_switches` inside the context."""
    changed = [(x, value) for x, value in zip(_SWITCHES.get(func, ()), values, strict=True) if x.get() != value]
    try:
        for switch, value in changed:
            switch.set(value)
        yield
    finally:
        for switch, value in changed:
            switch.set(not value)


def read_autocast() -> torch.dtype | None:
    """Return the dtype to which this thread's calls on the CPU are cast, if any."""
    return torch.get_autocast_dtype("cpu") if torch.is_autocast_enabled("cpu") else None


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


def use_autocast(dtype: torch.dtype | None, *, may_cache: bool = False) -> contextlib.AbstractContextManager[Any]:
    """Return a context that restores a result of `read_autocast`. A cached cast would hide from a recorder."""
    if dtype is None and not torch.is_autocast_enabled("cpu"):
        return _UNCHANGED
    return torch.autocast("cpu", dtype, enabled=dtype is not None, cache_enabled=None if may_cache else False)
