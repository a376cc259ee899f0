"""Says some torch calls in other calls, which a log can hold. Torch computes the same from either, up to rounding."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from manyhands._internal.torch_compat.tensors import SPARSE_PRODUCT, list_sparse_entries

INDEXING = frozenset({Tensor.__getitem__, Tensor.__setitem__})
PRODUCTS = frozenset({torch.mm, torch.spmm, torch.matmul, Tensor.mm, Tensor.matmul, SPARSE_PRODUCT})
#: A sparse product is a sum of rows as long as those have at most this many elements, and so stay in the cache.
MAX_GATHERED_ELEMENTS = 2**21
#: What torch takes for each entry of a sparse matrix in a product, beyond what a program does.
SPARSE_ENTRY_S = 1e-7
_BASIC_INDICES = slice, int, type(None), type(...)
_INDEX_DTYPES = np.dtype(np.int64), np.dtype(np.bool_)


def convert_index(index: Any) -> Any:
    """Return an index with tensors in the place of NumPy's arrays, as torch makes them; None if it has no such."""
    if type(index) is np.ndarray:
        is_plain = index.dtype in _INDEX_DTYPES and index.ndim and index.flags.writeable and min(index.strides) >= 0
        return torch.from_numpy(index) if is_plain and index.flags.aligned else None
    if type(index) is not tuple or np.ndarray not in map(type, index):
        return None
    parts = tuple(convert_index(x) if type(x) is np.ndarray else x for x in index)
    return None if any(new is None and old is not None for new, old in zip(parts, index, strict=True)) else parts


def find_mask(args: Sequence[Any]) -> int | None:
    """Return the place of the mask in the index of a call that reads or writes as many values as that selects.

    Return None if the index has other tensors too, or if torch would reject the mask.
    """
    x, parts = args[0], args[1] if type(args[1]) is tuple else args[1:2]
    if len(args) > 2 and not (type(args[2]) is Tensor and args[2].dim()):  # torch fills without counting
        return None
    place = next((n for n, part in enumerate(parts) if type(part) not in (slice, int)), None)
    if place is None or type(mask := parts[place]) is not Tensor or mask.dtype is not torch.bool:
        return None
    is_dense = all(y.is_cpu and y.layout is torch.strided and not y.is_nested for y in (x, mask))
    if not is_dense or any(type(part) not in _BASIC_INDICES for part in parts[place + 1 :]):
        return None
    return place if mask.dim() and mask.shape == x.shape[place : place + mask.dim()] else None


def is_small_sparse_product(args: Sequence[Any]) -> bool:
    """Return whether one of the `PRODUCTS` multiplies a constant sparse matrix with a dense one, in float32."""
    if len(args) != 2 or type(matrix := args[0]) is not Tensor or matrix.layout is not torch.sparse_coo:
        return False
    x = args[1]
    if type(x) is not Tensor or x.layout is not torch.strided or x.is_nested or matrix.requires_grad:
        return False
    is_plain = all(y.dtype is torch.float32 and y.is_cpu and y.dim() == 2 for y in args) and not matrix.dense_dim()
    count = is_plain and matrix.shape[1] == x.shape[0] and len(list_sparse_entries(matrix)[1]) * x.shape[1]
    return 0 < count <= MAX_GATHERED_ELEMENTS


def multiply_by_rows(call: Callable[..., Tensor], matrix: Tensor, x: Tensor) -> Tensor:
    """Return such a product by calls of ``call(function, *args)``, of which the matrix's entries are inputs."""
    (rows, columns), values = list_sparse_entries(matrix)
    terms = call(torch.mul, call(torch.index_select, x, 0, columns), values[:, None])
    return call(torch.index_add, call(Tensor.new_zeros, terms, (matrix.shape[0], x.shape[1])), 0, rows, terms)
