"""Lowering rules for operators that gather or scatter by integer index tensors, and for argmax and argmin."""

import functools
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch

from manyhands.engine.tape.ir.instructions import Formula, UnsupportedOperator, View, get_buffers
from manyhands.engine.tape.ir.sizes import can_broadcast, count_threads, get_hint, is_at_most, is_same_shape, minimum
from manyhands.engine.tape.lower.builder import MIN_PARALLEL_ELEMENTS, Builder, require

#: As in ``kernels/indexing.cpp``.
MAX_DIMS = 5
MAX_INDICES = 3
#: Every thread of a scatter reads all indices, which pays only for rows of at least this many numbers.
MIN_PARALLEL_ROW = 16
#: Adding to some rows of a table beats adding whole tables if these have this many times as many rows.
MIN_ROWS_PER_LOOKUP = 8
#: A shorter row takes as long as one of this length.
ROW_ELEMENTS = 64
#: The kernel and its last argument for each way to scatter.
SCATTERS = {"assign": ("put", 0), "sum": ("put", 1), "amax": ("put_extreme", 1), "amin": ("put_extreme", -1)}
NEUTRAL_VALUES = {"sum": 0.0, "mean": 0.0, "amax": -math.inf, "amin": math.inf}


@dataclass(frozen=True)
class Lookup:
    """An indexing operation: which elements of the source view ``table`` form a result of ``shape``.

    Such an element lies at ``stride`` times its position, and moves along the table's ``dims`` by the ``indices`` at
    that position.
    """

    table: View
    shape: tuple[int, ...]
    stride: tuple[int, ...]
    dims: Sequence[int]
    indices: Sequence[View]
    #: Whether negative indices count from the end.
    wraps: bool = False
    #: An index that is left out, unless this is negative.
    skipped: int = -1


def _broadcast(x: View, shape: Sequence[int]) -> View:
    require(can_broadcast(x.shape, shape))
    x = x.unsqueeze(*range(len(shape) - len(x.shape)))
    return replace(x, shape=tuple(shape), stride=tuple(s * (n > 1) for n, s in zip(x.shape, x.stride, strict=True)))


def _look_up_slices(table: View, indices: Sequence[View | None], *, wraps: bool = False) -> Lookup:
    """Return the `Lookup` that describes ``table[indices]``, where an index of None selects a whole dim."""
    dims = [dim for dim, index in enumerate(indices) if index is not None]
    index_views = [index for index in indices if index is not None]
    require(index_views and len(indices) <= len(table.shape))
    ndim = max(len(index.shape) for index in index_views)
    shapes = [(1,) * (ndim - len(index.shape)) + index.shape for index in index_views]
    common = [max(sizes, key=get_hint) for sizes in zip(*shapes, strict=True)]
    others = [dim for dim in range(len(table.shape)) if dim not in dims]
    start = dims[0] if dims[-1] - dims[0] == len(dims) - 1 else 0  # NumPy's rule for the place of the indexed dims
    rest = table.permute(*others).unsqueeze(*range(start, start + ndim))
    shape = (*rest.shape[:start], *common, *rest.shape[start + ndim :])
    spread = [i.unsqueeze(*range(len(i.shape), len(i.shape) + len(others) - start)) for i in index_views]
    return Lookup(table, shape, rest.stride, dims, spread, wraps)


def _look_up_along(table: View, dim: int, index: View) -> Lookup:
    """Return the `Lookup` that describes ``table.index_select(dim, index)``."""
    require(table.shape)
    return _look_up_slices(table, [*[None] * (dim % len(table.shape)), index if index.shape else index.unsqueeze(0)])


def _look_up_elements(table: View, dim: int, index: View) -> Lookup:
    """Return the `Lookup` that describes ``table.gather(dim, index)``."""
    require(table.shape and len(table.shape) == len(index.shape))
    dim %= len(table.shape)
    require(all(d == dim or is_at_most(size, table.shape[d]) for d, size in enumerate(index.shape)))
    return Lookup(table, index.shape, table.narrow(dim, 0, 1, step=0).stride, [dim], [index])


def _skip_repetition(builder: Builder, index: View) -> View:
    """Return an index that ``repeat`` has made as the view that ``expand`` would, so that whole rows are moved."""
    call = builder.flow.find_call(index, "repeat")
    if call is None or len((source := call.args[0]).shape) != len(index.shape):
        return index
    is_expansion = all(1 in pair for pair in zip(source.shape, call.args[1], strict=True))
    return source if is_expansion and builder.flow.are_unchanged([source], after=call) else index


def _describe(builder: Builder, lookup: Lookup, values: View, order: Sequence[int]) -> tuple[list[View | None], int]:
    """Return the leading arguments of the gather and scatter kernels, which visit dims in ``order``, and the row
    length.
    """
    table = lookup.table
    sources = [_skip_repetition(builder, index) for index in lookup.indices]
    indices = [_broadcast(index, lookup.shape) for index in sources]
    absent = MAX_INDICES - len(indices)
    require(absent >= 0 and all(index.dtype in (torch.int64, torch.int32) for index in indices))
    dims: list[list[int]] = []  # the fields of ``Lookup::Dim``
    for dim in order:
        size = lookup.shape[dim]
        strides = [values.stride[dim], lookup.stride[dim], *(index.stride[dim] for index in indices), *[0] * absent]
        if dims and dims[-1][1:] == [stride * size for stride in strides]:
            dims[-1] = [dims[-1][0] * size, *strides]
        elif size != 1:
            dims.append([size, *strides])
    single = [1, 0, 0, *[0] * MAX_INDICES]
    row = dims.pop() if dims and not any(dims[-1][-MAX_INDICES:]) else single
    dims = dims or [single]
    require(len(dims) <= MAX_DIMS)
    fields = [len(dims), len(indices), int(lookup.wraps), lookup.skipped]
    for dim, index in zip(lookup.dims, indices, strict=True):
        fields += [table.shape[dim], table.stride[dim], int(index.dtype == torch.int32)]
    fields += [0, 0, 0] * absent
    for entry in [row, *dims, *[single] * (MAX_DIMS - len(dims))]:
        fields += entry
    return [builder.table(fields), *sources, *[None] * absent], row[0]


def _emit_take(builder: Builder, out: View, lookup: Lookup) -> None:
    require(is_same_shape(out.shape, lookup.shape) and out.dtype == lookup.table.dtype)
    require(out.dtype.itemsize in (1, 2, 4, 8) and not out.dtype.is_complex)
    arguments, _ = _describe(builder, lookup, out, out.order)
    kernel = builder.kernel("take", *arguments, lookup.table, out, out.dtype.itemsize, writes=[out])
    kernel.threads = count_threads(out.size, MIN_PARALLEL_ELEMENTS)


def _emit_put(builder: Builder, lookup: Lookup, values: View, *, start: View | float, mode: str) -> None:
    """Emit a scatter: initialize the destination from ``start``, then write or reduce ``values`` at the indices. Of
    writes to the same index, the last wins.
    """
    out = lookup.table
    require(out.dtype == values.dtype == torch.float32 and out.is_dense(out.order))
    require(out.buffer not in get_buffers([values, *lookup.indices]))
    values = _broadcast(values, lookup.shape)
    arguments, row = _describe(builder, lookup, values, range(len(lookup.shape)))
    if start != out:
        builder.assign(out, start)
    name, option = SCATTERS[mode]
    kernel = builder.kernel(name, *arguments, out, values, out.size, option, writes=[out])
    kernel.reads.add(out.buffer)
    kernel.threads = minimum(kernel.threads, count_threads(row, MIN_PARALLEL_ROW))


def _lower_embedding(
    builder: Builder, results: Sequence[View], weight: View, indices: View, *_of_gradient: Any
) -> None:
    _emit_take(builder, results[0], _look_up_slices(weight, [indices]))


def _lower_embedding_backward(
    builder: Builder,
    results: Sequence[View],
    gradient: View,
    indices: View,
    num_weights: int,
    padding_idx: int,
    scale_grad_by_freq: bool,
) -> None:
    require(not scale_grad_by_freq)
    lookup = replace(_look_up_slices(results[0], [indices]), skipped=padding_idx)
    _emit_put(builder, lookup, gradient, start=0.0, mode="sum")


def has_few_rows(gradient: View, indices: View, num_weights: int, padding_idx: int, scale_grad_by_freq: bool) -> bool:
    """Return whether the gradient of an embedding, given its operator's arguments, should be added row by row."""
    rows, width = get_hint(indices.size), get_hint(gradient.shape[-1])
    return (
        0 < MIN_ROWS_PER_LOOKUP * rows * max(width, ROW_ELEMENTS) <= get_hint(num_weights) * width
        and not scale_grad_by_freq
    )


def _add_embedding_gradient(builder: Builder, results: Sequence[View], total: View, term: Any) -> None:
    """Lower ``total += term`` without computing the rows of the term that are zero. It rounds as that would."""
    require(results[0] is total and isinstance(term, View) and term.shape == total.shape)
    call = builder.flow.find_call(term, "embedding_dense_backward")
    if call is None or not has_few_rows(*call.args):
        raise UnsupportedOperator
    gradient, indices, _, padding_idx, _ = call.args
    require(builder.flow.are_unchanged([gradient, indices], after=call))
    lookup = _look_up_slices(total, [indices])
    earlier, added = View.new(lookup.shape), View.new(lookup.shape)
    _emit_take(builder, earlier, lookup)
    _emit_put(builder, lookup, builder.assign(View.new(total.shape[1:]), 0.0), start=total, mode="assign")
    _emit_put(builder, replace(lookup, skipped=padding_idx), gradient, start=total, mode="sum")
    _emit_take(builder, added, lookup)
    _emit_put(builder, lookup, builder.assign(added, earlier + added), start=total, mode="assign")


def _lower_index(builder: Builder, results: Sequence[View], x: View, indices: Sequence[View | None]) -> None:
    _emit_take(builder, results[0], _look_up_slices(x, indices, wraps=True))


def _lower_index_put(
    builder: Builder,
    results: Sequence[View],
    x: View,
    indices: Sequence[View | None],
    values: View,
    accumulate: bool = False,
    unsafe: bool = False,
) -> None:
    if len(indices) == 1 and (mask := indices[0]) and mask.dtype == torch.bool:  # x[mask] = number
        require(x.dtype == values.dtype == torch.float32 and not values.shape and not accumulate)
        require(is_same_shape(mask.shape, x.shape[: len(mask.shape)]))
        builder.assign(results[0], Formula("where", mask.unsqueeze(*range(len(mask.shape), len(x.shape))), values, x))
        return
    lookup = _look_up_slices(results[0], indices, wraps=True)
    _emit_put(builder, lookup, values, start=x, mode="sum" if accumulate else "assign")


def _lower_index_select(builder: Builder, results: Sequence[View], x: View, dim: int, index: View) -> None:
    _emit_take(builder, results[0], _look_up_along(x, dim, index))


def _lower_index_add(
    builder: Builder, results: Sequence[View], x: View, dim: int, index: View, source: View, *, alpha: float = 1
) -> None:
    require(source.dtype == torch.float32)
    if alpha != 1:
        source = builder.assign(View.new(source.shape), source * alpha)
    _emit_put(builder, _look_up_along(results[0], dim, index), source, start=x, mode="sum")


def _lower_gather(
    builder: Builder, results: Sequence[View], x: View, dim: int, index: View, *, sparse_grad: bool = False
) -> None:
    _emit_take(builder, results[0], _look_up_elements(x, dim, index))


def _lower_scatter(
    mode: str, builder: Builder, results: Sequence[View], x: View, dim: int, index: View, source: View | float
) -> None:
    if isinstance(source, View):
        require(len(source.shape) == len(index.shape) and all(map(is_at_most, index.shape, source.shape)))
        values = replace(source, shape=index.shape)  # the source may be larger
    else:
        require(x.dtype == torch.float32)
        values = builder.assign(View.new(index.shape[-1:]), source)  # the kernels are fastest with whole rows
    _emit_put(builder, _look_up_elements(results[0], dim, index), values, start=x, mode=mode)


def _lower_scatter_reduce(
    builder: Builder,
    results: Sequence[View],
    x: View,
    dim: int,
    index: View,
    source: View,
    reduce: str,
    *,
    include_self: bool = True,
) -> None:
    require(reduce in NEUTRAL_VALUES)
    out = results[0]
    if not include_self:
        _lower_scatter("assign", builder, results, x, dim, index, NEUTRAL_VALUES[reduce])
        x = out
    _lower_scatter("sum" if reduce == "mean" else reduce, builder, results, x, dim, index, source)
    if reduce == "mean":
        counts = builder.assign(View.new(out.shape), float(include_self))
        _lower_scatter("sum", builder, [counts], counts, dim, index, 1.0)
        builder.assign(out, out / Formula("max", counts, 1))


def _lower_extreme(
    sign: float, builder: Builder, results: Sequence[View], x: View, dim: Any, keepdim: bool = False
) -> None:
    """Lower ``max`` or ``min`` along a dim, or ``argmax`` or ``argmin``, which return only the indices."""
    require(isinstance(dim, int) and x.shape and x.dtype == torch.float32)
    dim %= len(x.shape)
    require(x.shape[dim] < 2**30)
    *wanted, places = (out if keepdim else out.unsqueeze(dim) for out in results)
    # The kernel's results are contiguous if the other dims lie in their order.
    others = [d for d in range(len(x.shape)) if d != dim]
    orders = [[*others[:i], dim, *others[i:]] for i in range(len(x.shape))]
    order = next((order for order in orders if x.is_dense(order)), orders[dim])
    require(places.is_dense())
    inner = math.prod(x.shape[d] for d in order[order.index(dim) + 1 :])
    sizes = (places.size // inner, x.shape[dim], inner)
    with builder.dense_output(wanted[0] if wanted else View.new(places.shape)) as values:
        builder.kernel("find_extreme", builder.dense(x, order), *sizes, sign, values, places, writes=[values, places])


RULES: dict[str, Callable[..., object]] = {
    "add": _add_embedding_gradient,
    "argmax": functools.partial(_lower_extreme, 1.0),
    "argmin": functools.partial(_lower_extreme, -1.0),
    "embedding": _lower_embedding,
    "embedding_dense_backward": _lower_embedding_backward,
    "gather": _lower_gather,
    "index": _lower_index,
    "index_add": _lower_index_add,
    "index_put": _lower_index_put,
    "index_put_impl": _lower_index_put,
    "index_select": _lower_index_select,
    "max": functools.partial(_lower_extreme, 1.0),
    "min": functools.partial(_lower_extreme, -1.0),
    "scatter": functools.partial(_lower_scatter, "assign"),
    "scatter_add": functools.partial(_lower_scatter, "sum"),
    "scatter_reduce": _lower_scatter_reduce,
}
