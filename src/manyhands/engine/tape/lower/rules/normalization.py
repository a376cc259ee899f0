"""Rules for BatchNorm and GroupNorm.

A training BatchNorm whose channels are innermost has kernels for its statistics and its gradients; its output is a
formula, which fuses with a residual sum and an activation. All other cases are formulas and sums.
"""

import functools
import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import torch

from manyhands._internal.shortcuts import is_enabled
from manyhands._internal.torch_compat.operators import operator_name
from manyhands.engine.tape.ir.instructions import Formula, Operand, UnsupportedOperator, View, get_channels_last_order
from manyhands.engine.tape.ir.sizes import get_hint, is_same_shape, round_up
from manyhands.engine.tape.lower.builder import Builder, require, require_float32
from manyhands.engine.tape.lower.dataflow import Dataflow
from manyhands.engine.tape.lower.rules.elementwise import ARITHMETIC, sqrt

#: ``Sums`` in ``kernels/normalization.cpp`` pads the channels to a multiple of this.
CHANNEL_PADDING = 16
#: From this size on, a pass over a feature map costs more than a few further steps in another.
MIN_UNCACHED_ELEMENTS = 2**18
#: The derivatives of activations that take their input.
_ACTIVATIONS = tuple(f"{name}_backward" for name in ("silu", "gelu", "mish", "hardswish", "leaky_relu"))


class Clamp(NamedTuple):
    """A ReLU or hardtanh after a BatchNorm: its output gradient, the BatchNorm's bias, its limits or NaN."""

    gradient: View
    bias: View | None = None
    low: float = math.nan
    high: float = math.nan


def _broadcast_over_channels(vector: View, x: View) -> View:
    """Reshape a per-channel vector so that it broadcasts over the feature map ``x``."""
    return vector.unsqueeze(*range(1, len(x.shape) - 1))


def _has_channels_last(x: View) -> bool:
    return x.shape[1] > 1 and x.is_dense(get_channels_last_order(len(x.shape)))


def _new_sums(builder: Builder, channels: int) -> View:
    return View.new([builder.threads, 2, round_up(channels, CHANNEL_PADDING)], dtype=torch.float64)


def _emit_moments(builder: Builder, x: View, mean: View) -> View:
    """Emit the means of ``x`` over the dims in which ``mean`` broadcasts; return the variances."""
    count = x.size // mean.size
    builder.assign(mean, builder.assign_sum(View.new(mean.shape), x, over=x) / count)
    centered = x - mean
    squares = builder.assign_sum(View.new(mean.shape), centered * centered, over=x)
    return builder.assign(View.new(mean.shape), squares / count)


def _scale_and_shift(x: Operand, weight: View | None, bias: View | None) -> Operand:
    x = x if weight is None else x * weight
    return x if bias is None else x + bias


def _lower_batch_norm(
    builder: Builder,
    results: Sequence[View],
    x: View,
    weight: View | None,
    bias: View | None,
    running_mean: View | None,
    running_variance: View | None,
    training: bool,
    momentum: float,
    eps: float,
) -> None:
    require_float32(x, weight, bias, running_mean, running_variance)
    y, mean, scale = results
    channels = x.shape[1]
    rows = x.size // channels
    slope, shift = View.new([channels]), View.new([channels])
    require(rows > 1 if training else running_mean and running_variance)
    running = [vector for vector in (running_mean, running_variance) if vector is not None]
    if training and _has_channels_last(x):
        require(all(vector.is_dense() for vector in running))
        affine = [vector and builder.dense(vector) for vector in (weight, bias)]
        outputs = [mean, scale, slope, shift, _new_sums(builder, channels)]
        arguments = [x, rows, channels, *affine, running_mean, running_variance, momentum, eps, *outputs]
        kernel = builder.kernel("batch_norm_statistics", *arguments, writes=[*outputs, *running])
        kernel.reads |= {vector.buffer for vector in running}
    else:
        if training:
            variance = replace(
                _emit_moments(builder, x, _broadcast_over_channels(mean, x)), shape=(channels,), stride=(1,)
            )
            for average, new in ((running_mean, mean), (running_variance, variance * (rows / (rows - 1)))):
                if average is not None:
                    builder.assign(average, new * momentum + average * (1 - momentum))
        else:
            mean, variance = running
            scale = View.new([channels])
        builder.assign(scale, 1 / Formula("sqrt", variance + eps))
        builder.assign(slope, _scale_and_shift(scale, weight, None))
        builder.assign(shift, _scale_and_shift(-mean, slope, bias))
    _emit_affine(builder, y, x, _broadcast_over_channels(slope, x), _broadcast_over_channels(shift, x))


def _emit_affine(builder: Builder, y: View, x: View, slope: View, shift: View) -> None:
    builder.normalized[y] = formula = x * slope + shift
    builder.assign(y, formula)


def _lower_activation_backward(
    name: str, builder: Builder, results: Sequence[View], gradient: View, y: View, *args: Any, **kwargs: Any
) -> None:
    """Compute a normalization's output again from its input, which its backward pass reads anyway."""
    copy = builder.flow.find_call(y, "clone")  # autograd's, if the activation is in place
    y = copy.args[0] if copy else y
    call = builder.flow.find_call(y, "native_batch_norm", "native_group_norm", before=copy)
    if call is None or y not in builder.normalized or not is_enabled("norm_activation"):
        raise UnsupportedOperator
    require(get_hint(y.size) >= MIN_UNCACHED_ELEMENTS and builder.flow.are_unchanged(call.args[:1], after=call))
    require_float32(gradient, results[0])
    builder.assign(results[0], ARITHMETIC[name](gradient, builder.normalized[y], *args, **kwargs))


def _find_clamp(flow: Dataflow, gradient: View, x: View, mean: View) -> Clamp | None:
    """Return the ReLU or hardtanh through which ``gradient`` has just come, if it directly follows this BatchNorm."""
    forward = flow.find_call(mean, "native_batch_norm")
    backward = flow.find_call(gradient, "threshold_backward", "hardtanh_backward")
    if forward is None or backward is None or forward.args[0] != x:
        return None
    incoming, value, *limits = backward.args
    reader = backward
    if operator_name(backward.operator) == "threshold_backward":
        limits.append(math.nan)
        step = flow.find_call(value, "relu", "relu_", before=backward) if limits[0] == 0 else None
    else:
        step = flow.find_call(value, "clone", before=backward)  # autograd's copy, if the activation is in place
    if step is not None:
        value, reader = step.args[0], step
    is_direct = value == forward.results[0] and flow.find_call(value, "native_batch_norm", before=reader) is forward
    is_unchanged = flow.are_unchanged(forward.args[:3], after=forward)
    if not (is_direct and is_unchanged and flow.are_unchanged([incoming], after=backward)):
        return None
    is_alike = is_same_shape(incoming.shape, x.shape) and incoming.dtype == x.dtype and _has_channels_last(incoming)
    return Clamp(incoming, forward.args[2], *map(float, limits)) if is_alike and not math.isnan(limits[0]) else None


def _allow_overwriting(gradient: View, dx: View, x: View) -> None:
    """Let the input gradient reuse the output gradient's memory after its last use; the kernel reads each element
    first.
    """
    if gradient.buffer is not x.buffer and gradient.offset == dx.offset:
        dx.buffer.replaces = gradient.buffer


def _lower_batch_norm_backward(
    builder: Builder,
    results: Sequence[View | None],
    gradient: View,
    x: View,
    weight: View | None,
    running_mean: View | None,
    running_variance: View | None,
    mean: View,
    scale: View,
    training: bool,
    eps: float,
    output_mask: Sequence[bool],
) -> None:
    require_float32(gradient, x, weight, running_mean, running_variance)
    dx, dweight, dbias = results
    channels = x.shape[1]
    rows = x.size // channels
    order = get_channels_last_order(len(x.shape))
    if training and _has_channels_last(x):
        require(mean.is_dense() and scale.is_dense())
        clamp = _find_clamp(builder.flow, gradient, x, mean) or Clamp(builder.dense(gradient, order))
        affine = [vector and builder.dense(vector) for vector in (weight, clamp.bias)]
        dense = dx if dx is None or dx.is_dense(order) else View.new(x.shape, order)
        outputs = [dense, dweight, dbias, _new_sums(builder, channels)]
        arguments = [clamp.gradient, x, rows, channels, *affine, mean, scale, clamp.low, clamp.high, *outputs]
        builder.kernel("batch_norm_backward", *arguments, writes=outputs)
        if dx is not None and dense is not None:
            _allow_overwriting(clamp.gradient, dense, x)
            if dense is not dx:
                builder.assign(dx, dense)
        return
    if not training:
        assert running_mean is not None
        assert running_variance is not None
        mean = running_mean
        scale = builder.assign(View.new([channels]), 1 / Formula("sqrt", running_variance + eps))
    centered = x - _broadcast_over_channels(mean, x)
    dbias = dbias or View.new([channels])
    along = View.new([channels])
    builder.assign_sum(_broadcast_over_channels(dbias, x), gradient, over=x)
    builder.assign_sum(_broadcast_over_channels(along, x), gradient * centered, over=x)
    dweight = builder.assign(dweight or View.new([channels]), along * scale)
    if dx is not None:
        slope = builder.assign(View.new([channels]), _scale_and_shift(scale, weight, None))
        inner: Operand = gradient
        if training:
            of_x = builder.assign(View.new([channels]), dweight * scale / -rows)
            constant = builder.assign(View.new([channels]), dbias / -rows)
            inner = centered * _broadcast_over_channels(of_x, x) + _broadcast_over_channels(constant, x) + gradient
        builder.assign(dx, inner * _broadcast_over_channels(slope, x))


def _split_channels(x: View, groups: int, dim: int = 1) -> View:
    """Return a view with its channel dim split into (groups, channels per group)."""
    size = x.shape[dim] // groups
    shape = (*x.shape[:dim], groups, size, *x.shape[dim + 1 :])
    return replace(x, shape=shape, stride=(*x.stride[:dim], x.stride[dim] * size, *x.stride[dim:]))


def _append_dims(x: View, count: int) -> View:
    return x.unsqueeze(*range(len(x.shape), len(x.shape) + count))


def _lower_group_norm(
    builder: Builder,
    results: Sequence[View],
    x: View,
    weight: View | None,
    bias: View | None,
    batch: int,
    channels: int,
    pixels: int,
    groups: int,
    eps: float,
) -> None:
    require_float32(x, weight, bias)
    require(x.shape[:2] == (batch, channels))
    plane = len(x.shape) - 2
    mean, scale = (_append_dims(result, 1) for result in results[1:])
    weight, bias = (vector and _split_channels(vector, groups, 0) for vector in (weight, bias))
    # Sums over the pixels come first: in either layout they run over long rows.
    total, squares, center, slope, shift = (View.new([batch, channels]) for _ in range(5))
    count = x.size // mean.size

    def average(out: View, sums: View) -> View:
        grouped = _split_channels(sums, groups)
        return builder.assign_sum(out, grouped / count, over=grouped)

    builder.assign_sum(_append_dims(total, plane), x, over=x)
    builder.assign(_split_channels(center, groups), average(mean, total))
    centered = x - _append_dims(center, plane)
    builder.assign_sum(_append_dims(squares, plane), centered * centered, over=x)
    builder.assign(scale, 1 / Formula("sqrt", average(View.new(mean.shape), squares) + eps))
    grouped_slope = builder.assign(_split_channels(slope, groups), _scale_and_shift(scale, weight, None))
    builder.assign(_split_channels(shift, groups), _scale_and_shift(-mean, grouped_slope, bias))
    _emit_affine(builder, results[0], x, _append_dims(slope, plane), _append_dims(shift, plane))


def _lower_group_norm_backward(
    builder: Builder,
    results: Sequence[View | None],
    gradient: View,
    x: View,
    mean: View,
    scale: View,
    weight: View | None,
    batch: int,
    channels: int,
    pixels: int,
    groups: int,
    output_mask: Sequence[bool],
) -> None:
    require_float32(gradient, x, mean, scale, weight)
    require(x.shape[:2] == (batch, channels) and is_same_shape(gradient.shape, x.shape))
    dx, dweight, dbias = results
    plane = len(x.shape) - 2
    mean, scale = _append_dims(mean, 1), _append_dims(scale, 1)
    weight = weight and _split_channels(weight, groups, 0)

    def spread(formula: Operand) -> View:
        """Evaluate a formula of shape [batch, groups, channels per group] into a view that broadcasts over ``x``."""
        out = View.new([batch, channels])
        builder.assign(_split_channels(out, groups), formula)
        return _append_dims(out, plane)

    def sum_pixels(formula: Operand) -> View:
        out = View.new([batch, channels])
        builder.assign_sum(_append_dims(out, plane), formula, over=x)
        return _split_channels(out, groups)

    centered = x - spread(mean)
    total, along = sum_pixels(gradient), sum_pixels(gradient * centered)
    for out, terms in ((dweight, along * scale), (dbias, total)):
        if out is not None:
            builder.assign_sum(_split_channels(out, groups, 0), terms, over=total)
    if dx is not None:
        slope = _scale_and_shift(scale, weight, None)
        count = x.size // mean.size
        of_x = builder.assign_sum(View.new(mean.shape), along * slope, over=total) * scale * scale / -count
        constant = builder.assign_sum(View.new(mean.shape), total * slope, over=total) / -count
        builder.assign(dx, gradient * spread(slope) + (centered * spread(of_x) + spread(constant)))


def _spread_along(x: View, like: View, dim: int) -> View:
    """Return one number for each index of ``like`` along a dim, in a view that broadcasts to it."""
    ndim = len(like.shape)
    require(ndim > 1 and x.size == like.shape[dim] and x.is_dense() and x.dtype is like.dtype is torch.float32)
    return x.restride([x.size], [1]).unsqueeze(*(other for other in range(ndim) if other != dim % ndim))


def _lower_weight_norm(builder: Builder, results: Sequence[View], v: View, g: View, dim: int = 0) -> None:
    norm, g = _spread_along(results[1], v, dim), _spread_along(g, v, dim)
    builder.assign(norm, sqrt(builder.assign_sum(View.new(norm.shape), v * v, over=v)))
    builder.assign(results[0], v * builder.assign(View.new(norm.shape), g / norm))


def _lower_weight_norm_backward(
    builder: Builder, results: Sequence[View], gradient: View, v: View, g: View, norm: View, dim: int
) -> None:
    of_g, g, norm = (_spread_along(x, v, dim) for x in (results[1], g, norm))
    builder.assign(of_g, builder.assign_sum(View.new(norm.shape), gradient * v, over=v) / norm)
    slope = builder.assign(View.new(norm.shape), g / norm)
    builder.assign(results[0], gradient * slope - v * builder.assign(View.new(norm.shape), slope * of_g / norm))


RULES: dict[str, Callable[..., object]] = {
    **{name: functools.partial(_lower_activation_backward, name) for name in _ACTIVATIONS},
    "native_batch_norm": _lower_batch_norm,
    "native_batch_norm_backward": _lower_batch_norm_backward,
    "native_group_norm": _lower_group_norm,
    "native_group_norm_backward": _lower_group_norm_backward,
    "weight_norm_interface": _lower_weight_norm,
    "weight_norm_interface_backward": _lower_weight_norm_backward,
}
