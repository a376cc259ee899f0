"""Rules for pooling, upsampling and padding along the last two dims, and their gradients.

Each is described by one `ResamplingAxis` for the rows and one for the columns. The gradient of a weighted sum is the
weighted sum with the transposed axes.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch

from manyhands._internal.torch_compat import operator_name
from manyhands.engines.tape.builder import Builder, require
from manyhands.engines.tape.ir import Kernel, UnsupportedOperator, View, get_channels_last_order
from manyhands.engines.tape.origins import find_last_write
from manyhands.engines.tape.rules import elementwise

ORDER = get_channels_last_order(4)
#: Lowering takes about a microsecond for each tap of an axis.
MAX_AXIS_SIZE = 2**14
#: A pixel's taps are added one by one in float32, which loses digits over many more.
MAX_WINDOW_SIZE = 2**12
#: Torch pads a contiguous tensor row by row, which was 2.4 times as fast with 3 channels, and half as fast with 32.
MIN_PADDED_CHANNELS = 8


class ResamplingAxis(NamedTuple):
    """A resampling along one dim: for each output position, the input positions and their weights."""

    taps: list[list[tuple[int, float]]]
    source_size: int

    def transpose(self) -> ResamplingAxis:
        """Return the transposed resampling, which maps output gradients to input gradients."""
        taps: list[list[tuple[int, float]]] = [[] for _ in range(self.source_size)]
        for place, window in enumerate(self.taps):
            for source, weight in window:
                taps[source].append((place, weight))
        return ResamplingAxis(taps, len(self.taps))

    def to_table(self, builder: Builder) -> View:
        """Encode the input positions as a constant in the format of ``ResamplingAxis`` in ``program_pooling.cpp``."""
        starts = itertools.accumulate(map(len, self.taps), initial=0)
        places = (place for window in self.taps for place, _ in window)
        return builder.constant([len(self.taps), self.source_size, *starts, *places], torch.int32)

    def to_weights(self, builder: Builder) -> View:
        """Return the resampling weights as a constant view, in the order of the positions in `to_table`."""
        return builder.constant([weight for window in self.taps for _, weight in window])


#: Takes the dim (0 for the rows, 1 for the columns), the sizes of source and result, and the operator's options.
DescribeAxis = Callable[..., ResamplingAxis]


def _pick(option: int | Sequence[int], dim: int) -> int:
    return option if isinstance(option, int) else option[dim % len(option)]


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
    starts = (i * _pick(stride or kernel, dim) - _pick(padding, dim) for i in range(size))
    offsets = [k * _pick(dilation, dim) for k in range(_pick(kernel, dim))]
    taps = [[(start + k, 1.0) for k in offsets if 0 <= start + k < source] for start in starts]
    require(all(taps))
    return ResamplingAxis(taps, source)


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
    taps = []
    for i in range(size):
        start = i * _pick(stride or kernel, dim) - _pick(padding, dim)
        end = min(start + _pick(kernel, dim), source + _pick(padding, dim))
        window = range(max(start, 0), min(end, source))
        count = end - start if counts_padding else len(window)
        if divisor is not None:
            count = divisor if dim else 1
        taps.append([(place, 1 / count) for place in window])
    return ResamplingAxis(taps, source)


def _describe_adaptive_pool(dim: int, source: int, size: int, output_size: Any = None) -> ResamplingAxis:
    windows = (range(i * source // size, -(-(i + 1) * source // size)) for i in range(size))
    return ResamplingAxis([[(place, 1 / len(window)) for place in window] for window in windows], source)


def _require_exact_scale(source: int, size: int, scales: Sequence[float | None], dim: int) -> None:
    """Reject a scale that differs from the ratio of the sizes; torch's kernels do not all treat it identically."""
    scale = scales[dim % len(scales)] if scales else None
    require(scale is None or scale * source == size)


def _describe_nearest(dim: int, source: int, size: int, output_size: Any, *scales: float | None) -> ResamplingAxis:
    _require_exact_scale(source, size, scales, dim)
    # Torch computes the places in float32, which for some ratios moves a border between two of them.
    places = (torch.arange(size, dtype=torch.float32, device="cpu") * (source / size)).long().tolist()
    require(places == [i * source // size for i in range(size)])
    return ResamplingAxis([[(place, 1.0)] for place in places], source)


def _describe_linear(
    dim: int, source: int, size: int, output_size: Any, aligns: bool, *scales: float | None
) -> ResamplingAxis:
    _require_exact_scale(source, size, scales, dim)
    if source == size:
        return ResamplingAxis([[(i, 1.0)] for i in range(size)], source)
    taps = []
    for i in range(size):
        position = i * (source - 1) / max(size - 1, 1) if aligns else max((i + 0.5) * source / size - 0.5, 0)
        left = min(int(position), source - 1)
        taps.append([(left, 1 - (position - left)), (min(left + 1, source - 1), position - left)])
    return ResamplingAxis(taps, source)


def _describe_padding(reflects: bool, dim: int, source: int, size: int, padding: Sequence[int]) -> ResamplingAxis:
    require(min(padding) >= 0)
    before = padding[0 if dim else 2]
    last = source - 1
    places = (last - abs(last - abs(i)) if reflects else min(max(i, 0), last) for i in range(-before, size - before))
    return ResamplingAxis([[(place, 1.0)] for place in places], source)


_REFLECTION = functools.partial(_describe_padding, True)
_REPLICATION = functools.partial(_describe_padding, False)


def _as_images(x: View, ndim: int = 2) -> View:
    """Return the operand of a 1-D or 2-D resampling operator as a [batch, channels, height, width] view."""
    x = x.unsqueeze(len(x.shape) - 1) if ndim == 1 else x
    x = x.unsqueeze(0) if len(x.shape) == 3 else x
    require(len(x.shape) == 4 and max(x.shape[2:]) <= MAX_AXIS_SIZE)
    return x


def _describe_axes(
    describe: DescribeAxis, x: View, y: View, options: Sequence[Any], ndim: int = 2
) -> list[ResamplingAxis]:
    require(x.dtype == y.dtype == torch.float32)
    axes = [describe(dim, x.shape[2 + dim], y.shape[2 + dim], *options) for dim in range(2 - ndim, 2)]
    return axes if ndim == 2 else [ResamplingAxis([[(0, 1.0)]], 1), *axes]


def _emit_resampling(builder: Builder, x: View, y: View, axes: Sequence[ResamplingAxis]) -> None:
    rows, columns = (max(map(len, axis.taps)) for axis in axes)
    require(rows * columns <= MAX_WINDOW_SIZE)
    tables = [*(axis.to_table(builder) for axis in axes), *(axis.to_weights(builder) for axis in axes)]
    with builder.dense_output(y, ORDER) as out:
        builder.kernel("resample", builder.dense(x, ORDER), out, *x.shape[:2], *tables, writes=[out])


def _resample(
    describe: DescribeAxis, ndim: int, builder: Builder, results: Sequence[View], x: View, *options: Any
) -> None:
    x, y = _as_images(x, ndim), _as_images(results[0], ndim)
    require(describe not in (_REFLECTION, _REPLICATION) or x.shape[1] >= MIN_PADDED_CHANNELS)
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
    relu = builder.origins.find(x, "relu")
    if relu is not None and builder.origins.are_unchanged(relu.args[:1], after=relu):
        x = relu.args[0]
        floor = 0.0
    x, y, indices = map(_as_images, (x, *results))
    tables = [axis.to_table(builder) for axis in _describe_axes(describe, x, y, options)]
    winners = View.new(y.shape, ORDER, torch.int32)
    batch, channels, height, width = y.shape
    with builder.dense_output(y, ORDER) as out:
        arguments = [builder.dense(x, ORDER), out, winners, batch, channels, *tables, floor]
        builder.kernel("max_pool", *arguments, writes=[out, winners])
    require(indices.is_dense() or indices.is_dense(ORDER))
    strides = (1, height * width) if indices.is_dense() else (channels, 1)
    builder.kernel("widen_winners", winners, indices, batch, height * width, channels, *strides, writes=[indices])


def _lower_max_pool_backward(
    builder: Builder, results: Sequence[View], gradient: View, x: View, *arguments: Any
) -> None:
    indices = arguments[-1]
    forward = builder.origins.find(indices, *MAX_POOLS)
    widening = find_last_write(builder.code, indices)
    if forward is None or not isinstance(widening, Kernel):
        raise UnsupportedOperator
    dx, gradient = _as_images(results[0]), _as_images(gradient)
    require(x.shape == forward.args[0].shape)
    axes = _describe_axes(MAX_POOLS[operator_name(forward.operator)], dx, gradient, forward.args[1:])
    tables = [axis.transpose().to_table(builder) for axis in axes]
    with builder.dense_output(dx, ORDER) as out:
        operands = [builder.dense(gradient, ORDER), widening.arguments[0], out]
        builder.kernel("max_pool_backward", *operands, *dx.shape[:2], *tables, writes=[out])


def _lower_threshold_backward(
    builder: Builder, results: Sequence[View], gradient: View, x: View, threshold: float
) -> None:
    """Lower the backward of a ReLU followed by max pooling by masking the gradient before it is unpooled. This is valid
    because the selected inputs equal the pooled values.
    """
    origins = builder.origins
    backward = origins.find(gradient, *(f"{name}_backward" for name in MAX_POOLS))
    forward = backward and origins.find(backward.args[-1], *MAX_POOLS)
    if backward is None or forward is None:
        raise UnsupportedOperator
    incoming, pooled = backward.args[0], forward.results[0]
    require(forward.args[0] == x and x.shape == gradient.shape and x.dtype == torch.float32)
    require(origins.are_unchanged([x, pooled], after=forward) and origins.are_unchanged([incoming], after=backward))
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
