"""Rules for one layer and direction of `nn.LSTM`, by the kernels of `operators.recurrence.fused`.

The kernels' tape takes the place of oneDNN's workspace, so both passes are native or neither is. `nn.GRU` and `nn.RNN`
dispatch matrix products and elementwise operators, and need no rule.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch

from manyhands.engine.operators.recurrence.fused import FusedSweep, ThreadSplit, split_among_threads
from manyhands.engine.operators.recurrence.stack import StackShape
from manyhands.engine.tape.ir.instructions import Kernel, UnsupportedOperator, View
from manyhands.engine.tape.ir.reasons import UnrecordableStep
from manyhands.engine.tape.ir.sizes import (
    count_threads,
    divide_up,
    get_hint,
    is_same_shape,
    is_symbolic,
    maximum,
    minimum,
)
from manyhands.engine.tape.lower.builder import MIN_PARALLEL_FLOPS, Builder, require

#: oneDNN's number for this kind of layer.
LSTM_MODE = 2
#: Where the tape is among the kernel's arguments.
TAPE_ARGUMENT = 10
#: Sequences of changing length are divided among threads as if they had at least this many steps.
MIN_PLANNED_STEPS = 32
#: ``take_buffers`` in ``recurrent/stack.h`` pads each of three rows by less than two cache lines.
MAX_ROW_PADDING = 96


class LstmOperands(NamedTuple):
    """The tensor arguments of the LSTM kernel (``LayerCall``). In backward, ``y`` and ``state`` are gradients."""

    tape: View | None
    state: View
    parameters: Sequence[View]
    x: View
    y: View | None
    gradients: Sequence[View | None] = ()
    dx: View | None = None


class LstmLayerEmitter:
    """Emits the forward or backward kernel call of one LSTM layer for an input of shape [steps, batch, features]."""

    def __init__(self, builder: Builder, x: View, *, hidden: int, has_biases: bool, reverse: bool) -> None:
        steps, batch, inputs = x.shape
        self.builder = builder
        self.reverse = reverse
        self.rows = steps * batch
        self.stack = StackShape("LSTM", 1, 1, int(inputs), int(hidden), has_biases, dropout=0, steps=steps, batch=batch)
        planned_steps = max(get_hint(steps), MIN_PLANNED_STEPS) if is_symbolic(steps) else steps
        planned = self.stack._replace(steps=planned_steps, batch=get_hint(batch))
        self.kernels = FusedSweep(planned, "fused", builder.threads)

    def new_tape(self) -> View:
        """Return the buffer that forward fills for backward."""
        further_states = self.stack.batch - self.kernels.stack.batch
        return View.new([self.kernels.tape_size(self.rows) + further_states * self.kernels.width])

    def _plan(self, *, is_backward: bool) -> tuple[ThreadSplit, View]:
        """Return the division among threads, and the scratch memory that it needs."""
        stack = self.stack
        planned = self.kernels.stack
        division = split_among_threads(planned, "fused", self.builder.threads)
        floats = self.kernels.scratch_size(self.rows, forward=not is_backward, backward=is_backward)
        if is_symbolic(stack.batch) and stack.batch > 1:
            chunk = maximum(1, division.chunk * planned.batch // stack.batch)
            row_floats = 5 * self.kernels.width + max(stack.inputs, stack.hidden) + MAX_ROW_PADDING
            floats += division.parts * chunk * divide_up(stack.batch, division.parts) * row_floats
            division = division._replace(parts=minimum(division.parts, stack.batch), chunk=chunk)
        return division, View.new([floats])

    def load_state(self, parts: Sequence[View | None]) -> tuple[View, list[View]]:
        """Copy the hidden and cell states (None is zero) into a padded kernel buffer; return it and a view of each."""
        stack = self.stack
        state = self.builder.assign(View.new([2 * stack.batch, self.kernels.width]), 0.0)
        views = [state.narrow(0, i * stack.batch, stack.batch).narrow(1, 0, stack.hidden) for i in range(2)]
        for view, part in zip(views, parts, strict=True):
            if part is not None:
                self.builder.assign(view, part)
        return state, views

    def emit(self, operands: LstmOperands, *, writes: Sequence[View | None]) -> None:
        """Emit the LSTM layer's backward kernel call if the operands include gradients, else its forward call."""
        stack = self.stack
        is_backward = operands.dx is not None
        division, scratch = self._plan(is_backward=is_backward)
        parameters = [self.builder.dense(parameter) for parameter in operands.parameters[: stack.per_layer]]
        arguments: list[Any] = [int(is_backward), stack.inputs, stack.hidden, stack.batch, stack.steps]
        arguments += [int(self.reverse), division.threads, division.parts, division.chunk]
        arguments += [scratch, operands.tape, operands.state]
        for views in (parameters, operands.gradients):
            arguments += [*views, *[None] * (4 - len(views))]
        for sequence in (operands.x, operands.y, operands.dx):
            arguments += [sequence, *(sequence.stride if sequence else (0, 0, 0))]
        flops = 2 * self.rows * 4 * stack.hidden * (stack.inputs + stack.hidden) * (2 if is_backward else 1)
        kernel = self.builder.kernel("lstm_layer", *arguments, writes=[*writes, scratch, operands.state], flops=flops)
        kernel.reads |= {view.buffer for view in (operands.state, self.reverse and operands.dx) if view}
        kernel.threads = count_threads(flops, MIN_PARALLEL_FLOPS) if division.threads > 1 else 1


def _lower_lstm_layer(builder: Builder, results: Sequence[Any], *arguments: Any) -> None:
    x, *parameters, h, c = tensors = arguments[:7]
    reverse, batch_sizes, mode, hidden, _, has_biases, *_ = arguments[7:]
    y, last_h, last_c, workspace = results
    require(mode == LSTM_MODE and not batch_sizes and all(view.dtype == torch.float32 for view in tensors))
    require(len(x.shape) == 3 and x.is_dense() and y.is_dense() and h.shape == c.shape == (x.shape[1], hidden))
    shapes = [(4 * hidden, x.shape[2]), (4 * hidden, hidden), *[(4 * hidden,)] * (2 * has_biases)]
    require(all(is_same_shape(view.shape, shape) for view, shape in zip(parameters, shapes, strict=False)))
    layer = LstmLayerEmitter(builder, x, hidden=hidden, has_biases=has_biases, reverse=reverse)
    state, views = layer.load_state([h, c])
    tape = workspace and layer.new_tape()
    layer.emit(LstmOperands(tape, state, parameters, x, y), writes=[tape, y])
    for out, view in zip((last_h, last_c), views, strict=True):
        builder.assign(out, view)


def _lower_lstm_layer_backward(builder: Builder, results: Sequence[View], *arguments: Any) -> None:
    x, *parameters = arguments[:5]
    y, _, _, dy, dh, dc, reverse, _, hidden, _, has_biases, *_, workspace = arguments[7:]
    require(workspace.buffer.storage is None and builder.find_last_write(workspace) is None)
    forward = builder.find_last_write(y)
    try:
        if not isinstance(forward, Kernel) or forward.name != "lstm_layer":
            raise UnsupportedOperator
        dx, *gradients, first_dh, first_dc = results
        require(forward.arguments[TAPE_ARGUMENT] and all(view.is_dense() for view in (dx, *gradients)))
        layer = LstmLayerEmitter(builder, x, hidden=hidden, has_biases=has_biases, reverse=reverse)
        state, views = layer.load_state([dh, dc])
        if reverse:  # the kernels then add to what the other direction has written
            builder.assign(dx, 0.0)
        operands = LstmOperands(forward.arguments[TAPE_ARGUMENT], state, parameters, x, dy, gradients, dx)
        layer.emit(operands, writes=[dx, *gradients])
        for out, view in zip((first_dh, first_dc), views, strict=True):
            builder.assign(out, view)
    except UnsupportedOperator:
        raise UnrecordableStep("only the forward pass of an LSTM could be native") from None


RULES: dict[str, Callable[..., object]] = {
    "mkldnn_rnn_layer": _lower_lstm_layer,
    "mkldnn_rnn_layer_backward": _lower_lstm_layer_backward,
}
