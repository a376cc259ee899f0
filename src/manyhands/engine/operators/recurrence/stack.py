"""The sizes of an RNN call, its definition in plain torch, and the interface through which a schedule runs it.

A sequence is a tensor [steps, batch, features], or [rows, features] if it is packed. A *row* is one sample in one step.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import linear

#: By ``nn.RNNBase.mode``, in the order of ``Mode`` in ``native/recurrent/cells.h``.
GATES = {"LSTM": 4, "GRU": 3, "RNN_TANH": 1, "RNN_RELU": 1}


class StackShape(NamedTuple):
    """The sizes of stacked recurrent layers and of the sequence that passes through them."""

    mode: str
    layers: int
    directions: int
    inputs: int
    hidden: int
    bias: bool
    dropout: float  # zero unless it acts in this call
    steps: int
    batch: int
    packed: tuple[int, ...] | None = None  # `offsets` of a packed sequence

    @property
    def offsets(self) -> Sequence[int]:
        """The index of each time step's first row in the flattened sequence, followed by the total number of rows."""
        return self.packed or range(0, (self.steps + 1) * self.batch, self.batch)

    @property
    def states(self) -> int:
        """The number of tensors in a state: h, and an LSTM's c."""
        return 2 if self.mode == "LSTM" else 1

    @property
    def per_layer(self) -> int:
        """The number of parameter tensors of one layer in one direction."""
        return 4 if self.bias else 2

    def input_width(self, layer: int) -> int:
        """Return the features of a layer's input."""
        return self.directions * self.hidden if layer else self.inputs

    def list_parameter_shapes(self) -> list[tuple[int, ...]]:
        """Return the shapes of all parameters, in torch's order."""
        sums = GATES[self.mode] * self.hidden
        rest = [(sums, self.hidden), (sums,), (sums,)][: self.per_layer - 1]
        return [shape for i in range(self.layers) for shape in [(sums, self.input_width(i)), *rest] * self.directions]

    def make_zero_states(self, like: Tensor) -> list[Tensor]:
        """Return the initial states where none are given."""
        return [like.new_zeros(self.layers * self.directions, self.batch, self.hidden)] * self.states

    def split_into_groups(self) -> list[StackShape]:
        """Split the layers into groups that can advance through time together.

        A bidirectional layer needs all steps of the one below, so it is a group of its own.
        """
        if self.directions == 1:
            return [self]
        return [self._replace(layers=1, inputs=self.input_width(layer), dropout=0.0) for layer in range(self.layers)]


class SweepOperands(NamedTuple):
    """The tensors needed to run one group of recurrent layers in one direction."""

    reverse: bool
    rows: int  # the most in a block
    weights: Sequence[Tensor]
    x: Tensor
    tape: Tensor | None  # None if no backward follows
    masks: Tensor | None  # of dropout: [layers − 1, rows, hidden]
    #: Where backward writes the gradients of ``weights``; None for a frozen one. Empty in forward.
    gradients: Sequence[Tensor | None] = ()


class RecurrentSweep(ABC):
    """Computes blocks of an RNN's time steps in one direction, in preallocated memory. Sizes are in elements.

    A state, and its gradient, is a tensor [h and c, layers, batch, `width`] that is updated in place.
    """

    stack: StackShape
    #: The hidden size with padding.
    width: int
    #: Whether forward works on the tape even if no backward follows.
    needs_tape = False

    def load(self, state: Tensor, parts: Sequence[Tensor | None]) -> None:
        """Copy the hidden and cell states ``parts`` into the padded ``state`` buffer; a missing one becomes zero."""
        state.zero_()
        for index, part in enumerate(parts):
            if part is not None:
                state[index, ..., : self.stack.hidden] = part

    def store(self, state: Tensor, parts: Sequence[Tensor | None]) -> None:
        """Copy h and c out of a state into contiguous tensors, without padding; the inverse of `load`."""
        for index, part in enumerate(parts):
            if part is not None:
                part.copy_(state[index, ..., : self.stack.hidden])

    @abstractmethod
    def tape_size(self, rows: int) -> int:
        """Return the number of elements saved for backward for a block of ``rows`` (time steps × samples)."""

    @abstractmethod
    def scratch_size(self, rows: int, *, forward: bool, backward: bool) -> int:
        """Return the number of elements of working memory needed to run forward, backward or both."""

    @abstractmethod
    def begin(self, operands: SweepOperands, scratch: Tensor, *, forward: bool, backward: bool) -> None:
        """Bind the operands and the working memory before running forward, backward or both."""

    @abstractmethod
    def forward(self, steps: range, state: Tensor, y: Tensor | None, *, record: bool) -> None:
        """Advance the hidden state through the given time steps, and write their outputs to ``y``."""

    @abstractmethod
    def backward(self, steps: range, dstate: Tensor, dy: Tensor | None, dx: Tensor | None) -> None:
        """Backpropagate through the recorded time steps. The first direction writes ``dx``; the reverse one
        adds to it.
        """

    @abstractmethod
    def finish(self) -> None:
        """Complete `SweepOperands.gradients` after the last block."""


# -- reference ---------------------------------------------------------------------------------------------------------
# Recurrent layers in plain torch, a step at a time: the definition, and the way to second derivatives.
#
# With a = W x + b and u = U h + b', both split into gates:
#
#     LSTM    i, f, g, o = a + u     c' = σ(f) c + σ(i) tanh(g)     h' = σ(o) tanh(c')
#     GRU     r, z = σ(a + u)        n = tanh(a_n + r u_n)          h' = n + z (h − n)
#     plain   h' = tanh(a + u) or max(a + u, 0)


def step_cell(mode: str, a: Tensor, u: Tensor, state: Sequence[Tensor]) -> list[Tensor]:
    """Compute the next state of one cell from its input and hidden projections."""
    if mode == "LSTM":
        i, f, g, o = (a + u).chunk(4, 1)
        c = f.sigmoid() * state[1] + i.sigmoid() * g.tanh()
        return [o.sigmoid() * c.tanh(), c]
    if mode == "GRU":
        (a_r, a_z, a_n), (u_r, u_z, u_n) = a.chunk(3, 1), u.chunk(3, 1)
        n = (a_n + (a_r + u_r).sigmoid() * u_n).tanh()
        return [n + (a_z + u_z).sigmoid() * (state[0] - n)]
    return [(a + u).tanh() if mode == "RNN_TANH" else (a + u).relu()]


def reference(
    stack: StackShape, x: Tensor, initial: Sequence[Tensor], weights: Sequence[Tensor], masks: Tensor | None = None
) -> list[Tensor]:
    """Compute an RNN's output and final states in plain torch. ``masks`` are the dropout masks between layers."""
    sizes = [stop - start for start, stop in pairwise(stack.offsets)]
    initial = initial or stack.make_zero_states(x)
    rows = x.flatten(0, -2)
    finals = []
    for layer in range(stack.layers):
        if layer and masks is not None:
            rows = rows * masks[layer - 1]
        halves = []
        for direction, order in enumerate((1, -1)[: stack.directions]):
            index = layer * stack.directions + direction
            w_ih, w_hh, *biases = weights[index * stack.per_layer : (index + 1) * stack.per_layer]
            state = [part[index] for part in initial]
            outputs = []
            for a in torch.split(linear(rows, w_ih, *biases[:1]), sizes)[::order]:
                active = [part[: len(a)] for part in state]
                active = step_cell(stack.mode, a, linear(active[0], w_hh, *biases[1:]), active)
                state = [torch.cat([new, old[len(a) :]]) for new, old in zip(active, state, strict=True)]
                outputs.append(active[0])
            halves.append(torch.cat(outputs[::order]))
            finals.append(state)
        rows = torch.cat(halves, 1)
    return [rows.view(*x.shape[:-1], -1), *map(torch.stack, zip(*finals, strict=True))]


def backward_by_autograd(
    forward: Callable[..., Sequence[Tensor | None]],
    inputs: Sequence[Tensor | None],
    doutputs: Sequence[Tensor | None],
    wanted: Sequence[bool],
) -> list[Tensor | None]:
    """Compute the ``wanted`` gradients of ``forward(*inputs)`` by autograd, which can differentiate them again."""
    with torch.enable_grad():
        # Views keep inputs apart that are the same tensor, or were computed from each other.
        views: list[Any] = [None if x is None else x.view_as(x) for x in inputs]
        outputs: Sequence[Any] = forward(*views)
    gradients = iter(
        torch.autograd.grad(
            [y for y, dy in zip(outputs, doutputs, strict=True) if dy is not None],
            [x for x, want in zip(views, wanted, strict=True) if want],
            [dy for dy in doutputs if dy is not None],
            create_graph=torch.is_grad_enabled(),
            allow_unused=True,
        )
    )
    return [next(gradients) if want else None for want in wanted]
