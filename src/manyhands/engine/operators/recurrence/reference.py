"""Recurrent layers in plain torch, a step at a time: the definition, and the way to second derivatives.

With a = W x + b and u = U h + b', both split into gates:

    LSTM    i, f, g, o = a + u     c' = σ(f) c + σ(i) tanh(g)     h' = σ(o) tanh(c')
    GRU     r, z = σ(a + u)        n = tanh(a_n + r u_n)          h' = n + z (h − n)
    plain   h' = tanh(a + u) or max(a + u, 0)
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import linear

from manyhands.engine.operators.recurrence.stack import StackShape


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
