"""Computes the gradients of a convolution before a max pooling from the pooled gradient (``conv/pooled.cpp``).

The unpooled gradient is mostly zeros. If neither pass reads it, it is never written.
"""

from typing import NamedTuple

from manyhands._internal.shortcuts import is_enabled
from manyhands.engine.operators.convolution import scheduling
from manyhands.engine.operators.convolution.native import ConvBlocking, ConvSchedule, encode_plan, get_panel_width
from manyhands.engine.operators.convolution.problem import ConvPass, ConvProblem, PixelBox, ceil_div
from manyhands.engine.tape.ir.instructions import Kernel, View
from manyhands.engine.tape.ir.sizes import is_symbolic
from manyhands.engine.tape.lower.builder import Builder
from manyhands.engine.tape.lower.rules import pooling

#: The share of windows whose gradient passes a ReLU. It depends on the data, and no choice may.
RELU_DENSITY = 0.6
#: Cycles for a vector of one term, for a term itself, and for listing eight gradients; fitted on Zen 3.
VECTOR_CYCLES, TERM_CYCLES, LIST_CYCLES = 0.7, 2.0, 16.0
#: An image and the filters have to fit the L2 cache together.
MAX_FLOATS = 2**16
_NO_SCHEDULE = ConvSchedule(ConvBlocking(PixelBox(1, 1, 1), 0), 0, False, 1, 1)


class PooledGradient(NamedTuple):
    """The gradient of a max pooling's result, and the places of the maxima."""

    values: View
    winners: View
    axes: list[pooling.ResamplingAxis]
    density: float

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
        self, builder: Builder, problem: ConvProblem, which: ConvPass, x: View, weight: View, strides: tuple[int, ...]
    ) -> None:
        """Emit a pass, which writes ``x`` or ``weight``. ``strides`` are those of ``x``."""
        plan = builder.table(encode_plan(problem, which, _NO_SCHEDULE, strides * 2))
        windows = [number for axis in self.axes for number in (axis.size, axis.kernel, axis.stride)]
        written = weight if which is ConvPass.WEIGHT_GRADIENT else x
        flops = 2 * self.values.size * problem.patch
        builder.kernel(
            "conv2d_pooled", plan, x, weight, self.values, self.winners, *windows, writes=[written], flops=flops
        )


def find_pooled_gradient(builder: Builder, gradient: View) -> PooledGradient | None:
    """Return the gradient of which this one is the unpooled form, if the windows are plain."""
    flow = builder.flow
    relu = flow.find_call(gradient, "threshold_backward")
    call = flow.find_call(relu.args[0] if relu else gradient, "max_pool2d_with_indices_backward", before=relu)
    kernel = builder.find_last_write(gradient) if call and is_enabled("pooled_gradients") else None
    if call is None or not isinstance(kernel, Kernel) or kernel.name != "max_pool_backward":
        return None
    values, winners, out = kernel.arguments[:3]
    if out != gradient or is_symbolic(*gradient.shape[1:]) or not flow.are_unchanged([values], after=relu or call):
        return None
    axes = pooling.describe_max_pool(gradient, values, call.args[2:-1])
    if any(axis.padding or axis.dilation > 1 for axis in axes):
        return None
    has_relu = relu or flow.find_call(call.args[0], "threshold_backward", before=call)
    return PooledGradient(values, winners, axes, RELU_DENSITY if has_relu else 1.0)
