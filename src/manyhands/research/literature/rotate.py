"""Rotates activations around a ring of ranks that keep their weights.

    forward   z_p = Σ_q W[p, q] a_q          the blocks a_q rotate; each rank adds the contribution of its rows
    backward  ∂a_q = Σ_p W[p, q]ᵀ δ_p        the partial sums rotate past the same rows: no transpose is stored
              ∂W[p, q] = δ_p a_qᵀ            the a_q rotate once more, so that a rank stores only its own

a activations, δ = ∂z. Rank p has block p of the units of every layer with their rows of weights; W[p, q] connects them
to block q of the previous layer.

X. Zhang, M. McKenna, J. P. Mesirov & D. L. Waltz (1989), "An efficient implementation of the back-propagation algorithm
on the Connection Machine CM-2", Advances in Neural Information Processing Systems 2. Their other grid axis, on which
copies of the network see other patterns, is the mesh's ``data``.

Messages go only to the right neighbor, with P−1 block shifts per product. The samples are on
every rank, so the first layer shifts nothing; the last layer's outputs are joined on all ranks, (P−1)/P · n elements.
Guarantee: equal to the whole network, up to the order of summation. Weights, gradients and activations take 1/P of the
memory.
"""

from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.registry import Reference
from manyhands.communication.autograd_collectives import (
    send_and_receive,
)
from manyhands.communication.communicator import Communicator
from manyhands.communication.topology import split_evenly
from manyhands.parallel.interfaces import Block
from manyhands.parallel.partitions.tensor.layers import ColumnLinear, ParallelLinear, cast_for_autocast
from manyhands.parallel.partitions.tensor.modules import PartitionedModules, replace_module
from manyhands.parallel.partitions.tensor.sequence import get_perceptron_layers, shard_linear


def get_block_owner(rank: int, shift: int, size: int) -> int:
    """Return the rank whose block of activations a given rank holds after some right shifts around the ring."""
    return (rank - shift) % size


def _shift_right(block: Tensor, width: int, group: Communicator) -> Tensor:
    """Send a block to the right neighbor in the ring; return the left neighbor's block, ``width`` columns wide."""
    right, left = (group.rank + 1) % group.size, (group.rank - 1) % group.size
    return send_and_receive(block, right, block.new_empty(len(block), width), left, group)


def _rotate_blocks(
    block: Tensor, bounds: Sequence[tuple[int, int]], group: Communicator
) -> Iterator[tuple[slice, Tensor]]:
    """Pass activation blocks around the ring, and yield each with its slice of the inputs, this rank's first."""
    for shift in range(group.size):
        lo, hi = bounds[get_block_owner(group.rank, shift, group.size)]
        if shift:
            block = _shift_right(block, hi - lo, group)
        yield slice(lo, hi), block


class _RotatingLinearFunction(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor, bias: Tensor | None, group: Communicator) -> Tensor:
        x = x.contiguous()
        bounds = split_evenly(weight.shape[1], group.size)
        ctx.save_for_backward(x, weight)
        ctx.group = group
        ctx.bounds = bounds
        y = x.new_zeros(len(x), len(weight)) if bias is None else bias.repeat(len(x), 1)
        for inputs, block in _rotate_blocks(x, bounds, group):
            y.addmm_(block, weight[:, inputs].t())
        return y

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> Any:
        x, weight = ctx.saved_tensors
        group = ctx.group
        bounds = ctx.bounds
        wants_x, wants_weight, wants_bias, *_ = ctx.needs_input_grad
        sums = grad_weight = None
        if wants_x:
            for shift in range(group.size):  # this rank's own sum comes last, after passing all other ranks
                lo, hi = bounds[get_block_owner(group.rank, shift + 1, group.size)]
                if sums is None:
                    sums = grad @ weight[:, lo:hi]
                else:
                    sums = _shift_right(sums, hi - lo, group).addmm_(grad, weight[:, lo:hi])
        if wants_weight:
            grad_weight = torch.empty_like(weight)
            for inputs, block in _rotate_blocks(x, bounds, group):
                grad_weight[:, inputs] = grad.t() @ block
        return sums, grad_weight, grad.sum(0) if wants_bias else None, None


class RotatingLinear(ParallelLinear):
    """A linear layer with sharded inputs and outputs, whose input blocks are passed around a ring of ranks."""

    def forward(self, x: Tensor) -> Tensor:
        """Compute this rank's output features from its input features; the last layer returns all outputs."""
        rows, weight, bias = cast_for_autocast(x.reshape(-1, x.shape[-1]), self.weight, self.bias)
        y: Tensor = _RotatingLinearFunction.apply(rows, weight, bias, self._group)
        return self._gather_outputs(y.view(*x.shape[:-1], y.shape[-1]))


def partition_rotate(model: nn.Module, group: Communicator, inputs: Any) -> PartitionedModules:
    """Partition a perceptron's units over a ring of ranks, around which activations and partial sums rotate."""
    result = PartitionedModules()
    layers = get_perceptron_layers(model, "rotate", group.size)
    for path, linear in layers if group.size > 1 else ():
        bounds = split_evenly(linear.out_features, group.size)
        own = bounds[group.rank]
        rows = ((0, (own,)),)
        weight, bias, blocks = shard_linear(
            linear, Block(tuple(linear.weight.shape), rows), Block((linear.out_features,), rows)
        )
        lengths = [hi - lo for lo, hi in bounds] if path == layers[-1][0] else None
        kind = ColumnLinear if path == layers[0][0] else RotatingLinear
        new = kind(weight, bias, group, lengths)
        change = f"rows {linear.out_features} → {own[1] - own[0]}, {'in place' if kind is ColumnLinear else 'rotating'}"
        replace_module(model, path, new, blocks, change, result)
    return result


vars(partition_rotate)["paper"] = Reference(
    "X. Zhang, M. McKenna, J. P. Mesirov & D. L. Waltz",
    "An efficient implementation of the back-propagation algorithm on the Connection Machine CM-2",
    1989,
    "Advances in Neural Information Processing Systems 2",
    survey="V-B",
)
