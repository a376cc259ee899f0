"""Rewrites some torch calls as others that a log can hold. Torch computes the same from either, up to rounding."""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from manyhands._internal.torch_compat.tensors import PACK_SEQUENCES, PAD_SEQUENCES, SPARSE_PRODUCT, list_sparse_entries

INDEXING = frozenset({Tensor.__getitem__, Tensor.__setitem__})
PRODUCTS = frozenset({torch.mm, torch.spmm, torch.matmul, Tensor.mm, Tensor.matmul, SPARSE_PRODUCT})
#: A sparse product is a sum of rows as long as those have at most this many elements, and so stay in the cache.
MAX_GATHERED_ELEMENTS = 2**21
#: What torch takes for each entry of a sparse matrix in a product, beyond what a program does.
SPARSE_ENTRY_S = 1e-7
_BASIC_INDICES = slice, int, type(None), type(...)
_INDEX_DTYPES = np.dtype(np.int64), np.dtype(np.bool_)
#: Padding costs more in a wider layer, which keeps its kernel for packed sequences.
MAX_HIDDEN_SIZE = 64
#: The sigmoid of this is exactly one, and that of its negative zero.
SATURATED = 1e6
#: Makes one call of the step, given its function and arguments.
Call = Callable[..., Any]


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


# -- packed sequences --------------------------------------------------------------------------------------------------
# Rewrites packing, a small LSTM on packed sequences, and unpacking as calls that a log can hold.
#
# The lengths become indices, which are inputs of the program. The LSTM runs on padded sequences, with one more feature
# that closes the input gate and opens the forget gate after a sequence's end, so that its last cell state stays.


def takes_layer(module: nn.Module) -> bool:
    """Return whether a module's call on packed sequences may be a part of a program."""
    return isinstance(module, nn.LSTM) and module.hidden_size <= MAX_HIDDEN_SIZE and not module.proj_size


def _find_present(counts: Tensor) -> Tensor | None:
    """Return a mask whose rows have ``counts`` true values; None unless those are positive, and never rise."""
    if type(counts) is not Tensor or counts.dtype is not torch.int64 or counts.dim() != 1 or not counts.is_cpu:
        return None
    values = counts.tolist()
    is_valid = values and values[-1] > 0 and values == sorted(values, reverse=True)
    return torch.arange(values[0]) < counts[:, None] if is_valid else None


def _number_rows(present: Tensor) -> Tensor:
    """Return the packed row for each time and sequence. After its end, a sequence has its first row again."""
    return torch.where(present, present.flatten().cumsum(0).view(present.shape) - 1, torch.arange(present.shape[1]))


def _pack(call: Call, x: Tensor, lengths: Tensor, is_batch_first: bool) -> Any:
    if (present := _find_present(lengths)) is None or x.dim() != 3:
        return None
    count, length = x.shape[:2] if is_batch_first else x.shape[1::-1]
    if len(present) != count or present.shape[1] > length or not x.numel():
        return None
    times, sequences = present.T.nonzero(as_tuple=True)
    rows = sequences * length + times if is_batch_first else times * count + sequences
    return call(torch.index_select, call(torch.flatten, x, 0, 1), 0, rows), present.sum(0)


def _pad(call: Call, data: Tensor, batch_sizes: Tensor, is_batch_first: bool, value: float, length: int) -> Any:
    present = _find_present(batch_sizes)
    if present is None or data.dim() != 2 or len(data) != batch_sizes.sum() or length < len(present):
        return None
    present = torch.cat([present, present.new_zeros(length - len(present), present.shape[1])])
    padded = call(torch.masked_fill, call(torch.embedding, data, _number_rows(present)), ~present[..., None], value)
    return call(torch.transpose, padded, 0, 1) if is_batch_first else padded, present.sum(0)


def _run_lstm(
    call: Call, data: Tensor, batch_sizes: Tensor, state: Sequence[Tensor], weights: Sequence[Tensor], *options: Any
) -> Any:
    if (present := _find_present(batch_sizes)) is None or data.dim() != 2 or len(data) != batch_sizes.sum():
        return None
    has_bias, layers, dropout, is_training, is_bidirectional = options
    count, width, each, directions = present.shape[1], state[1].shape[-1], 2 + 2 * has_bias, 1 + is_bidirectional
    has_states = [x.shape for x in state] == [(layers * directions, count, width)] * 2
    if width > MAX_HIDDEN_SIZE or len(weights) != each * layers * directions or not has_states:
        return None
    (times, sequences), last = present.nonzero(as_tuple=True), present.sum(0) - 1
    rows, places, ends = [_number_rows(present)], [times * count + sequences], last * count + torch.arange(count)
    if is_bidirectional:
        rows.append(rows[0].gather(0, (last - torch.arange(len(present))[:, None]).clamp(min=0)))
        places.append((last[sequences] - times) * count + sequences)
    is_over = ~present[..., None]
    gates = torch.tensor([-SATURATED, SATURATED, 0, 0], dtype=data.dtype).repeat_interleave(width)[:, None]
    hidden, cells = [], []
    for layer in range(layers):
        data = call(torch.dropout, data, dropout, True) if layer and dropout and is_training else data
        outputs = []
        for direction in range(directions):
            number = layer * directions + direction
            first, *others = weights[number * each : (number + 1) * each]
            x = call(torch.masked_fill, call(torch.embedding, data, rows[direction]), is_over, 0.0)
            x = call(torch.cat, [x, is_over.to(data.dtype)], 2)
            own = [call(torch.narrow, part, 0, number, 1) for part in state]
            first = call(torch.cat, [first, gates], 1)
            y, _, cell = call(torch.lstm, x, own, [first, *others], has_bias, 1, 0.0, is_training, False, False)
            y = call(torch.flatten, y, 0, 1)
            outputs.append(call(torch.index_select, y, 0, places[direction]))
            hidden.append(call(torch.index_select, y, 0, ends))
            cells.append(cell)
        data = call(torch.cat, outputs, 1) if is_bidirectional else outputs[0]
    return data, call(torch.stack, hidden), call(torch.cat, cells)


#: Each takes a `Call` and torch's arguments, of which the second has real counts. None leaves the call to torch.
REWRITES: dict[Any, Callable[..., Any]] = {PACK_SEQUENCES: _pack, PAD_SEQUENCES: _pad, torch.lstm: _run_lstm}
