"""Redundant neurons: each rank has twice the neurons or twice the weights, so that less is sent.

The survey's description can be read in two ways; both are implemented.

    halo   P is even and every layer has P blocks. Rank p computes the blocks p and p+1 (mod P), so the even ranks
           together cover each layer, and so do the odd ranks. Activations are gathered, and ∂a_p = Σ δW is summed, only
           among ranks of the same parity.
           Payload per rank: forward and backward (P−2)/P · n for n activations of a layer instead of (P−1)/P · n;
           nothing with two ranks. It takes twice the multiplications and twice the memory for weights.
    dual   Rank p computes block p. Of each layer but the first it has the rows W[p, :] (*receptive*: z_p = W[p, :] a)
           and the columns W[:, p] (*projective*: ∂a_p = W[:, p]ᵀ δ), so that backward gathers δ and sums nothing.
           Payload per rank: forward (P−1)/P · inputs, backward (P−1)/P · outputs. This is a factor P less than
           gathering partial sums in full width, but no less than their reduce-scatter, (P−1)/P · inputs.

Samples are on every rank, so the first layer sends nothing; the last layer's outputs are joined.

U. A. Müller & A. Gunzinger (1994), "Neural net simulation on parallel computers", IEEE International Conference on
Neural Networks, 3961–3966, as reported by Ben-Nun & Hoefler 2019 (arXiv:1802.09941) and the survey.

Guarantee: equal to the whole network, up to the order of summation. The copies of a weight need no synchronization:

    dual   Both copies get the same gradient bit for bit, as both ranks multiply the same blocks, and the same update,
           as optimizers of partitioned models are elementwise. (With three replicas or more over gloo: up to the order
           of summation.)
    halo   Even and odd ranks train the network twice, independently. Their sums have different summands, so with more
           than two ranks they drift apart like two runs with different orders of summation. Norms, checkpoints and
           outputs use the even ranks' copy.
"""

from collections.abc import Sequence
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from manyhands._internal.registry import Reference
from manyhands.communication.autograd_collectives import (
    all_gather_cat,
    copy_to_ranks,
    gather_parts,
    join_parts,
)
from manyhands.communication.communicator import Communicator
from manyhands.communication.topology import Mesh, split_evenly
from manyhands.errors import BadInput, UnknownName
from manyhands.parallel.interfaces import Block
from manyhands.parallel.partitions.tensor.layers import ColumnLinear, ParallelLayer, ParallelLinear, cast_for_autocast
from manyhands.parallel.partitions.tensor.modules import PartitionedModules, replace_module
from manyhands.parallel.partitions.tensor.sequence import get_perceptron_layers, shard_linear

COPY_MODES = ("halo", "dual")

Ranges = tuple[tuple[int, int], ...]
DimRanges = tuple[tuple[int, Ranges], ...]
#: Every rank's number of inputs, and of outputs.
Sizes = tuple[Sequence[int], Sequence[int]]


def get_halo_ranges(count: int, rank: int, size: int) -> Ranges:
    """Return the two neuron ranges that a rank computes: its own block and the next rank's, wrapping around."""
    blocks = split_evenly(count, size)
    return blocks[rank], blocks[(rank + 1) % size]


def partition_redundant(model: nn.Module, group: Communicator, inputs: Any, copies: str = "halo") -> PartitionedModules:
    """Partition a perceptron with neurons (halo) or weights (dual) duplicated on two ranks, to save communication."""
    if copies not in COPY_MODES:
        raise UnknownName("kind of redundant(copies=)", copies, COPY_MODES)
    scheme = f"redundant(copies={copies})"
    size = group.size
    if copies == "halo" and size % 2:
        if size == 1:
            return PartitionedModules()
        raise BadInput(
            f"tensor={scheme} on {size} ranks: the even ranks hold every layer once and the odd ranks again, so the "
            f"number of ranks must be even. Use tensor={size - 1}, tensor={size + 1} or redundant(copies=dual)."
        )
    layers = get_perceptron_layers(model, scheme, size, allow_dropout=copies == "dual")
    if size == 1:
        return PartitionedModules()
    return _partition_halo(model, group, layers) if copies == "halo" else _partition_dual(model, group, layers)


# -- halo ----------------------------------------------------------------------------------------------------------


class _ParityLayout:
    """How a layer's neurons are distributed over the even ranks, or over the odd ranks."""

    def __init__(self, count: int, rank: int, size: int) -> None:
        halves = [get_halo_ranges(count, r, size) for r in range(rank % 2, size, 2)]
        self.lengths = [sum(hi - lo for lo, hi in blocks) for blocks in halves]
        self._first = halves[0][0][0]

    def restore_order(self, x: Tensor) -> Tensor:
        """Put gathered neurons back in their original order; among odd ranks, the first block arrives last."""
        return x.roll(self._first, -1) if self._first else x


class HaloLinear(ParallelLinear):
    """A linear layer in which each rank computes two blocks of neurons, so that even ranks communicate only with even
    ranks, and odd with odd.

    ``inputs`` is None if each rank has all inputs, ``outputs`` is None if the outputs are not joined.
    """

    def __init__(self, *arguments: Any, inputs: _ParityLayout | None, outputs: _ParityLayout | None) -> None:
        super().__init__(*arguments)
        self._inputs, self._outputs = inputs, outputs

    def forward(self, x: Tensor) -> Tensor:
        """Compute this rank's two blocks of outputs; the first layer takes all inputs, the last returns all outputs."""
        if self._inputs is None:
            x = copy_to_ranks(x, self._group)
        else:
            x = self._inputs.restore_order(gather_parts(x, self._group, -1, self._inputs.lengths))
        y = F.linear(x, self.weight, self.bias)
        if self._outputs is None:
            return y
        return self._outputs.restore_order(join_parts(y, self._group, -1, self._outputs.lengths))


def _partition_halo(
    model: nn.Module, group: Communicator, layers: Sequence[tuple[str, nn.Linear]]
) -> PartitionedModules:
    rank, size = group.rank, group.size
    result = PartitionedModules()
    same_parity = group.split_with_mesh(Mesh(pair=size // 2, parity=2)).get_axis_group(frozenset({"pair"}))
    for path, linear in layers:
        count = linear.out_features
        own_rows: DimRanges = ((0, get_halo_ranges(count, rank, size)),)
        ranges, copies = (own_rows, ()) if rank % 2 == 0 else (((0, ()),), own_rows)
        shape = tuple(linear.weight.shape)
        weight, bias, blocks = shard_linear(linear, Block(shape, ranges, copies), Block((count,), ranges, copies))
        inputs = None if path == layers[0][0] else _ParityLayout(linear.in_features, rank, size)
        outputs = _ParityLayout(count, rank, size) if path == layers[-1][0] else None
        new = HaloLinear(weight, bias, same_parity, inputs=inputs, outputs=outputs)
        replace_module(model, path, new, blocks, f"rows {count} → {len(weight)}, each on two ranks", result)
    return result


# -- dual ----------------------------------------------------------------------------------------------------------


class _DualLinearFunction(torch.autograd.Function):
    """A linear op that uses this rank's rows of the weight matrix in forward and its columns in backward. The flat
    ``weight`` holds both, end to end.
    """

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor, bias: Tensor | None, group: Communicator, sizes: Sizes) -> Tensor:
        ctx.group = group
        ctx.sizes = sizes
        inputs, outputs = sizes
        whole = all_gather_cat(x, group, 1, inputs)
        ctx.save_for_backward(whole, weight)
        receptive = weight[: outputs[group.rank] * sum(inputs)].view(-1, sum(inputs))
        return F.linear(whole, receptive, bias)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> Any:
        whole, weight = ctx.saved_tensors
        group = ctx.group
        inputs, outputs = ctx.sizes
        rank = group.rank
        receptive_numel = outputs[group.rank] * sum(inputs)
        deltas = all_gather_cat(grad, group, 1, outputs)
        grad_x = deltas @ weight[receptive_numel:].view(sum(outputs), -1)
        # Multiply block by block and from contiguous copies, exactly as the rank that has the other copy does.
        a = [part.contiguous() for part in torch.split(whole, inputs, 1)]
        d = [part.contiguous() for part in torch.split(deltas, outputs, 1)]
        grad_weight = torch.empty_like(weight)
        receptive, projective = (
            grad_weight[:receptive_numel].view(-1, sum(inputs)),
            grad_weight[receptive_numel:].view(sum(outputs), -1),
        )
        for part, target in zip(a, torch.split(receptive, inputs, 1), strict=True):
            target.copy_(d[rank].t() @ part)
        for part, target in zip(d, torch.split(projective, outputs, 0), strict=True):
            target.copy_(part.t() @ a[rank])
        return grad_x, grad_weight, grad.sum(0) if ctx.needs_input_grad[2] else None, None, None


class DualLinear(ParallelLayer):
    """A sharded linear layer in which each rank stores both its rows (receptive weights) and its columns (projective
    weights) of the weight matrix.

    ``weight`` is flat: first ``own outputs × in``, then ``out × own inputs``.
    """

    def __init__(self, *arguments: Any, sizes: Sizes) -> None:
        super().__init__(*arguments)
        self._sizes = sizes

    def forward(self, x: Tensor) -> Tensor:
        """Compute this rank's output features from its input features; the last layer returns all outputs."""
        rows, weight, bias = cast_for_autocast(x.reshape(-1, x.shape[-1]), self.weight, self.bias)
        y: Tensor = _DualLinearFunction.apply(rows, weight, bias, self._group, self._sizes)
        return self._gather_outputs(y.view(*x.shape[:-1], y.shape[-1]))


def _partition_dual(
    model: nn.Module, group: Communicator, layers: Sequence[tuple[str, nn.Linear]]
) -> PartitionedModules:
    result = PartitionedModules()
    input_bounds = split_evenly(layers[0][1].in_features, group.size)
    for path, linear in layers:
        first, last = path == layers[0][0], path == layers[-1][0]
        bounds = split_evenly(linear.out_features, group.size)
        rows: DimRanges = ((0, (bounds[group.rank],)),)
        columns: DimRanges = () if first else ((1, (input_bounds[group.rank],)),)
        lengths = [hi - lo for lo, hi in bounds]
        weight, bias, blocks = shard_linear(
            linear, Block(tuple(linear.weight.shape), rows, columns), Block((linear.out_features,), rows)
        )
        part = weight, bias, group, lengths if last else None
        new = ColumnLinear(*part) if first else DualLinear(*part, sizes=([hi - lo for lo, hi in input_bounds], lengths))
        change = f"rows {linear.out_features} → {lengths[group.rank]}"
        if not first:
            change += f" and columns {linear.in_features} → {input_bounds[group.rank][1] - input_bounds[group.rank][0]}"
        replace_module(model, path, new, blocks, change, result)
        input_bounds = bounds
    return result


vars(partition_redundant)["paper"] = Reference(
    "U. A. Müller & A. Gunzinger",
    "Neural net simulation on parallel computers",
    1994,
    "IEEE International Conference on Neural Networks, 3961-3966",
    survey="V-B",
)
