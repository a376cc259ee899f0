"""Reads a batch of a `TensorDataset` with one call for each tensor. Torch takes each row out, and stacks them."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Subset, TensorDataset, default_collate, get_worker_info

from manyhands._internal.torch_compat import has_default_collation

_INTEGERS = frozenset({int, np.int64, np.int32})
#: Torch has no ``index_select`` for some others.
_DTYPES = frozenset({
    torch.float64, torch.float32, torch.float16, torch.bfloat16, torch.bool,
    torch.int64, torch.int32, torch.int16, torch.int8, torch.uint8,
})  # fmt: skip


def has_plain_rows(dataset: Any) -> bool:
    """Return whether the samples are rows of ordinary tensors, which `default_collate` stacks."""
    if type(dataset) not in (Subset, TensorDataset) or not _is_unchanged(dataset):
        return False
    if type(dataset) is Subset:
        return type(dataset.indices) in (list, tuple, range, np.ndarray) and has_plain_rows(dataset.dataset)
    return all(map(_is_plain, dataset.tensors)) and has_default_collation()


def select_rows(dataset: Any, indices: Any) -> list[Tensor] | None:
    """Return a batch of a data set that `has_plain_rows`; None unless the indices are plain and valid."""
    if type(indices) is not list or not indices or not _INTEGERS.issuperset(map(type, indices)):
        return None
    if type(dataset) is Subset:
        return select_rows(dataset.dataset, [dataset.indices[index] for index in indices])
    if min(indices) < 0 or max(indices) >= min(map(len, dataset.tensors), default=0):
        return None
    rows = torch.from_numpy(np.array(indices, np.int64))
    return [x.index_select(0, rows) for x in dataset.tensors]


def wrap_fetch(original: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a `DataLoader`'s fetching of a batch. Its processes are left to collate into shared memory."""

    @functools.wraps(original)
    def wrapper(fetcher: Any, /, *args: Any, **kwargs: Any) -> Any:
        is_default = len(args) == 1 and not kwargs and fetcher.auto_collation and fetcher.collate_fn is default_collate
        is_plain = is_default and has_plain_rows(fetcher.dataset) and get_worker_info() is None
        return (is_plain and select_rows(fetcher.dataset, *args)) or original(fetcher, *args, **kwargs)

    return wrapper


def _is_unchanged(dataset: Any) -> bool:
    methods = filter(None, (getattr(dataset, name, None) for name in ("__getitem__", "__getitems__")))
    return all(getattr(method, "__globals__", {}).get("__name__") == Subset.__module__ for method in methods)


def _is_plain(x: Any) -> bool:
    is_dense = type(x) is Tensor and x.is_cpu and x.layout is torch.strided and not x.is_nested
    # Stacking rows with more dims may keep their memory format.
    return is_dense and x.dtype in _DTYPES and not x.requires_grad and (x.dim() <= 3 or x.is_contiguous())
