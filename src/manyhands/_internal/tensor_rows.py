"""Makes a batch of a `TensorDataset`, or of NumPy's rows, with one call for each column. Torch goes row by row.

The data sets of other libraries go to the `BATCH_READERS`.
"""

import ctypes
import functools
import sys
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Subset, TensorDataset, default_collate, get_worker_info

from manyhands._internal.registry import import_object
from manyhands._internal.shortcuts import is_enabled
from manyhands._internal.tensor_trees import map_plain
from manyhands._internal.torch_compat.loaders import DEFAULT_COLLATIONS, has_default_collation
from manyhands._internal.torch_compat.tensors import storage_id
from manyhands.errors import BadInput

#: By the library that defines a data set's ``__getitem__``. Given that data set, valid indices and a ``collate_fn``,
#: each returns a list of the one batch, or None.
BATCH_READERS = {"torchvision": "manyhands.integrations.torchvision_batches:read_batch"}
_INTEGERS = frozenset({int, np.int64, np.int32})
_ARRAY_DTYPES = frozenset(map(np.dtype, ("float64", "float32", "int64", "int32", "uint8")))
#: For larger rows, a second copy costs more than the calls that it saves.
MAX_ROW_B = 2**13
#: Torch has no ``index_select`` for some others.
_DTYPES = frozenset({
    torch.float64, torch.float32, torch.float16, torch.bfloat16, torch.bool,
    torch.int64, torch.int32, torch.int16, torch.int8, torch.uint8,
})  # fmt: skip
#: A pipe holds 64 KB before its writer has to wait.
MAX_INLINE_B = 48 * 2**10


def has_plain_rows(dataset: Any) -> bool:
    """Return whether the samples are rows of ordinary tensors, which `default_collate` stacks."""
    if type(dataset) not in (Subset, TensorDataset) or not _is_unchanged(dataset):
        return False
    if type(dataset) is Subset:
        return type(dataset.indices) in (list, tuple, range, np.ndarray) and has_plain_rows(dataset.dataset)
    return all(map(_is_plain, dataset.tensors)) and has_default_collation()


def select_rows(dataset: Any, indices: Any) -> list[Tensor] | None:
    """Return a batch of a data set that `has_plain_rows`; None unless the indices are plain and valid."""
    if not _are_integers(indices):
        return None
    if type(dataset) is Subset:
        return select_rows(dataset.dataset, [dataset.indices[index] for index in indices])
    if min(indices) < 0 or max(indices) >= min(map(len, dataset.tensors), default=0):
        return None
    rows = torch.from_numpy(np.array(indices, np.int64))
    return [x.index_select(0, rows) for x in dataset.tensors]


def wrap_fetch(original: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a `DataLoader`'s fetching of a batch. Its processes are left to collate large rows into shared memory."""

    def fetch(fetcher: Any, /, *args: Any, **kwargs: Any) -> Any:
        if len(args) == 1 and not kwargs and fetcher.auto_collation:
            dataset, collate = fetcher.dataset, fetcher.collate_fn
            is_plain = collate is default_collate and has_plain_rows(dataset) and get_worker_info() is None
            if is_plain and is_enabled("tensor_rows") and (rows := select_rows(dataset, *args)):
                return rows
            if batches := _read_by_library(dataset, args[0], collate):
                return batches[0]
        return original(fetcher, *args, **kwargs)

    @functools.wraps(original)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        batch = fetch(*args, **kwargs)
        is_sent = (
            get_worker_info() is not None and sys._getframe(1).f_globals.get("__name__") == get_worker_info.__module__
        )
        # A data set may have a loader of its own.
        return pack_small_tensors(batch) if is_sent and is_enabled("loader_messages") else batch

    return wrapper


def _read_by_library(dataset: Any, indices: Any, collate: Callable[..., Any]) -> list[Any] | None:
    subsets: list[Any] = []
    while type(dataset) is Subset and _is_unchanged(dataset):
        subsets.append(dataset.indices)
        dataset = dataset.dataset
    library = str(getattr(getattr(type(dataset), "__getitem__", None), "__module__", "")).partition(".")[0]
    if library not in BATCH_READERS or not _are_integers(indices) or not is_enabled("image_batches"):
        return None
    for table in subsets:
        if (
            type(table) not in (list, tuple, range, np.ndarray, Tensor)
            or min(indices) < 0
            or max(indices) >= len(table)
        ):
            return None
        indices = table[indices].tolist() if type(table) is Tensor else [table[index] for index in indices]
        if not _are_integers(indices):
            return None
    return _load_reader(library)(dataset, indices, collate)


@functools.cache
def _load_reader(library: str) -> Callable[..., list[Any] | None]:
    try:
        return import_object(BATCH_READERS[library])  # type: ignore[no-any-return]
    except BadInput:  # the library is older or newer than its reader
        return lambda *_: None


def _are_integers(indices: Any) -> bool:
    return type(indices) is list and bool(indices) and _INTEGERS.issuperset(map(type, indices))


def wrap_collation(original: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap the collation of one column of a batch."""
    stacks_arrays = is_enabled("collation")
    sends_inline = is_enabled("loader_messages")

    @functools.wraps(original)
    def wrapper(batch: Any, *args: Any, **kwargs: Any) -> Any:
        if type(batch) in (list, tuple) and batch and not args and kwargs == {"collate_fn_map": DEFAULT_COLLATIONS}:
            first, is_in_worker = batch[0], get_worker_info() is not None
            are_arrays = stacks_arrays and _are_small_arrays(batch)
            if are_arrays and not (is_in_worker and len(batch) * first.nbytes > MAX_INLINE_B):
                return torch.tensor(np.array(batch))
            if is_in_worker and sends_inline and _is_plain(first) and len(batch) * first.nbytes <= MAX_INLINE_B:
                return torch.stack(batch, out=first.new_empty(len(batch), *first.shape))  # not in shared memory
        return original(batch, *args, **kwargs)

    return wrapper


def _are_small_arrays(batch: Any) -> bool:
    if not isinstance(first := batch[0], np.ndarray | np.generic):
        return False
    is_plain = type(first) in (np.ndarray, first.dtype.type) and first.dtype in _ARRAY_DTYPES and first.ndim <= 2
    if not is_plain or not 0 < first.nbytes <= MAX_ROW_B or len(set(map(type, batch))) > 1:
        return False
    return len({(x.dtype, x.shape) for x in batch}) == 1


def _is_unchanged(dataset: Any) -> bool:
    methods = filter(None, (getattr(dataset, name, None) for name in ("__getitem__", "__getitems__")))
    return all(getattr(method, "__globals__", {}).get("__name__") == Subset.__module__ for method in methods)


def _is_plain(x: Any) -> bool:
    is_dense = type(x) is Tensor and x.is_cpu and x.layout is torch.strided and not x.is_nested
    # Stacking rows with more dims may keep their memory format.
    return is_dense and x.dtype in _DTYPES and not x.requires_grad and (x.dim() <= 3 or x.is_contiguous())


# -- loader messages ---------------------------------------------------------------------------------------------------
# Lets a `DataLoader`'s worker send small tensors inside its message.
#
# Torch gives each tensor a file in shared memory, and passes that over a connection of its own. For a batch of labels
# or indices this takes longer than a small step.


def pack_small_tensors(batch: Any) -> Any:
    """Return what arrives like ``batch``. Only plain lists, tuples and dicts are opened, and anything else stays."""
    leaves: list[Any] = []
    map_plain(leaves.append, object, batch, depth=4)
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
    return map_plain(lambda x: packed.get(id(x), x), Tensor, batch, depth=4) if packed else batch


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
