"""Runs an RNN with elementary torch operators, so that a memory budget holds on any device and in any precision.

Torch's own recurrent kernels (oneDNN, cuDNN) do not report beforehand what they will allocate. Here every operator
writes into the tape or the scratch. The cost is some ten calls from Python for each step and layer, forward and
backward: on a GPU, expect that to be much slower than cuDNN. The formulas are those of `stack.reference`.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from manyhands.engine.operators.recurrence.stack import RecurrentSweep, StackShape, SweepOperands


class StepwiseSweep(RecurrentSweep):
    """Computes blocks of an RNN's time steps with elementary torch operators.

    A row of the tape holds a layer's gates (a GRU's are r, z, n and u_n), its output, and the previous state.
    """

    needs_tape = True

    def __init__(self, stack: StackShape) -> None:
        self.stack = stack
        self.width = stack.hidden
        hidden = stack.hidden
        self._sums = 4 * hidden if stack.mode in ("LSTM", "GRU") else hidden
        self._tape_row = [self._sums] + [hidden] * (1 + stack.states)
        self._scratch_row = [max(stack.inputs, hidden), self._sums, hidden]  # input; gradients of sums and of output
        #: Which rows of U make which columns of the sums.
        self._recurrent = [(slice(None), slice(None))]
        if stack.mode == "GRU":
            self._recurrent = [(slice(2 * hidden),) * 2, (slice(2 * hidden, None), slice(3 * hidden, None))]

    def tape_size(self, rows: int) -> int:
        return self.stack.layers * rows * sum(self._tape_row)

    def scratch_size(self, rows: int, *, forward: bool, backward: bool) -> int:
        return rows * sum(self._scratch_row) + self._sums

    def begin(self, operands: SweepOperands, scratch: Tensor, *, forward: bool, backward: bool) -> None:
        assert operands.tape is not None
        self._operands = operands
        self._tape = [
            _split_into_matrices(part, operands.rows, self._tape_row) for part in operands.tape.chunk(self.stack.layers)
        ]
        self._scratch = _split_into_matrices(scratch[: -self._sums], operands.rows, self._scratch_row)
        self._bias = scratch[-self._sums :]
        for gradient in operands.gradients:
            if gradient is not None:
                gradient.zero_()

    def forward(self, steps: range, state: Tensor, y: Tensor | None, *, record: bool) -> None:
        rows, spans = self._get_row_spans(steps)
        for layer in range(self.stack.layers):
            w_ih, w_hh, *biases = self._operands.weights[self._get_parameter_slice(layer)]
            sums, output, *before = (part[:rows] for part in self._tape[layer])
            self._bias.zero_()
            if biases:
                self._bias[: len(w_ih)].add_(biases[0])
                for units, columns in self._recurrent:
                    self._bias[columns].add_(biases[1][units])
            _add_product_(sums.copy_(self._bias)[:, : len(w_ih)], self._get_layer_input(layer, steps, rows), w_ih.T)
            products = [(sums[:, columns], w_hh[units].T) for units, columns in self._recurrent]
            for span in spans:
                active = state[:, layer, : span.stop - span.start].unbind()
                if record:
                    for kept, part in zip(before, active, strict=True):
                        kept[span] = part
                for target, weight in products:
                    _add_product_(target[span], active[0], weight)
                _forward_cell(self.stack.mode, sums[span], active)
                output[span] = active[0]
        if y is not None:
            block = self._slice_steps(y, steps)
            block.copy_(output.view(block.shape))

    def backward(self, steps: range, dstate: Tensor, dy: Tensor | None, dx: Tensor | None) -> None:
        operands = self._operands
        rows, spans = self._get_row_spans(steps)
        _, dsums, doutput = (part[:rows] for part in self._scratch)
        if dy is None:
            doutput.zero_()
        else:
            block = self._slice_steps(dy, steps)
            doutput.view(block.shape).copy_(block)
        for layer in reversed(range(self.stack.layers)):
            w_ih, w_hh, *_ = operands.weights[self._get_parameter_slice(layer)]
            gates, _, *before = self._tape[layer]
            products = [(dsums[:, columns], w_hh[units]) for units, columns in self._recurrent]
            for span in reversed(spans):
                active = dstate[:, layer, : span.stop - span.start].unbind()
                active[0].add_(doutput[span])
                _backward_cell(self.stack.mode, gates[span], before[-1][span], dsums[span], active)
                for source, weight in products:
                    _add_product_(active[0], source[span], weight)
            self._add_gradients(layer, dsums, self._get_layer_input(layer, steps, rows), before[0][:rows])
            if layer:
                torch.mm(dsums[:, : len(w_ih)], w_ih, out=doutput)
                if operands.masks is not None:
                    doutput.mul_(operands.masks[layer - 1, :rows])
            elif dx is not None:
                _add_product_(
                    self._slice_steps(dx, steps).view(rows, -1), dsums[:, : len(w_ih)], w_ih, beta=int(operands.reverse)
                )

    def finish(self) -> None:
        """Do nothing: every block has already added to the gradients."""

    def _add_gradients(self, layer: int, dsums: Tensor, x: Tensor, h: Tensor) -> None:
        dw_ih, dw_hh, *dbiases = self._operands.gradients[self._get_parameter_slice(layer)]
        db_ih, db_hh = dbiases or (None, None)
        torch.sum(dsums, 0, out=self._bias)
        if dw_ih is not None:
            _add_product_(dw_ih, dsums[:, : len(dw_ih)].T, x)
        if db_ih is not None:
            db_ih.add_(self._bias[: len(db_ih)])
        for units, columns in self._recurrent:
            if dw_hh is not None:
                _add_product_(dw_hh[units], dsums[:, columns].T, h)
            if db_hh is not None:
                db_hh[units].add_(self._bias[columns])

    def _get_parameter_slice(self, layer: int) -> slice:
        return slice(layer * self.stack.per_layer, (layer + 1) * self.stack.per_layer)

    def _get_row_spans(self, steps: range) -> tuple[int, list[slice]]:
        """Return the number of rows in a block, and the rows of each step in the order of forward."""
        offsets = self.stack.offsets
        first = offsets[steps.start]
        spans = [slice(offsets[t] - first, offsets[t + 1] - first) for t in steps]
        return spans[-1].stop, spans[::-1] if self._operands.reverse else spans

    def _slice_steps(self, sequence: Tensor, steps: range) -> Tensor:
        packed = self.stack.packed
        return sequence[packed[steps.start] : packed[steps.stop]] if packed else sequence[steps.start : steps.stop]

    def _get_layer_input(self, layer: int, steps: range, rows: int) -> Tensor:
        copy = self._scratch[0][:rows, : self.stack.input_width(layer)]
        masks = self._operands.masks
        if layer:
            below = self._tape[layer - 1][1][:rows]
            return below if masks is None else torch.mul(below, masks[layer - 1, :rows], out=copy)
        block = self._slice_steps(self._operands.x, steps)
        copy.view(block.shape).copy_(block)
        return copy


def _add_product_(target: Tensor, a: Tensor, b: Tensor, beta: int = 1) -> None:
    torch.addmm(target, a, b, beta=beta, out=target)  # torch's counter of operations would miss addmm_


def _split_into_matrices(memory: Tensor, rows: int, widths: Sequence[int]) -> list[Tensor]:
    return [part.view(rows, -1) for part in torch.split(memory, [rows * width for width in widths])]


def _forward_cell(mode: str, sums: Tensor, state: Sequence[Tensor]) -> None:
    """Run one recurrent cell in place: activate the gate pre-activations ``sums``, and advance ``state``."""
    h = state[0]
    if mode == "LSTM":
        i, f, g, o = sums.chunk(4, 1)
        torch.tanh(state[1].mul_(f.sigmoid_()).addcmul_(i.sigmoid_(), g.tanh_()), out=h).mul_(o.sigmoid_())
    elif mode == "GRU":
        r, z, n, u = sums.chunk(4, 1)
        h.sub_(n.addcmul_(r.sigmoid_(), u).tanh_()).mul_(z.sigmoid_()).add_(n)
    else:
        h.copy_(sums.tanh_() if mode == "RNN_TANH" else sums.relu_())


def _backward_cell(mode: str, gates: Tensor, before: Tensor, dsums: Tensor, dstate: Sequence[Tensor]) -> None:
    """Backpropagate through one recurrent cell in place, writing the gradients of its gate pre-activations to
    ``dsums``.

    ``dstate`` moves one step back, except for the term through the recurrent weights. ``before`` is the previous cell
    state of an LSTM, else the previous hidden state.
    """
    sigmoid = torch.ops.aten.sigmoid_backward.grad_input
    tanh = torch.ops.aten.tanh_backward.grad_input
    dh = dstate[0]
    if mode == "GRU":
        (r, z, n, u), (dr, dz, dn, du) = gates.chunk(4, 1), dsums.chunk(4, 1)
        tanh(torch.addcmul(dh, dh, z, value=-1, out=dn), n, grad_input=dn)
        sigmoid(torch.sub(before, n, out=dz).mul_(dh), z, grad_input=dz)
        sigmoid(torch.mul(dn, u, out=dr), r, grad_input=dr)
        torch.mul(dn, r, out=du)
        dh.mul_(z)
        return
    if mode == "LSTM":
        i, f, g, o = gates.chunk(4, 1)
        di, df, dg, do = dsums.chunk(4, 1)
        dc = dstate[1]
        squashed = torch.mul(f, before, out=do).addcmul_(i, g).tanh_()
        dc.addcmul_(tanh(dh, squashed, grad_input=di), o)
        sigmoid(squashed.mul_(dh), o, grad_input=do)
        sigmoid(torch.mul(dc, g, out=di), i, grad_input=di)
        sigmoid(torch.mul(dc, before, out=df), f, grad_input=df)
        tanh(torch.mul(dc, i, out=dg), g, grad_input=dg)
        dc.mul_(f)
    elif mode == "RNN_TANH":
        tanh(dh, gates, grad_input=dsums)
    else:
        torch.ops.aten.threshold_backward.grad_input(dh, gates, 0, grad_input=dsums)
    dh.zero_()
