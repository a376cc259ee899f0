"""Computes a convolution together with the max pooling behind it (``conv/pooled.cpp``).

The unpooled gradient is mostly zeros, and a first layer takes as long to write its result as to compute it. If nothing
else reads these, they are never written.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from manyhands._internal.shortcuts import is_enabled
from manyhands.engine.operators.convolution import scheduling
from manyhands.engine.operators.convolution.native import ConvBlocking, ConvSchedule, encode_plan, get_panel_width
from manyhands.engine.operators.convolution.problem import ConvAxis, ConvPass, ConvProblem, PixelBox, ceil_div
from manyhands.engine.tape.ir.instructions import Kernel, UnsupportedOperator, View
from manyhands.engine.tape.ir.sizes import is_symbolic
from manyhands.engine.tape.lower.builder import Builder, require, require_float32
from manyhands.engine.tape.lower.rules import pooling
from manyhands.engine.tape.lower.rules.patches import get_strides

#: The share of windows whose gradient passes a ReLU. It depends on the data, and no choice may.
RELU_DENSITY = 0.6
#: Estimated cycles for a vector of one term, for a term itself, and for listing eight gradients.
VECTOR_CYCLES, TERM_CYCLES, LIST_CYCLES = 0.7, 2.0, 16.0
#: An image and the filters have to fit the L2 cache together.
MAX_FLOATS = 2**16
#: The forward kernel is for first layers, whose few channels leave Winograd's algorithm little to save.
MAX_FIRST_CHANNELS = 4
_NO_SCHEDULE = ConvSchedule(ConvBlocking(PixelBox(1, 1, 1), 0), 0, False, 1, 1)


class Pooled(NamedTuple):
    """A max pooling's result or its gradient, and the places of the maxima."""

    values: View
    winners: View
    axes: list[pooling.ResamplingAxis]
    density: float = 1.0

    def pays(self, problem: ConvProblem, which: ConvPass) -> bool:
        """Return whether this is faster than the kernels for the unpooled gradient. ``problem`` has no symbols."""
        if problem.groups > 1 or problem.y.dilation > 1 or problem.x.dilation > 1:
            return False
        rows, columns = problem.y.kernel, problem.x.kernel
        if which is ConvPass.INPUT_GRADIENT:
            rows += (self.axes[0].kernel - 1) * problem.y.stride
            columns += (self.axes[1].kernel - 1) * problem.x.stride
        image = problem.input_size // problem.batch
        if image + problem.outputs * rows * columns * problem.inputs > MAX_FLOATS:
            return False
        width = get_panel_width() // 2
        term = TERM_CYCLES + VECTOR_CYCLES * rows * ceil_div(columns * problem.inputs, width)
        listed = self.axes[0].size * self.axes[1].size * problem.outputs
        each = listed * (self.density * term + LIST_CYCLES / 8) + scheduling.MOVE_CYCLES * image / width
        cycles = ceil_div(problem.batch, problem.threads) * each + scheduling.MOVE_CYCLES * problem.weight_size
        return cycles < scheduling.choose_kernel(problem, which).cycles

    def emit_pass(
        self, builder: Builder, problem: ConvProblem, which: ConvPass, operands: Sequence[View], *forward: Any
    ) -> None:
        """Emit a pass on the input and the weight. The ``forward`` pass also takes a bias, and the least result."""
        x, weight = operands
        plan = builder.table(encode_plan(problem, which, _NO_SCHEDULE, get_strides(x) * 2))
        windows = builder.table([number for axis in self.axes for number in (axis.size, axis.kernel, axis.stride)])
        results = self.values, self.winners
        writes = {ConvPass.FORWARD: results, ConvPass.INPUT_GRADIENT: [x], ConvPass.WEIGHT_GRADIENT: [weight]}[which]
        flops = 2 * self.values.size * problem.patch * (4 if forward else 1)
        arguments = plan, windows, x, weight, *results, *(forward or (None, 0.0))
        builder.kernel("conv2d_pooled", *arguments, writes=writes, flops=flops)


def _lower_max_pool(builder: Builder, results: Sequence[View], y: View, *options: Any) -> None:
    """Lower a pooling of 2 × 2 by computing the first layer's convolution again, window by window."""
    flow = builder.flow
    relu = flow.find_call(y, "relu", "relu_")
    call = flow.find_call(relu.args[0] if relu else y, "convolution", before=relu)
    if call is None or len(y.shape) != 4 or is_symbolic(*y.shape[1:]) or not is_enabled("pooled_convolutions"):
        raise UnsupportedOperator
    x, weight, bias, stride, padding, dilation, is_transposed, _, groups = call.args
    require(not is_transposed and groups == 1 and {*dilation} == {1} and flow.are_unchanged(call.args[:3], after=call))
    require_float32(x, weight, bias)
    require(not is_symbolic(*x.shape[1:], *weight.shape) and weight.shape[1] <= MAX_FIRST_CHANNELS)
    require(math.prod(x.shape[1:]) + weight.size <= MAX_FLOATS)
    # The batch size with which a program was recorded must not decide how it rounds.
    require(is_symbolic(x.shape[0]) or x.shape[0] >= builder.threads)
    require(relu is None or flow.are_unchanged(relu.args[:1], after=relu))
    axes = pooling.describe_max_pool(y, results[0], options)
    require(all(a.kernel == 2 and _is_plain(a) and (a.size - 1) * a.stride + 2 <= a.source for a in axes))
    rows, columns = (
        ConvAxis(x.shape[2:][i], y.shape[2:][i], weight.shape[2:][i], stride[i], padding[i], 1) for i in (0, -1)
    )
    is_last = not weight.is_dense() and weight.is_dense(pooling.ORDER)
    problem = ConvProblem(x.shape[0], 1, weight.shape[1], weight.shape[0], rows, columns, True, is_last, threads=1)
    operands, floor = (x, weight if is_last else builder.dense(weight)), 0.0 if relu else -math.inf
    with pooling.open_max_pool(builder, *results) as (out, winners):
        pooled = Pooled(out, winners, axes)
        pooled.emit_pass(builder, problem, ConvPass.FORWARD, operands, bias and builder.dense(bias), floor)


def _is_plain(axis: pooling.ResamplingAxis) -> bool:
    return not axis.padding and axis.dilation == 1


def find_pooled_gradient(builder: Builder, gradient: View) -> Pooled | None:
    """Return the gradient of which this one is the unpooled form, if the windows are plain."""
    flow = builder.flow
    relu = flow.find_call(gradient, "threshold_backward")
    call = flow.find_call(relu.args[0] if relu else gradient, "max_pool2d_with_indices_backward", before=relu)
    kernel = builder.find_last_write(gradient) if call and is_enabled("pooled_convolutions") else None
    if call is None or not isinstance(kernel, Kernel) or kernel.name != "max_pool_backward":
        return None
    values, winners, out = kernel.arguments[:3]
    if out != gradient or is_symbolic(*gradient.shape[1:]) or not flow.are_unchanged([values], after=relu or call):
        return None
    axes = pooling.describe_max_pool(gradient, values, call.args[2:-1])
    if not all(map(_is_plain, axes)):
        return None
    has_relu = relu or flow.find_call(call.args[0], "threshold_backward", before=call)
    return Pooled(values, winners, axes, RELU_DENSITY if has_relu else 1.0)


RULES: dict[str, Callable[..., object]] = {"max_pool2d_with_indices": _lower_max_pool}
