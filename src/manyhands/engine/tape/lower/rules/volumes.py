"""Lowering rules for 3-D convolutions without groups, by those for images.

The slices that one slice of the output reads are stacked as channels. That leaves a 2-D convolution over all slices of
the batch, to which Winograd's algorithm applies.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch

from manyhands.engine.operators.convolution.problem import ConvAxis
from manyhands.engine.tape.ir.instructions import View
from manyhands.engine.tape.ir.sizes import is_symbolic
from manyhands.engine.tape.lower.builder import Builder, require
from manyhands.engine.tape.lower.exactness import Exactness
from manyhands.engine.tape.lower.rules.convolution import (
    ConvOptions,
    lower_convolution,
    lower_convolution_backward,
    read_backward_arguments,
)
from manyhands.engine.tape.lower.rules.patches import find_outputs

CHANNELS_LAST = 0, 2, 3, 4, 1


class _DepthAxis(ConvAxis):
    """How a plain convolution's output slices read its input slices."""

    def pair_slices(self, volume: View, stacked: View) -> Iterator[tuple[View, View]]:
        """Yield for each tap the input slices that it reads, and their place among the stacked ones."""
        channels = volume.shape[1]
        for tap in range(self.kernel):
            shift = tap * self.dilation - self.padding
            if read := find_outputs(self, tap):
                place = stacked.narrow(1, tap * channels, channels).narrow(2, read[0], len(read))
                yield volume.narrow(2, read[0] * self.stride + shift, len(read), self.stride), place

    def allocate_stack(self, volume: View) -> View:
        batch, channels, _, height, width = volume.shape
        return View.new((batch, self.kernel * channels, self.output, height, width), CHANNELS_LAST)

    def stack(self, builder: Builder, volume: View) -> View:
        """Return the stacked slices of an input, with zeros for the padding."""
        volume, stacked = builder.dense(volume, CHANNELS_LAST), self.allocate_stack(volume)
        last = self.input + self.padding - (self.kernel - 1) * self.dilation
        for n in range(self.output):
            if not self.padding <= n * self.stride < last:
                builder.assign(stacked.narrow(2, n, 1), 0.0)
        for slices, place in self.pair_slices(volume, stacked):
            builder.assign(place, slices)
        return stacked

    def unstack(self, builder: Builder, stacked: View, out: View, start: View | float) -> None:
        """Write ``start`` and the sum of each slice's places among the stacked ones."""
        with builder.dense_output(out, CHANNELS_LAST) as total:
            builder.assign(total, start)
            for slices, place in self.pair_slices(total, stacked):
                builder.assign(slices, slices + place)


def _describe(x: View, weight: View, y: View, options: ConvOptions) -> _DepthAxis:
    x, y = (y, x) if options.transposed else (x, y)
    require(len(x.shape) == 5 and options.groups == 1 and all(view.dtype is torch.float32 for view in (x, weight, y)))
    require(x.size and not is_symbolic(x.shape[2], y.shape[2], *weight.shape))
    settings = options.stride, options.padding, options.dilation
    return _DepthAxis(x.shape[2], y.shape[2], weight.shape[2], *(int(values[0]) for values in settings))


def _to_planar(options: ConvOptions) -> ConvOptions:
    """Return the options of the 2-D convolution."""
    return ConvOptions(options.stride[-2:], options.padding[-2:], options.dilation[-2:], options.transposed, [0, 0], 1)


def _to_images(volume: View) -> View:
    """Return the slices of a dense volume with its channels last as a batch of images."""
    batch, channels, depth, height, width = volume.shape
    strides = height * width * channels, 1, width * channels, channels
    return volume.restride((batch * depth, channels, height, width), strides)


def _to_filters(weight: View) -> tuple[View, View]:
    """Return a new 2-D weight for stacked slices, and the view of it that corresponds to ``weight``."""
    rows, channels, taps, height, width = weight.shape
    whole = View.new(weight.shape, (0, 2, 1, 3, 4))
    flat = View.new((rows, taps * channels, height, width))
    return whole.restride(flat.shape, flat.stride), whole


def _inherit_exactness(builder: Builder, part: View, whole: View) -> None:
    visible, normalized = builder.exactness
    builder.exactness = Exactness(*({*x, part.buffer} if whole.buffer in x else x for x in (visible, normalized)))


def _lower_forward(
    builder: Builder, results: Sequence[View], x: View, weight: View, bias: View | None, *args: Any
) -> None:
    (y,) = results
    options = ConvOptions(*args)
    axis = _describe(x, weight, y, options)
    planar = _to_planar(options)
    filters, place = _to_filters(weight)
    builder.assign(place, weight)
    if options.transposed:
        stacked = axis.allocate_stack(y)
        _inherit_exactness(builder, stacked, y)
        images = _to_images(builder.dense(x, CHANNELS_LAST))
        lower_convolution(builder, [_to_images(stacked)], images, filters, None, *planar)
        return axis.unstack(builder, stacked, y, 0.0 if bias is None else bias.unsqueeze(1, 2, 3))
    with builder.dense_output(y, CHANNELS_LAST) as out:
        _inherit_exactness(builder, out, y)
        return lower_convolution(builder, [_to_images(out)], _to_images(axis.stack(builder, x)), filters, bias, *planar)


def _lower_backward(
    builder: Builder, results: Sequence[View | None], gradient: View, x: View, weight: View, *args: Any
) -> None:
    options, (of_x, of_weight, of_bias) = read_backward_arguments(results, args)
    axis = _describe(x, weight, gradient, options)
    gradient = builder.dense(gradient, CHANNELS_LAST)
    if of_bias is not None:
        builder.assign_sum(of_bias.unsqueeze(0, 2, 3, 4), gradient, over=gradient)
    (filters, place), (of_filters, of_place) = _to_filters(weight), _to_filters(weight)
    builder.assign(place, weight)
    if options.transposed:
        gradient, x = axis.stack(builder, gradient), builder.dense(x, CHANNELS_LAST)
    else:
        x = axis.stack(builder, x)
    of_images = View.new(x.shape, CHANNELS_LAST)
    if of_x is not None:
        _inherit_exactness(builder, of_images, of_x)
    lower_convolution_backward(
        builder,
        [_to_images(of_images), of_filters, None],
        _to_images(gradient),
        _to_images(x),
        filters,
        None,
        *_to_planar(options),
        [of_x is not None, of_weight is not None, False],
    )
    if of_weight is not None:
        builder.assign(of_weight, of_place)
    if of_x is not None and options.transposed:
        builder.assign(of_x, of_images)
    elif of_x is not None:
        axis.unstack(builder, of_images, of_x, 0.0)


RULES: dict[str, Callable[..., object]] = {"convolution": _lower_forward, "convolution_backward": _lower_backward}
