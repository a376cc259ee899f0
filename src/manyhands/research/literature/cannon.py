"""Cannon's algorithm for all three matrix products of a layer.

    Z = W A,    ∂A = Wᵀ δ,    ∂W = δ Aᵀ        δ = ∂Z; a column of A is a sample

P = q² ranks form a grid. Rank (i, j) has block (i, j) of each matrix: of W some outputs × some inputs, of A some inputs
of some samples. To compute C = L R, the *skew* first shifts row i of L by i to the left and column j of R by j up. Then
these steps are repeated q times:

    C ← C + L R;   L one to the left, R one up

so that every rank always has two blocks whose product belongs to its block of C.

A transposed operand needs no extra message: the skew sends its block (i, j) from where it is stored directly to where
it is needed first.

L. E. Cannon (1969), "A cellular computer to implement the Kalman filter algorithm", thesis, Montana State University;
L. Ericson & R. Mbuvha (2017), "On the performance of network parallel training in artificial neural networks",
arXiv:1701.05130.

Sizes that q does not divide are padded with zeros for the product only, so that all its messages have the same size.
Payload per rank:

- each product: (q−1)(|L| + |R|) for the shifts, and |L| or |R| for the skew of each block that has to move, with |L|,
  |R| the sizes of the padded blocks
- biases: 2(P−1)/P · outputs, as they are whole on all ranks and their gradients are summed over the grid
- last layer: (P−1)/P · n to gather its outputs

Guarantee: equal to the whole network, up to the order of summation. Weights and activations take 1/P of the memory.
"""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from manyhands._internal.registry import Reference
from manyhands.communication.autograd_collectives import (
    compute_shard_lengths,
    copy_to_ranks,
    join_parts,
    send_and_receive,
    take_part,
)
from manyhands.communication.communicator import Communicator
from manyhands.communication.topology import Mesh, split_evenly
from manyhands.errors import BadInput
from manyhands.parallel.interfaces import Block
from manyhands.parallel.partitions.tensor.layers import ParallelLayer, cast_for_autocast
from manyhands.parallel.partitions.tensor.modules import PartitionedModules, replace_module
from manyhands.parallel.partitions.tensor.sequence import get_perceptron_layers

GridPosition = tuple[int, int]


class BlockRoute(NamedTuple):
    """The grid positions to which a rank sends its matrix block, and from which it receives the next one."""

    destination: GridPosition
    source: GridPosition


def compute_left_skew(i: int, j: int, q: int, *, transposed: bool = False) -> BlockRoute:
    """Return where rank (i, j) sends and receives the left operand's blocks in Cannon's initial alignment (skew).

    Afterwards the rank has L(i, i+j). ``transposed``: L(i, j) is stored on rank (j, i).
    """
    if transposed:
        return BlockRoute((j, (i - j) % q), ((i + j) % q, i))
    return BlockRoute((i, (j - i) % q), (i, (i + j) % q))


def compute_right_skew(i: int, j: int, q: int, *, transposed: bool = False) -> BlockRoute:
    """Return where rank (i, j) sends and receives the right operand's blocks in Cannon's initial alignment (skew).

    Afterwards the rank has R(i+j, j). ``transposed``: R(i, j) is stored on rank (j, i).
    """
    if transposed:
        return BlockRoute(((j - i) % q, i), (j, (i + j) % q))
    return BlockRoute(((i - j) % q, j), ((i + j) % q, j))


class CannonGrid:
    """The ranks of one partitioned model, arranged in a square q × q grid for Cannon's matrix multiplication."""

    def __init__(self, group: Communicator, q: int) -> None:
        self.group = group
        self.q = q
        self.place: GridPosition = divmod(group.rank, q)
        arranged = group.split_with_mesh(Mesh(row=q, column=q))
        self.along_rows, self.along_columns = (arranged.get_axis_group(frozenset({axis})) for axis in ("row", "column"))
        #: The shape of the first layer's current input, without its last dim.
        self.batch_shape: Sequence[int] = ()

    @property
    def samples(self) -> int:
        """The total number of samples in the current batch, over all ranks."""
        return math.prod(self.batch_shape)

    def pad(self, block: Tensor, rows: int, columns: int) -> Tensor:
        """Pad one block of a distributed matrix with zeros to the size of that matrix's largest block."""
        height, width = -(-rows // self.q), -(-columns // self.q)
        return F.pad(block, (0, width - block.shape[1], 0, height - block.shape[0])).contiguous()

    def multiply(self, left: Tensor, right: Tensor, *, transposed: tuple[bool, bool] = (False, False)) -> Tensor:
        """Compute this rank's block of a matrix product L R from its padded blocks of both operands. Collective.

        ``transposed``: whether L and R are the transposes of the stored matrices.
        """
        i, j = self.place
        q = self.q
        left = self._exchange_block(left, compute_left_skew(i, j, q, transposed=transposed[0]))
        right = self._exchange_block(right, compute_right_skew(i, j, q, transposed=transposed[1]))
        product = left @ right
        for _ in range(q - 1):
            left = self._exchange_block(left, BlockRoute((i, (j - 1) % q), (i, (j + 1) % q)))
            right = self._exchange_block(right, BlockRoute(((i - 1) % q, j), ((i + 1) % q, j)))
            product.addmm_(left, right)
        return product

    def _exchange_block(self, block: Tensor, route: BlockRoute) -> Tensor:
        if route.destination == self.place:
            return block
        to, frm = (row * self.q + column for row, column in route)
        return send_and_receive(block, to, torch.empty_like(block), frm, self.group)


class _CannonLinearFunction(torch.autograd.Function):
    """A linear op that computes its output and both gradients by Cannon's algorithm. Activation blocks have one sample
    per row, so they are blocks of Aᵀ and Zᵀ in the module's notation.
    """

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor, grid: CannonGrid, sizes: tuple[int, int]) -> Tensor:
        m, k, n = *sizes, grid.samples
        ctx.save_for_backward(x, weight)
        ctx.grid = grid
        ctx.sizes = m, k, n
        product = grid.multiply(grid.pad(weight, m, k), grid.pad(x.t(), k, n))
        return product[: len(weight), : len(x)].t().contiguous()

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> Any:
        x, weight = ctx.saved_tensors
        grid = ctx.grid
        m, k, n = ctx.sizes
        grad_x = grad_weight = None
        delta = grid.pad(grad.t(), m, n)
        if ctx.needs_input_grad[0]:
            product = grid.multiply(grid.pad(weight.t(), k, m), delta, transposed=(True, False))
            grad_x = product[: x.shape[1], : len(x)].t().contiguous()
        if ctx.needs_input_grad[1]:
            product = grid.multiply(delta, grid.pad(x, n, k), transposed=(False, True))
            grad_weight = product[: weight.shape[0], : weight.shape[1]].contiguous()
        return grad_x, grad_weight, None, None


class CannonLinear(ParallelLayer):
    """A linear layer with one block of the weight on each rank; samples and neurons are split over the grid, too."""

    def __init__(
        self, weight: Tensor, bias: Tensor | None, grid: CannonGrid, sizes: tuple[int, int], *, first: bool, last: bool
    ) -> None:
        super().__init__(weight, bias, grid.group)
        self._grid = grid
        self._sizes = sizes
        self._first = first
        self._last = last
        self._outputs = split_evenly(sizes[0], grid.q)

    def forward(self, x: Tensor) -> Tensor:
        """Map this rank's block of inputs to its block of outputs; the first layer takes all, the last returns all."""
        grid = self._grid
        if self._first:
            grid.batch_shape = x.shape[:-1]
            x = take_part(x.reshape(-1, x.shape[-1]), grid.along_rows, -1)
            x = take_part(x, grid.along_columns, 0)
        x, weight = cast_for_autocast(x, self.weight)  # type: ignore[assignment]
        y: Tensor = _CannonLinearFunction.apply(x, weight, grid, self._sizes)
        if self.bias is not None:
            lo, hi = self._outputs[grid.place[0]]
            y = y + copy_to_ranks(self.bias, grid.group)[lo:hi].to(y.dtype)
        if not self._last:
            return y
        y = join_parts(y, grid.along_columns, 0, compute_shard_lengths(grid.samples, grid.q))
        y = join_parts(y, grid.along_rows, -1, [hi - lo for lo, hi in self._outputs])
        return y.view(*grid.batch_shape, -1)


def partition_cannon(model: nn.Module, group: Communicator, inputs: Any) -> PartitionedModules:
    """Partition a perceptron for Cannon's algorithm on a square grid of ranks, each with a block of every matrix."""
    q = math.isqrt(group.size)
    if q * q != group.size:
        raise BadInput(
            f"tensor=cannon on {group.size} ranks: the ranks must form a square grid. Use --mesh tensor={q * q} or "
            f"tensor={(q + 1) ** 2}, or rotate or redundant(copies=dual), which take any number."
        )
    result = PartitionedModules()
    layers = get_perceptron_layers(model, "cannon", q)
    if q == 1:
        return result
    if layers[0][1].in_features < q:
        raise BadInput(
            f"tensor=cannon: {layers[0][0]} has {layers[0][1].in_features} inputs, too few for {q} parts. Use fewer "
            "ranks."
        )
    grid = CannonGrid(group, q)
    i, j = grid.place
    for path, linear in layers:
        m, k = linear.out_features, linear.in_features
        block = Block((m, k), ((0, (split_evenly(m, q)[i],)), (1, (split_evenly(k, q)[j],))))
        weight = block.take(linear.weight.detach())
        bias = linear.bias.detach().clone() if "bias" in dict(linear.named_parameters()) else None
        new = CannonLinear(weight, bias, grid, (m, k), first=path == layers[0][0], last=path == layers[-1][0])
        change = f"block {'×'.join(map(str, weight.shape))} of {m}×{k} on a grid of {q}×{q}"
        replace_module(model, path, new, {"weight": block}, change, result)
    return result


vars(partition_cannon)["paper"] = Reference(
    "L. Ericson & R. Mbuvha",
    "On the performance of network parallel training in artificial neural networks",
    2017,
    "arXiv:1701.05130",
    survey="V-B",
)
