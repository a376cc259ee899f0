"""Lowering rules for operators that pass over each row several times: softmax and layer normalization."""

import contextlib
import enum
import functools
import math
from collections.abc import Callable, Sequence

import torch

from manyhands.engine.tape.ir.instructions import View
from manyhands.engine.tape.ir.sizes import is_same_shape, round_up
from manyhands.engine.tape.lower.builder import Builder, offer_memory, require, require_float32

#: A multiple of every build's vector width.
CACHE_LINE_FLOATS = 16


class Softmax(enum.IntEnum):
    """The kinds of softmax, as in ``kernels/rows.cpp``."""

    PLAIN = 0
    SAFE = 1
    LOG = 2


def _emit_softmax(builder: Builder, name: str, out: View, inputs: Sequence[View], *, dim: int, kind: Softmax) -> None:
    require_float32(out, *inputs)
    require(out.shape and all(is_same_shape(x.shape, out.shape) for x in inputs))
    dim %= len(out.shape)
    order = out.order
    inner = math.prod(out.shape[d] for d in order[order.index(dim) + 1 :])
    sizes = (out.size // out.shape[dim] // inner, out.shape[dim], inner)
    with builder.dense_output(out, order) as dense:
        operands = [builder.dense(x, order) for x in inputs]
        builder.kernel(name, *sizes, kind, *operands, dense, writes=[dense])
        offer_memory(operands[0], dense)


def _lower_softmax(
    kind: Softmax, builder: Builder, results: Sequence[View], x: View, dim: int, dtype: object = None
) -> None:
    """Lower a softmax. Its ``dtype`` (or ``half_to_float``) argument is ignored, since the views' dtypes reflect it."""
    _emit_softmax(builder, "softmax", results[0], [x], dim=dim, kind=kind)


def _lower_softmax_backward(
    kind: Softmax, builder: Builder, results: Sequence[View], dy: View, y: View, dim: int, input_dtype: torch.dtype
) -> None:
    _emit_softmax(builder, "softmax_backward", results[0], [dy, y], dim=dim, kind=kind)


def _dense_or_constant(builder: Builder, parameter: View | None, default: float, length: int) -> View:
    return builder.assign(View.new([length]), default) if parameter is None else builder.dense(parameter)


def _lower_layer_norm(
    builder: Builder,
    results: Sequence[View],
    x: View,
    shape: Sequence[int],
    weight: View | None,
    bias: View | None,
    eps: float,
) -> None:
    require_float32(*results, x, weight, bias)
    length = math.prod(shape)
    inputs = [
        builder.dense(x),
        _dense_or_constant(builder, weight, 1.0, length),
        _dense_or_constant(builder, bias, 0.0, length),
    ]
    with contextlib.ExitStack() as stack:
        outputs = [stack.enter_context(builder.dense_output(result)) for result in results]
        builder.kernel("layer_norm", x.size // length, length, eps, *inputs, *outputs, writes=outputs)


def _lower_layer_norm_backward(
    builder: Builder,
    results: Sequence[View | None],
    dy: View,
    x: View,
    shape: Sequence[int],
    mean: View,
    scale: View,
    weight: View | None,
    bias: View | None,
    output_mask: Sequence[bool],
) -> None:
    require_float32(*results, dy, x, mean, scale, weight)
    require(x.size)
    length = math.prod(shape)
    inputs = [
        *map(builder.dense, (dy, x)),
        _dense_or_constant(builder, weight, 1.0, length),
        *map(builder.dense, (mean, scale)),
    ]
    width = round_up(length, CACHE_LINE_FLOATS)
    parts = View.new((builder.threads, 2, width))
    with contextlib.ExitStack() as stack:
        outputs = [result and stack.enter_context(builder.dense_output(result)) for result in results]
        outputs[0] = outputs[0] or View.new(x.shape)
        arguments = [x.size // length, length, *inputs, *outputs, parts, builder.threads, width]
        builder.kernel("layer_norm_backward", *arguments, writes=[*outputs, parts])


RULES: dict[str, Callable[..., object]] = {
    "log_softmax": functools.partial(_lower_softmax, Softmax.LOG),
    "log_softmax_backward_data": functools.partial(_lower_softmax_backward, Softmax.LOG),
    "native_layer_norm": _lower_layer_norm,
    "native_layer_norm_backward": _lower_layer_norm_backward,
    "safe_softmax": functools.partial(_lower_softmax, Softmax.SAFE),
    "softmax": functools.partial(_lower_softmax, Softmax.PLAIN),
    "softmax_backward_data": functools.partial(_lower_softmax_backward, Softmax.PLAIN),
}
