"""Track CPU copies of GPU tensors, so that labels can be counted without synchronizing with the GPU.

A copy is found by the tensor itself, which passes through micro-batches, engines and the user's loss. It also serves
the tensor's views, and is dropped when the tensor is written to or freed.
"""

from collections.abc import Callable
from typing import Any

from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from manyhands._internal.torch_compat.tensors import tensor_version, view_base

_copies: Any = WeakIdKeyDictionary()


def register_host_copy(x: Tensor, copy: Callable[[], Tensor]) -> None:
    """Record that ``copy()`` returns the current values of ``x`` on the host."""
    if x.is_contiguous() and not x.storage_offset() and not x.is_inference():
        _copies[x] = tensor_version(x), copy


def find_host_copy(x: Tensor) -> Tensor | None:
    """Return the registered CPU copy of a GPU tensor; None if there is none or the tensor has changed since."""
    base = view_base(x)
    owner = x if base is None or x in _copies else base
    version, copy = _copies.get(owner, (None, None))
    if copy is None or version != tensor_version(x) or owner.dtype != x.dtype:
        return None
    values: Tensor = copy().contiguous()
    return values.as_strided(x.shape, x.stride(), values.storage_offset() + x.storage_offset())


def get_host_copy(x: Tensor) -> Tensor:
    """Return the values of ``x`` on the host; waits for the GPU only the first time, and after ``x`` has changed."""
    if (values := find_host_copy(x)) is not None:
        return values
    copy = x.detach().cpu()
    register_host_copy(x, lambda: copy)
    return copy
