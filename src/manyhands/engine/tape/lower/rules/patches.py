"""Computes a strided convolution as one large product with the matrix of its patches.

With a stride of 2, that matrix is about twice the input for a filter of 3 × 3, and a quarter of it for one of 1 × 1.
All views are [images, channels, height, width], and may have any strides.
"""

import itertools
from collections.abc import Iterator

from manyhands._internal.shortcuts import is_enabled
from manyhands.engine.operators.convolution.problem import ConvAxis, ConvPass, ConvProblem
from manyhands.engine.tape.ir.instructions import View, get_channels_last_order
from manyhands.engine.tape.ir.sizes import get_hint, is_symbolic
from manyhands.engine.tape.lower.builder import Builder
from manyhands.engine.tape.lower.rules.products import emit_product

#: Measured on Skylake-SP: `MIN_OUTPUTS` pay for copying the inputs, and `MIN_PIXELS` for reordering the weights.
MIN_OUTPUTS, MIN_INPUTS, MIN_PIXELS = 256, 192, 384
_CHANNELS_LAST = get_channels_last_order(4)


def pays(problem: ConvProblem, which: ConvPass) -> bool:
    """Return whether this is faster than the kernels of convolutions."""
    if problem.groups != 1 or is_symbolic(*problem.y, *problem.x) or not is_enabled("strided_products"):
        return False
    if not all(map(_suits, (problem.y, problem.x))):
        return False
    has_pixels = which is ConvPass.WEIGHT_GRADIENT or get_hint(problem.output_pixels.size) >= MIN_PIXELS
    return has_pixels and problem.outputs >= MIN_OUTPUTS and problem.inputs >= MIN_INPUTS


def _suits(axis: ConvAxis) -> bool:
    is_small = axis.stride > 1 and axis.kernel <= 3 and axis.dilation == 1
    return is_small and all(find_outputs(axis, tap) for tap in range(axis.kernel))


def emit_pass(
    builder: Builder, problem: ConvProblem, which: ConvPass, x: View, weight: View, y: View, bias: View | None
) -> None:
    """Emit a pass, which writes one of ``x``, ``weight`` and ``y``."""
    patches = View.new((x.shape[0], weight.size // weight.shape[0], *y.shape[2:]), _CHANNELS_LAST)
    if which is ConvPass.INPUT_GRADIENT:
        factors = (to_matrix(builder.dense(y, _CHANNELS_LAST)), _to_filters(builder.dense(weight, _CHANNELS_LAST)))
        emit_product(builder, to_matrix(patches), *factors)
        builder.assign(x, 0 if bias is None else bias.unsqueeze(1, 2))
        for pixels, columns, _ in _iter_taps(problem, x, patches):
            builder.assign(pixels, pixels + columns)
        return
    for pixels, columns, margins in _iter_taps(problem, x, patches):
        builder.assign(columns, pixels)
        for margin in margins:
            builder.assign(margin, 0)
    with builder.dense_output(y if which is ConvPass.FORWARD else weight, _CHANNELS_LAST) as out:
        if which is ConvPass.FORWARD:
            filters = _to_filters(builder.dense(weight, _CHANNELS_LAST))
            emit_product(builder, to_matrix(out), to_matrix(patches), filters.permute(1, 0), bias)
        else:
            gradient = to_matrix(builder.dense(y, _CHANNELS_LAST))
            emit_product(builder, _to_filters(out), gradient.permute(1, 0), to_matrix(patches))


def to_matrix(x: View) -> View:
    """Return a dense channels-last view as pixels × channels."""
    channels = x.shape[1]
    return x.restride((x.size // channels, channels), (channels, 1))


def get_strides(x: View) -> tuple[int, int, int, int]:
    """Return the strides, with those of a dense channels-last view for dims of size 1."""
    _, channels, height, width = x.shape
    column = x.stride[3] if width > 1 else channels
    row = x.stride[2] if height > 1 else width * column
    return x.stride[0] if x.shape[0] > 1 else height * row, x.stride[1] if channels > 1 else 1, row, column


def _to_filters(weight: View) -> View:
    length = weight.size // weight.shape[0]
    return weight.restride((weight.shape[0], length), (length, 1))


def find_outputs(axis: ConvAxis, tap: int) -> range:
    """Return the outputs for which a tap is not in the padding."""
    shift = axis.padding - tap * axis.dilation
    return range(max(0, -(-shift // axis.stride)), min(axis.output, (axis.input - 1 + shift) // axis.stride + 1))


def _iter_taps(problem: ConvProblem, x: View, patches: View) -> Iterator[tuple[View, View, list[View]]]:
    """Yield for each tap the pixels that it meets, their places among the patches, and the places of its padding."""
    for number, taps in enumerate(itertools.product(range(problem.y.kernel), range(problem.x.kernel))):
        pixels, columns, margins = x, patches.narrow(1, number * x.shape[1], x.shape[1]), list[View]()
        for dim, axis, tap in zip((2, 3), (problem.y, problem.x), taps, strict=True):
            inside = find_outputs(axis, tap)
            margins += columns.narrow(dim, 0, inside.start), columns.narrow(dim, inside.stop, axis.output - inside.stop)
            columns = columns.narrow(dim, inside.start, len(inside))
            pixels = pixels.narrow(dim, inside.start * axis.stride + tap - axis.padding, len(inside), axis.stride)
        yield pixels, columns, [margin for margin in margins if margin.size]
