"""Lets a `DataLoader`'s worker send small tensors inside its message.

Torch gives each tensor a file in shared memory, and passes that over a connection of its own. For a batch of labels or
indices this takes longer than a small step.
"""

from __future__ import annotations

import ctypes
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.torch_compat.storages import storage_id

#: A pipe holds 64 KB before its writer has to wait.
MAX_INLINE_B = 48 * 2**10


def pack_small_tensors(batch: Any) -> Any:
    """Return what arrives like ``batch``. Only plain lists, tuples and dicts are opened, and anything else stays."""
    leaves: list[Any] = []
    _map(leaves.append, batch, depth=4)
    if not all(type(x) in (Tensor, int, float, bool, str, type(None)) for x in leaves):  # it may share their memory
        return batch
    tensors = [x for x in leaves if type(x) is Tensor]
    if not all(x.is_cpu and x.layout is torch.strided and not x.is_nested for x in tensors):
        return batch
    if len(set(map(storage_id, tensors))) < len(tensors):
        return batch
    packed, size_B = {}, 0
    for x in sorted(filter(_is_private, tensors), key=lambda x: x.nbytes):
        if (size_B := size_B + x.nbytes) <= MAX_INLINE_B:
            packed[id(x)] = _PackedTensor(x)
    return _map(lambda x: packed.get(id(x), x), batch, depth=4) if packed else batch


def _map(function: Any, x: Any, depth: int) -> Any:
    if depth and type(x) in (list, tuple):
        return type(x)([_map(function, item, depth - 1) for item in x])
    if depth and type(x) is dict:
        return {key: _map(function, item, depth - 1) for key, item in x.items()}
    return function(x)


def _is_private(x: Tensor) -> bool:
    is_special = x.requires_grad or x.is_quantized or x.is_conj() or x.is_neg() or x.is_shared()  # type: ignore[no-untyped-call]
    return not is_special and x.is_contiguous() and 0 < x.nbytes == x.untyped_storage().nbytes()


class _PackedTensor:
    def __init__(self, x: Tensor) -> None:
        self._parts = bytearray(ctypes.string_at(x.data_ptr(), x.nbytes)), x.dtype, tuple(x.shape)

    def __reduce__(self) -> tuple[Any, ...]:
        return _unpack, self._parts


def _unpack(content: bytearray, dtype: torch.dtype, shape: tuple[int, ...]) -> Tensor:
    return torch.frombuffer(content, dtype=dtype).view(shape).clone()
