"""Derives the shapes that general operators return.

A rule takes all arguments in the order of the schema. It returns one shape for all results, or a shape for `Each`.
"""

from typing import Any

import torch

from manyhands.engine.tape.ir.instructions import View
from manyhands.engine.tape.ir.sizes import Size, decide_equal
from manyhands.engine.tape.trace.symbolic import views
from manyhands.engine.tape.trace.symbolic.views import Shape, expect, index_rules, match, splice


class Each:
    """The shape of each result of an operator; None for one that is constant. Torch leaves unused ones empty."""

    def __init__(self, *shapes: Shape | None) -> None:
        self.shapes = shapes


def broadcast(*shapes: Shape) -> Shape:
    """Return the shape to which others broadcast, and guard that they do."""
    result = max(shapes, key=len)
    for shape in shapes:
        if shape != result:
            for dim, size in enumerate(shape, len(result) - len(shape)):
                if result[dim] == 1:
                    result = splice(result, dim, size)
                else:
                    expect(size == 1 or decide_equal(size, result[dim]))
    return result


def broadcast_operands(*args: Any) -> Shape:
    """Return the shape of an elementwise operator's result."""
    return broadcast((), *[x.shape for x in args if type(x) is View])


def keep_shape(x: View, *_: Any) -> Shape:
    """Return the shape of the first argument."""
    return x.shape


def _divide(a: Any, b: Any, *_: Any) -> Shape:
    expect(not isinstance(b, Size) or b != 0)
    return broadcast_operands(a, b)


def _reduce(x: View, dims: Any = None, keepdim: bool = False, *_: Any) -> Shape:
    ndim = len(x.shape)
    dims = [dims] if isinstance(dims, int) else dims or range(ndim)
    kept = [d not in dims and d - ndim not in dims for d in range(ndim)]
    return [size if is_kept else 1 for size, is_kept in zip(x.shape, kept, strict=True) if is_kept or keepdim]


def _multiply(a: View, b: View) -> Shape:
    batch = a.shape[:-2]
    match((*batch, a.shape[-1]), b.shape[: len(batch) + 1])
    return (*a.shape[:-1], *b.shape[len(batch) + 1 :])


def _multiply_groups(a: View, b: View, ends: View | None, *_: Any) -> Shape:
    expect(len(a.shape) == 2 and ends is not None)
    assert ends is not None
    match([a.shape[1], *ends.shape[: len(b.shape) - 2]], [b.shape[-2], *b.shape[:-2]])
    return (*ends.shape[: 3 - len(b.shape)], a.shape[0], b.shape[-1])


def _measure_distances(a: View, b: View, *_: Any) -> Shape:
    match(a.shape[-1:], b.shape[-1:])
    return (*broadcast(a.shape[:-2], b.shape[:-2]), a.shape[-2], b.shape[-2])


def _embed_diagonal(x: View, offset: int, *dims: int) -> Shape:
    *shape, size = x.shape
    for dim in sorted(d % (len(x.shape) + 1) for d in dims):
        shape.insert(dim, size + abs(offset))
    return shape


def _topk(x: View, k: Any, dim: int, *_: Any) -> Shape:
    expect(x.shape and k <= x.shape[dim])
    return splice(x.shape, dim, k)


def _cat(parts: list[View], dim: int) -> Shape:
    shapes = [x.shape for x in parts if x.shape != (0,)]  # torch skips those
    expect(shapes)
    match(*(splice(shape, dim) for shape in shapes))
    return splice(shapes[0], dim, sum(shape[dim] for shape in shapes))


def _stack(parts: list[View], dim: int) -> Shape:
    shape = match(*(x.shape for x in parts))
    dim %= len(shape) + 1
    return (*shape[:dim], len(parts), *shape[dim:])


def _repeat(x: View, repeats: Shape) -> Shape:
    expect(all(count >= 0 for count in repeats))
    shape = (1,) * (len(repeats) - len(x.shape)) + x.shape
    return [size * count for size, count in zip(shape, repeats, strict=True)]


def _arange(start: Any, end: Any, step: Any, *_: Any) -> Shape:
    expect(all(isinstance(x, int | Size) for x in (start, end, step)))
    if step < 0:
        return _arange(end, start, -step)
    expect(end >= start)
    return [-((start - end) // step) if isinstance(step, Size) else (end - start + step - 1) // step]


def _draw_integers(low: Any, high: Any, shape: Shape, *_: Any) -> Shape:
    expect(low < high <= 2**24)  # floats cannot hold larger ones
    return shape


def _allocate_strided(shape: Shape, stride: Shape, *_: Any) -> Shape:
    """Guard that the strides are dense, as those of all other results."""
    dims = sorted((d for d, size in enumerate(shape) if size != 1), key=lambda d: -stride[d])
    match([stride[d] for d in dims], View.new([shape[d] for d in dims]).stride)
    return shape


def _scatter_view(take: Any) -> Any:
    """Return the rule for an operator that places a tensor in a view of a larger one."""

    def derive(part: View, shape: Shape, *args: Any) -> Shape:
        broadcast(take(View.new(shape), *args).shape, part.shape)
        return shape

    return derive


def _index(x: View, indices: list[View | None]) -> Shape:
    given = {dim: index for dim, index in enumerate(indices) if index is not None}
    expect(given and all(index.dtype in (torch.int32, torch.int64) for index in given.values()))
    rest = [size for dim, size in enumerate(x.shape) if dim not in given]
    first = min(given) if max(given) - min(given) < len(given) else 0
    return (*rest[:first], *broadcast_operands(*given.values()), *rest[first:])


def _index_put(x: View, indices: list[View | None], values: View, *_: Any) -> Shape:
    *others, mask = indices
    if mask is not None and mask.dtype is torch.bool and not any(others):
        end = len(others) + len(mask.shape)
        match(mask.shape, x.shape[len(others) : end])
        match(shape := (*x.shape[: len(others)], 1, *x.shape[end:]), broadcast(shape, values.shape))
    else:
        broadcast(_index(x, indices), values.shape)
    return x.shape


def _index_add(x: View, dim: int, index: View, source: View, *_: Any) -> Shape:
    match(splice(x.shape, dim, index.size), source.shape)
    return x.shape


def _expect_within(inner: Shape, outer: Shape) -> None:
    expect(len(inner) == len(outer) and all(a <= b for a, b in zip(inner, outer, strict=True)))


def _gather(x: View, dim: int, index: View, *_: Any) -> Shape:
    _expect_within(splice(index.shape, dim), splice(x.shape, dim))
    return index.shape


def _scatter(x: View, dim: int, index: View, source: Any, *_: Any) -> Shape:
    _gather(x, dim, index)
    if isinstance(source, View):
        _expect_within(index.shape, source.shape)
    return x.shape


#: By name, or by name and overload. Operators that torch tags as pointwise need no entry.
RULES = index_rules({
    "copy fill masked_fill where rsub bernoulli normal.default prelu_kernel prelu_kernel_backward "
    "elu_backward gelu gelu_backward hardsigmoid_backward hardswish hardswish_backward hardtanh_backward leaky_relu "
    "leaky_relu_backward log_sigmoid_forward log_sigmoid_backward mish_backward softplus_backward softshrink_backward "
    "hardshrink_backward softmax_backward_data log_softmax_backward_data normal.Tensor_float normal.float_Tensor "
    "normal.Tensor_Tensor elu celu hardsigmoid hardtanh mish threshold eq ne lt le gt ge abs": broadcast_operands,
    "to_copy zero empty_like zeros_like ones_like full_like rand_like randn_like uniform exponential "
    "random softmax safe_softmax log_softmax cumsum cumprod logcumsumexp cummax cummin sort flip roll tril triu "
    "index_fill bucketize.Tensor isin.Tensor_Tensor": keep_shape,
    "div floor_divide fmod remainder": _divide,
    "empty zeros ones full rand randn": lambda shape, *_: shape,
    "new_empty new_zeros new_ones new_full": lambda x, shape, *_: shape,
    "empty_strided": _allocate_strided,
    "new_empty_strided": lambda x, *args: _allocate_strided(*args),
    "randint.default": lambda *args: _draw_integers(0, *args),
    "randint.low": _draw_integers,
    "randint_like.default": lambda x, high, *_: _draw_integers(0, high, x.shape),
    "randint_like.low_dtype": lambda x, low, high, *_: _draw_integers(low, high, x.shape),
    "randperm.default": lambda n, *_: _draw_integers(0, n, [n]),
    "eye.default": lambda n, *_: (n, n),
    "eye.m": lambda n, m, *_: (n, m),
    "arange.default": lambda end, *_: _arange(0, end, 1),
    "arange.start": lambda start, end, *_: _arange(start, end, 1),
    "arange.start_step": _arange,
    "scalar_tensor sum.default mean.default prod.default is_all_true is_any_true trace": lambda *_: (),
    "sum mean prod nansum amax amin aminmax argmax argmin all any logsumexp count_nonzero median "
    "max.default max.dim min.default min.dim": _reduce,
    "var std var_mean std_mean": lambda x, dims, correction, keepdim: _reduce(x, dims, keepdim),
    "linalg_vector_norm norm.Scalar norm.ScalarOpt_dim": lambda x, order, *args: _reduce(x, *args),
    "topk": _topk,
    "mm.default bmm.default mv dot": _multiply,
    "addmm.default baddbmm.default addmv": lambda x, a, b, *_: broadcast(_multiply(a, b), x.shape),
    "grouped_mm": _multiply_groups,
    "histc": lambda x, bins, *_: [bins],
    "cdist_forward euclidean_dist": _measure_distances,
    "cdist_backward": lambda dy, a, *_: (*dy.shape[:-1], a.shape[-1]),
    "diagonal_copy": lambda *args: views.take_diagonal(*args).shape,
    "diag_embed": _embed_diagonal,
    "cat": _cat,
    "stack": _stack,
    "repeat": _repeat,
    "slice_backward": _scatter_view(views.take_slice),
    "select_backward": _scatter_view(views.select),
    "diagonal_backward": _scatter_view(views.take_diagonal),
    "unfold_backward": _scatter_view(views.unfold),
    "index": _index,
    "index_put index_put_impl": _index_put,
    "index_select": lambda x, dim, index: splice(x.shape, dim, index.size),
    "index_add index_copy index_reduce": _index_add,
    "gather": _gather,
    "scatter scatter_add scatter_reduce": _scatter,
})  # fmt: skip
