"""Derives the shapes, strides and offsets of views. A rule takes all arguments in the order of the schema."""

import itertools
import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from manyhands.engine.tape.ir.instructions import View
from manyhands.engine.tape.ir.memory import count_spanned_elements
from manyhands.engine.tape.ir.sizes import decide_equal, get_hint

Shape = Sequence[Any]


class UnderivableShape(Exception):
    """Raised when a rule does not cover a call, whose sizes are then pinned."""


def expect(condition: object) -> None:
    """Raise `UnderivableShape` unless a condition holds; evaluating it has left the guard."""
    if not condition:
        raise UnderivableShape


def match(shape: Shape, *others: Shape) -> Shape:
    """Guard that shapes are equal, and return the first."""
    for other in others:
        expect(len(shape) == len(other) and all(map(decide_equal, shape, other)))
    return shape


def splice(shape: Shape, dim: int, *sizes: Any) -> tuple[Any, ...]:
    """Return a shape with any number of ``sizes`` in place of a dim."""
    expect(shape)
    dim %= len(shape)
    return (*shape[:dim], *sizes, *shape[dim + 1 :])


def index_rules(groups: dict[str, Callable[..., Any]]) -> dict[str, Callable[..., Any]]:
    """Return a table with one entry for each of the names in a key."""
    return {name: rule for names, rule in groups.items() for name in names.split()}


def _restride(x: View, shape: Iterable[Any], stride: Iterable[Any], shift: Any = 0) -> View:
    return View(x.buffer, x.offset + shift, tuple(shape), tuple(stride), x.dtype)


def _view(x: View, shape: Shape, *_: Any) -> View:
    expect(count := x.size)
    for dim, size in enumerate(shape):
        if get_hint(size) < 0:
            match([size], [-1])
            shape = splice(shape, dim, count // math.prod(splice(shape, dim)))
    match([count], [math.prod(shape)])
    runs: list[tuple[Any, Any]] = []  # the lengths and steps of evenly spaced elements, the innermost first
    for size, step in zip(x.shape[::-1] or (1,), x.stride[::-1] or (1,), strict=True):
        if runs and (size == 1 or step == math.prod(runs[-1])):
            length, step = runs.pop()
            size *= length
        runs.append((size, step))
    length, step = runs.pop(0)
    stride = []
    taken = 1
    for size in reversed(shape):
        if runs and size != 1 and get_hint(taken) == get_hint(length):
            match([taken], [length])
            length, step = runs.pop(0)
            taken = 1
        stride.append(taken * step)
        taken *= size
        while get_hint(taken) > get_hint(length):  # these runs adjoin only for some sizes
            outer_length, outer_step = runs.pop(0)
            match([outer_step], [length * step])
            length *= outer_length
    return _restride(x, shape, reversed(stride))


def _unsqueeze(x: View, dim: int) -> View:
    dim %= len(x.shape) + 1
    step = x.shape[dim] * x.stride[dim] if dim < len(x.shape) else 1
    return _restride(x, (*x.shape[:dim], 1, *x.shape[dim:]), (*x.stride[:dim], step, *x.stride[dim:]))


def _squeeze(x: View, dims: Any = None) -> View:
    ndim = len(x.shape)
    dims = range(ndim) if dims is None else [dims] if isinstance(dims, int) else dims
    return x.permute(*[d for d in range(ndim) if x.shape[d] != 1 or (d not in dims and d - ndim not in dims)])


def _expand(x: View, sizes: Shape, *_: Any) -> View:
    shape: list[Any] = []
    stride: list[Any] = []
    for size, own, step in itertools.zip_longest(sizes[::-1], x.shape[::-1], x.stride[::-1]):
        if own is None:
            own = 1
            step = shape[-1] * stride[-1] if shape else 0
        if get_hint(size) < 0:
            match([size], [-1])
            size = own
        is_repeated = own == 1 and size != 1
        expect(is_repeated or decide_equal(own, size))
        shape.append(size)
        stride.append(0 if is_repeated else step)
    return _restride(x, shape[::-1], stride[::-1])


def _transpose(x: View, a: int = 0, b: int = -1) -> View:
    if dims := list(range(len(x.shape))):
        dims[a], dims[b] = dims[b], dims[a]
    return x.permute(*dims)


def _clamp_index(index: Any, lowest: Any, size: Any) -> Any:
    index = index + size if index < 0 else index
    if get_hint(index) == get_hint(size) and type(index) is int and index >= size:
        return size  # a constant limit that is just reached is likely the largest size
    return lowest if index < lowest else size if index > size else index


def take_slice(x: View, dim: int, start: Any, end: Any, step: int) -> View:
    """Return a slice, and guard how its bounds are clamped."""
    size = x.shape[dim]
    start = 0 if start is None else _clamp_index(start, 0, size)
    end = size if end is None else _clamp_index(end, start, size)
    return x.narrow(dim % len(x.shape), start, (end - start + step - 1) // step, step)


def select(x: View, dim: int, index: Any) -> View:
    """Return the view at one index of a dim, and guard that it exists."""
    index = index + x.shape[dim] if index < 0 else index
    expect(0 <= index < x.shape[dim])
    return _restride(x, splice(x.shape, dim), splice(x.stride, dim), index * x.stride[dim])


def _split_with_sizes(x: View, sizes: Shape, dim: int) -> list[View]:
    *starts, end = itertools.accumulate(sizes, initial=0)
    match([end], [x.shape[dim]])
    return [x.narrow(dim % len(x.shape), start, size) for start, size in zip(starts, sizes, strict=True)]


def _split(x: View, size: Any, dim: int) -> list[View]:
    expect(size > 0)
    full = (get_hint(x.shape[dim]) - 1) // get_hint(size)
    rest = x.shape[dim] - full * size
    expect(full >= 0 and 0 < rest <= size)
    return _split_with_sizes(x, [size] * full + [rest], dim)


def take_diagonal(x: View, offset: int, a: int, b: int) -> View:
    """Return a diagonal, and guard which side ends it."""
    if offset < 0:
        return take_diagonal(x, -offset, b, a)
    rest = x.permute(*[d for d in range(len(x.shape)) if not {d, d - len(x.shape)} & {a, b}])
    size = min(x.shape[a], x.shape[b] - offset)
    expect(size > 0)
    return _restride(x, (*rest.shape, size), (*rest.stride, x.stride[a] + x.stride[b]), offset * x.stride[b])


def unfold(x: View, dim: int, size: int, step: int) -> View:
    """Return sliding windows, and guard that one fits."""
    expect(x.shape and size <= x.shape[dim])
    starts = take_slice(x, dim, 0, x.shape[dim] - size + 1, step)
    if step == 1 and starts.shape[dim] <= size:  # torch orders dims with equal strides by their sizes
        decide_equal(starts.shape[dim], size)
    return _restride(x, (*starts.shape, size), (*starts.stride, x.stride[dim]))


def _as_strided(x: View, shape: Shape, stride: Shape, offset: Any) -> View:
    offset = x.offset if offset is None else offset
    expect(all(n >= 0 for n in (offset, *stride)))
    expect((offset + count_spanned_elements(shape, stride)) * x.dtype.itemsize <= x.buffer.size_B)
    return _restride(x, shape, stride, offset - x.offset)


RULES = index_rules({
    "alias detach lift_fresh": lambda x: x,
    "view.default unsafe_view reshape_alias": _view,
    "unsqueeze": _unsqueeze,
    "squeeze": _squeeze,
    "expand": _expand,
    "t transpose": _transpose,
    "permute": lambda x, dims: x.permute(*dims),
    "slice": take_slice,
    "select": select,
    "unbind": lambda x, dim: [select(x, dim, index) for index in range(x.shape[dim])],
    "split unsafe_split": _split,
    "split_with_sizes unsafe_split_with_sizes": _split_with_sizes,
    "diagonal": take_diagonal,
    "unfold": unfold,
    "as_strided": _as_strided,
})  # fmt: skip
