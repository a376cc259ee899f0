"""Rules for pooling, upsampling and padding along the last two dims, and their gradients.

Each is described by one `ResamplingAxis` for the rows and one for the columns. The gradient of a weighted sum is the
weighted sum with the transposed axes.
"""

import contextlib
import enum
import functools
import struct
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import torch

from manyhands._internal.torch_compat.operators import operator_name
from manyhands.engine.kernels.bindings import kernels
from manyhands.engine.tape.ir.instructions import Kernel, UnsupportedOperator, View, get_channels_last_order
from manyhands.engine.tape.ir.sizes import get_hint, is_at_most, is_symbolic
from manyhands.engine.tape.lower.builder import Builder, require
from manyhands.engine.tape.lower.rules import elementwise

ORDER = get_channels_last_order(4)
#: The tables of a longer axis would crowd the cache.
MAX_AXIS_SIZE = 2**14
#: The kernels number taps and pixels in int32.
MAX_INDEX = 2**31 - 1
#: A pixel's taps are added one by one in float32, which loses digits over many more.
MAX_WINDOW_SIZE = 2**12
#: Torch pads a contiguous tensor row by row, which was 2.4 times as fast with 3 channels, and half as fast with 32.
MIN_PADDED_CHANNELS = 8
#: The kernel's vectors lie along the channels, so from this number on, signals of one channel take their place.
MIN_SIGNALS_PER_THREAD = 8


class Resampling(enum.IntEnum):
    """The ways to resample an axis, as in ``kernels/tables.cpp``."""

    MAX_POOL = 0
    AVERAGE_POOL = 1
    ADAPTIVE_POOL = 2
    NEAREST = 3
    LINEAR = 4
    ALIGNED_LINEAR = 5
    REFLECTION = 6
    REPLICATION = 7


class Taps(NamedTuple):
    """For each output position along a dim, the input positions and their weights."""

    table: View
    weights: View
    #: The most that one position has in the recorded step.
    longest: int


class ResamplingAxis(NamedTuple):
    """A resampling of ``source`` positions along one dim to ``size``, as in ``kernels/tables.cpp``."""

    kind: Resampling
    source: int
    size: int
    kernel: int = 1
    stride: int = 1
    padding: int = 0
    dilation: int = 1
    counts_padding: bool = False
    #: Of an average; zero for the size of its window.
    divisor: int = 0
    is_transposed: bool = False

    @property
    def max_taps(self) -> int:
        """A bound on the taps of all positions together."""
        return self.source + self.size if self.kind is Resampling.ADAPTIVE_POOL else self.size * self.kernel

    def transpose(self) -> ResamplingAxis:
        """Return the transposed resampling, which maps output gradients to input gradients."""
        return self._replace(is_transposed=True)

    def list_taps(self, builder: Builder) -> Taps:
        """Return the kernels' tables. They are constants, unless the sizes change."""
        require(is_at_most(self.max_taps, MAX_INDEX))
        length = 3 + (self.source if self.is_transposed else self.size) + self.max_taps
        table = View.of(torch.empty(get_hint(length), dtype=torch.int32, device="cpu"))
        weights = View.of(torch.empty(get_hint(self.max_taps), dtype=torch.float32, device="cpu"))
        fields = struct.pack(f"{len(self)}q", *map(get_hint, self))
        pointers = (kernels.point_to(x.buffer.storage) for x in (table, weights))
        longest = kernels.load_kernel("mh_list_taps", "ppp", "l")(*pointers, fields)
        if is_symbolic(*self):
            table = View.new([length], dtype=torch.int32)
            weights = View.new([self.max_taps])
            builder.code.append(Kernel(set(), {table.buffer, weights.buffer}, "list_taps", [table, weights, *self]))
        return Taps(table, weights, longest)


#: Takes the dim (0 for the rows, 1 for the columns), the sizes of source and result, and the operator's options.
DescribeAxis = Callable[..., ResamplingAxis]


def _pick(option: int | Sequence[int], dim: int) -> int:
    return option[dim % len(option)] if isinstance(option, Sequence) else option


def _describe_max_pool(
    dim: int,
    source: int,
    size: int,
    kernel: Any,
    stride: Any = (),
    padding: Any = 0,
    dilation: Any = 1,
    ceil: bool = False,
) -> ResamplingAxis:
    kernel, stride, padding, dilation = (_pick(option, dim) for option in (kernel, stride or kernel, padding, dilation))
    require(padding == 0 or is_at_most(dilation, source))  # or a window might be empty
    return ResamplingAxis(Resampling.MAX_POOL, source, size, kernel, stride, padding, dilation)


def _describe_average_pool(
    dim: int,
    source: int,
    size: int,
    kernel: Any,
    stride: Any = (),
    padding: Any = 0,
    ceil: bool = False,
    counts_padding: bool = True,
    divisor: int | None = None,
) -> ResamplingAxis:
    kernel, stride, padding = (_pick(option, dim) for option in (kernel, stride or kernel, padding))
    axis = ResamplingAxis(Resampling.AVERAGE_POOL, source, size, kernel, stride, padding, counts_padding=counts_padding)
    return axis if divisor is None else axis._replace(divisor=divisor if dim else 1)


def _describe_adaptive_pool(dim: int, source: int, size: int, output_size: Any = None) -> ResamplingAxis:
    return ResamplingAxis(Resampling.ADAPTIVE_POOL, source, size)


def _require_exact_scale(source: int, size: int, scales: Sequence[float | None], dim: int) -> None:
    """Reject a scale that differs from the ratio of the sizes; torch's kernels do not all treat it identically."""
    scale = scales[dim % len(scales)] if scales else None
    if scale is not None and is_symbolic(source, size):
        numerator, denominator = float(scale).as_integer_ratio()
        require(numerator * source == denominator * size)
    else:
        require(scale is None or scale * source == size)


def _describe_nearest(dim: int, source: int, size: int, output_size: Any, *scales: float | None) -> ResamplingAxis:
    _require_exact_scale(source, size, scales, dim)
    # Torch computes the places in float32, which for some ratios moves a border between two of them.
    if is_symbolic(source, size):
        factor = get_hint(size) // get_hint(source)
        require(factor.bit_count() == 1 and size == factor * source and is_at_most(size, 2**24))
    else:
        places = (torch.arange(size, dtype=torch.float32, device="cpu") * (source / size)).long().tolist()
        require(places == [i * source // size for i in range(size)])
    return ResamplingAxis(Resampling.NEAREST, source, size)


def _describe_linear(
    dim: int, source: int, size: int, output_size: Any, aligns: bool, *scales: float | None
) -> ResamplingAxis:
    _require_exact_scale(source, size, scales, dim)
    return ResamplingAxis(Resampling.ALIGNED_LINEAR if aligns else Resampling.LINEAR, source, size, kernel=2)


def _describe_padding(kind: Resampling, dim: int, source: int, size: int, padding: Sequence[int]) -> ResamplingAxis:
    margins = padding[:2] if dim else padding[2:]
    require(all(margin >= 0 and (kind is Resampling.REPLICATION or margin < source) for margin in margins))
    return ResamplingAxis(kind, source, size, padding=margins[0])


_REFLECTION = functools.partial(_describe_padding, Resampling.REFLECTION)
_REPLICATION = functools.partial(_describe_padding, Resampling.REPLICATION)


def _as_images(x: View, ndim: int = 2) -> View:
    """Return the operand of a 1-D or 2-D resampling operator as a [batch, channels, height, width] view."""
    x = x.unsqueeze(len(x.shape) - 1) if ndim == 1 else x
    x = x.unsqueeze(0) if len(x.shape) == 3 else x
    require(len(x.shape) == 4 and max(map(get_hint, x.shape[2:])) <= MAX_AXIS_SIZE)
    require(is_at_most(x.shape[2] * x.shape[3], MAX_INDEX))
    return x


def _describe_axes(
    describe: DescribeAxis, x: View, y: View, options: Sequence[Any], ndim: int = 2
) -> list[ResamplingAxis]:
    require(x.dtype == y.dtype == torch.float32)
    axes = [describe(dim, x.shape[2 + dim], y.shape[2 + dim], *options) for dim in range(2 - ndim, 2)]
    return axes if ndim == 2 else [ResamplingAxis(Resampling.NEAREST, 1, 1), *axes]


def describe_max_pool(x: View, y: View, options: Sequence[Any]) -> list[ResamplingAxis]:
    """Return the axes of ``aten.max_pool2d_with_indices``."""
    return _describe_axes(_describe_max_pool, x, y, options)


def _emit_resampling(builder: Builder, x: View, y: View, axes: Sequence[ResamplingAxis]) -> None:
    rows, columns = (axis.list_taps(builder) for axis in axes)
    require(rows.longest * columns.longest <= MAX_WINDOW_SIZE)
    # Windows may grow with the sizes.
    require(is_at_most(x.shape[2] * x.shape[3], MAX_WINDOW_SIZE * y.shape[2] * y.shape[3]))
    tables = [rows.table, columns.table, rows.weights, columns.weights]
    if x.shape[1] == x.shape[2] == y.shape[2] == 1 and get_hint(x.shape[0]) >= MIN_SIGNALS_PER_THREAD * builder.threads:
        x, y = x.permute(1, 0, 2, 3), y.permute(1, 0, 2, 3)
    with builder.dense_output(y, ORDER) as out:
        builder.kernel("resample", builder.dense(x, ORDER), out, *x.shape[:2], *tables, writes=[out])


def _resample(
    describe: DescribeAxis, ndim: int, builder: Builder, results: Sequence[View], x: View, *options: Any
) -> None:
    x, y = _as_images(x, ndim), _as_images(results[0], ndim)
    require(describe not in (_REFLECTION, _REPLICATION) or get_hint(x.shape[1]) >= MIN_PADDED_CHANNELS)
    _emit_resampling(builder, x, y, _describe_axes(describe, x, y, options, ndim))


def _resample_backward(
    describe: DescribeAxis, ndim: int, builder: Builder, results: Sequence[View], gradient: View, *options: Any
) -> None:
    # Besides the forward operator's options there is its operand, or after the result's size that operand's size.
    options = options[1:] if isinstance(options[0], View) else (options[0], *options[2:])
    dx, gradient = _as_images(results[0], ndim), _as_images(gradient, ndim)
    axes = _describe_axes(describe, dx, gradient, options, ndim)
    _emit_resampling(builder, gradient, dx, [axis.transpose() for axis in axes])


def _lower_max_pool(describe: DescribeAxis, builder: Builder, results: Sequence[View], x: View, *options: Any) -> None:
    floor = -torch.inf
    relu = builder.flow.find_call(x, "relu")
    if relu is not None and builder.flow.are_unchanged(relu.args[:1], after=relu):
        x = relu.args[0]
        floor = 0.0
    x, y, indices = map(_as_images, (x, *results))
    tables = [axis.list_taps(builder).table for axis in _describe_axes(describe, x, y, options)]
    with open_max_pool(builder, y, indices) as (out, winners):
        arguments = [builder.dense(x, ORDER), out, winners, *y.shape[:2], *tables, floor]
        builder.kernel("max_pool", *arguments, writes=[out, winners])


@contextlib.contextmanager
def open_max_pool(builder: Builder, y: View, indices: View) -> Iterator[tuple[View, View]]:
    """Yield where a kernel writes the maxima and their places, from which torch's two results then follow."""
    winners = View.new(y.shape, ORDER, torch.int32)
    batch, channels, height, width = y.shape
    with builder.dense_output(y, ORDER) as out:
        yield out, winners
    require(indices.is_dense() or indices.is_dense(ORDER))
    strides = (1, height * width) if indices.is_dense() else (channels, 1)
    builder.kernel("widen_winners", winners, indices, batch, height * width, channels, *strides, writes=[indices])


def _lower_max_pool_backward(
    builder: Builder, results: Sequence[View], gradient: View, x: View, *arguments: Any
) -> None:
    indices = arguments[-1]
    forward = builder.flow.find_call(indices, *MAX_POOLS)
    widening = builder.find_last_write(indices)
    if forward is None or not isinstance(widening, Kernel):
        raise UnsupportedOperator
    dx, gradient = _as_images(results[0]), _as_images(gradient)
    require(x.shape == forward.args[0].shape)
    axes = _describe_axes(MAX_POOLS[operator_name(forward.operator)], dx, gradient, forward.args[1:])
    tables = [axis.transpose().list_taps(builder).table for axis in axes]
    with builder.dense_output(dx, ORDER) as out:
        operands = [builder.dense(gradient, ORDER), widening.arguments[0], out]
        builder.kernel("max_pool_backward", *operands, *dx.shape[:2], *tables, writes=[out])


def _lower_threshold_backward(
    builder: Builder, results: Sequence[View], gradient: View, x: View, threshold: float
) -> None:
    """Lower the backward of a ReLU followed by max pooling by masking the gradient before it is unpooled. This is valid
    because the selected inputs equal the pooled values.
    """
    flow = builder.flow
    backward = flow.find_call(gradient, *(f"{name}_backward" for name in MAX_POOLS))
    forward = backward and flow.find_call(backward.args[-1], *MAX_POOLS)
    if backward is None or forward is None:
        raise UnsupportedOperator
    incoming, pooled = backward.args[0], forward.results[0]
    require(forward.args[0] == x and x.shape == gradient.shape and x.dtype == torch.float32)
    require(flow.are_unchanged([x, pooled], after=forward) and flow.are_unchanged([incoming], after=backward))
    masked = View.new(pooled.shape, pooled.order)
    elementwise.RULES["threshold_backward"](builder, [masked], incoming, pooled, threshold)
    _lower_max_pool_backward(builder, results, masked, *backward.args[1:])


MAX_POOLS: dict[str, DescribeAxis] = {
    "adaptive_max_pool2d": _describe_adaptive_pool,
    "max_pool2d_with_indices": _describe_max_pool,
}
#: By operator: how it treats an axis, and over how many dims it runs.
RESAMPLINGS: dict[str, tuple[DescribeAxis, int]] = {
    "adaptive_avg_pool2d": (_describe_adaptive_pool, 2),
    "avg_pool2d": (_describe_average_pool, 2),
    "reflection_pad1d": (_REFLECTION, 1),
    "reflection_pad2d": (_REFLECTION, 2),
    "replication_pad1d": (_REPLICATION, 1),
    "replication_pad2d": (_REPLICATION, 2),
    "upsample_bilinear2d": (_describe_linear, 2),
    "upsample_linear1d": (_describe_linear, 1),
    "upsample_nearest1d": (_describe_nearest, 1),
    "upsample_nearest2d": (_describe_nearest, 2),
}

RULES: dict[str, Callable[..., object]] = {
    **{name: functools.partial(_resample, *entry) for name, entry in RESAMPLINGS.items()},
    **{f"{name}_backward": functools.partial(_resample_backward, *entry) for name, entry in RESAMPLINGS.items()},
    **{name: functools.partial(_lower_max_pool, describe) for name, describe in MAX_POOLS.items()},
    **{f"{name}_backward": _lower_max_pool_backward for name in MAX_POOLS},
    "threshold_backward": _lower_threshold_backward,
}
