"""Rules for operators that fill, copy, convert, join or pad tensors."""

import functools
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import torch

from manyhands.engine.tape.ir.instructions import Formula, View
from manyhands.engine.tape.ir.sizes import MIN_SYMBOL, Size, get_hint, is_at_most, maximum
from manyhands.engine.tape.lower.builder import Builder, require
from manyhands.engine.tape.lower.rules.reductions import MAX_EXACT_COUNT


def _convert(builder: Builder, out: View, x: View | float) -> None:
    # Through float32, a tiny float64 would become false.
    require(not isinstance(x, View) or x.dtype != torch.float64 or out.dtype != torch.bool)
    builder.assign(out, x)


def _lower_clone(builder: Builder, results: Sequence[View], x: View, **_options: Any) -> None:
    _convert(builder, results[0], x)


def _lower_copy(
    builder: Builder, results: Sequence[View], _like: Any, value: View | float, _blocking: bool = False, **_options: Any
) -> None:
    _convert(builder, results[0], value)


def _lower_new_full(
    builder: Builder, results: Sequence[View], _like: View, _shape: Any, value: float, **_options: Any
) -> None:
    builder.assign(results[0], value)


def _make_fill_rule(value: int) -> Callable[..., object]:
    return lambda builder, results, *_args, **_options: builder.assign(results[0], value)


def _lower_cat(builder: Builder, results: Sequence[View], parts: Sequence[View], dim: int = 0) -> None:
    out = results[0]
    dim %= len(out.shape)
    start = 0
    for part in parts:
        if part.size:
            _convert(builder, out.narrow(dim, start, part.shape[dim]), part)
            start += part.shape[dim]


def _lower_stack(builder: Builder, results: Sequence[View], parts: Sequence[View], dim: int = 0) -> None:
    dim %= len(results[0].shape)
    _lower_cat(builder, results, [part.unsqueeze(dim) for part in parts], dim)


def _fill_around(builder: Builder, out: View, value: float, *, dim: int, start: int, length: int) -> View:
    """Emit fills of ``out`` before and after an index range along ``dim``; return the view of that range."""
    rest = out.shape[dim] - start - length
    may_vanish = any(isinstance(size, Size) and size.lowest < MIN_SYMBOL for size in (start, rest))
    for margin in [out] if may_vanish else [out.narrow(dim, 0, start), out.narrow(dim, start + length, rest)]:
        if margin.size:
            builder.assign(margin, value)
    return out.narrow(dim, start, length)


class SliceGradient(NamedTuple):
    """The gradient of a slice: ``values`` at every ``step``-th index of a dim from ``start`` on, and zero elsewhere."""

    values: View
    dim: int
    start: int
    step: int

    @property
    def length(self) -> int:
        """The number of indices."""
        return self.values.shape[self.dim]

    def narrow(self, whole: View) -> View:
        """Return the slice of the full-size gradient ``whole`` to which the values belong."""
        return whole.narrow(self.dim, self.start, self.length, self.step)


def find_slice_patch(g: View, shape: Sequence[int], dim: int, start: int, end: int, step: int) -> SliceGradient:
    """Convert the arguments of ATen's ``slice_backward`` into a `SliceGradient`."""
    indices = range(get_hint(shape[dim]))[get_hint(start) : get_hint(end) : get_hint(step)]
    require(len(g.shape) == len(shape) and get_hint(g.shape[dim]) == len(indices))
    return SliceGradient(g, dim % len(shape), start if start >= 0 else maximum(start + shape[dim], 0), step)


def find_select_patch(g: View, shape: Sequence[int], dim: int, index: int) -> SliceGradient:
    """Convert the arguments of ATen's ``select_backward`` into a `SliceGradient`."""
    require(len(g.shape) == len(shape) - 1)
    dim %= len(shape)
    return SliceGradient(g.unsqueeze(dim), dim, index if index >= 0 else index + shape[dim], 1)


def _assign_patch(builder: Builder, out: View, patch: SliceGradient) -> None:
    if patch.step == 1 and 2 * get_hint(patch.length) > get_hint(out.shape[patch.dim]):
        _fill_around(builder, out, 0, dim=patch.dim, start=patch.start, length=patch.length)
    else:
        builder.assign(out, 0)
    if patch.length:
        builder.assign(patch.narrow(out), patch.values)


def _lower_pad(builder: Builder, results: Sequence[View], x: View, pad: Sequence[int], value: float = 0) -> None:
    out = results[0]
    for index, (before, after) in enumerate(zip(pad[::2], pad[1::2], strict=True)):
        dim = len(x.shape) - 1 - index
        skipped, dropped = (0 if margin >= 0 else -margin for margin in (before, after))
        length = x.shape[dim] - skipped - dropped
        require(length > 0)
        x = x.narrow(dim, skipped, length)
        out = _fill_around(builder, out, value, dim=dim, start=before + skipped, length=length)
    builder.assign(out, x)


def _lower_repeat(builder: Builder, results: Sequence[View], x: View, repeats: Sequence[int]) -> None:
    out = results[0]
    x = x.unsqueeze(*range(len(repeats) - len(x.shape)))
    shape = tuple(n for pair in zip(repeats, x.shape, strict=True) for n in pair)
    stride = tuple(n for size, step in zip(x.shape, out.stride, strict=True) for n in (size * step, step))
    builder.assign(replace(out, shape=shape, stride=stride), x.unsqueeze(*range(0, len(shape), 2)))


def _make_range(builder: Builder, out: View, start: int = 0, step: int = 1) -> View:
    builder.kernel("write_range", out, out.size, start, step, writes=[out])
    return out


def _lower_arange(builder: Builder, results: Sequence[View], *bounds: int, **_options: Any) -> None:
    out = results[0]
    require(all(type(bound) in (int, Size) for bound in bounds) and out.is_dense())
    start_and_step = bounds[::2] if len(bounds) > 1 else ()
    if out.dtype == torch.int64:
        _make_range(builder, out, *start_and_step)
    else:
        builder.assign(out, _make_range(builder, View.new(out.shape, dtype=torch.int64), *start_and_step))


def _lower_triangle(is_upper: bool, builder: Builder, results: Sequence[View], x: View, diagonal: int = 0) -> None:
    require(x.dtype in (torch.float32, torch.bool))
    require(all(is_at_most(size, MAX_EXACT_COUNT) for size in x.shape[-2:]) and abs(get_hint(diagonal)) < 2**62)
    rows = _make_range(builder, View.new((x.shape[-2], 1), dtype=torch.int64), diagonal)
    columns = _make_range(builder, View.new(x.shape[-1:], dtype=torch.int64))
    is_kept = Formula("le", rows, columns) if is_upper else Formula("le", columns, rows)
    builder.assign(results[0], Formula("where", is_kept, x, 0))


RULES: dict[str, Callable[..., object]] = {
    **dict.fromkeys(["clone", "to_copy", "lift_fresh_copy", "scalar_tensor"], _lower_clone),
    **dict.fromkeys(["copy", "fill", "full", "full_like"], _lower_copy),
    **dict.fromkeys(["zero", "zeros", "zeros_like", "new_zeros"], _make_fill_rule(0)),
    **dict.fromkeys(["ones", "ones_like", "new_ones"], _make_fill_rule(1)),
    "new_full": _lower_new_full,
    "arange": _lower_arange,
    "tril": functools.partial(_lower_triangle, False),
    "triu": functools.partial(_lower_triangle, True),
    "cat": _lower_cat,
    "stack": _lower_stack,
    "slice_backward": lambda builder, results, *args: _assign_patch(builder, results[0], find_slice_patch(*args)),
    "select_backward": lambda builder, results, *args: _assign_patch(builder, results[0], find_select_patch(*args)),
    "constant_pad_nd": _lower_pad,
    "repeat": _lower_repeat,
}
