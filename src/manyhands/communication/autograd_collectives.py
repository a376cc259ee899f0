"""Differentiable collectives in conjugate pairs: the backward pass of one is the forward pass of the other.

                    forward          backward       use
    copy_to_ranks   x                Σ_p ∂x         each rank does a part of the work on the same x
    sum_over_ranks  Σ_p x            ∂x             each rank has a summand
    join_parts      all parts of x   own part       the end of a sharded section
    take_part       own part of x    all parts      the start of a sharded section
    gather_parts    all parts of x   Σ_p, own part  each rank has a part of x, and needs all of x for its work

Shoeybi et al. 2019, "Megatron-LM", arXiv:1909.08053, §3 (its f and g are the first two). Outside sharded sections all
ranks of the group run the same computation on the same values,
so parameters there have equal gradients.

Payload per rank, in the direction that communicates: 2(P−1)/P · n for a sum, (P−1)/P · n for a join or for a sum of
which only a part is kept; counted as ``cut``. Groups of one rank send nothing. Double backward is not supported.
"""

import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from manyhands.communication.communicator import DONE, Communicator, Work, start_gather
from manyhands.communication.topology import split_evenly

#: The tag that separates model-parallel messages from all others.
MODEL_PARALLEL_TAG = 7201

TensorFunction = Callable[[Tensor], Tensor]


def start_sum_(x: Tensor, group: Communicator) -> Work:
    """Start an in-place all-reduce that sums the contiguous tensor ``x`` over the group, and return its `Work`."""
    with group.count_as("cut"):
        return group.all_reduce(x)


def _sum(x: Tensor, group: Communicator) -> Tensor:
    total = x.clone(memory_format=torch.contiguous_format)
    with group.count_as("cut"):
        group.all_reduce(total).wait()
    return total


def compute_shard_lengths(count: int, size: int) -> list[int]:
    """Return the lengths of ``size`` nearly equal shards of ``count`` items (see `topology.split_evenly`)."""
    return [hi - lo for lo, hi in split_evenly(count, size)]


def all_gather_cat(part: Tensor, group: Communicator, dim: int, lengths: Sequence[int]) -> Tensor:
    """Gather the shards of all ranks and concatenate them along ``dim``; rank p's has length ``lengths[p]``."""
    row = math.prod(n for d, n in enumerate(part.shape) if d != dim % part.dim())  # elements per unit of length
    bounds = list(itertools.pairwise(itertools.accumulate((length * row for length in lengths), initial=0)))
    flat = part.new_empty(sum(lengths) * row)
    lo, hi = bounds[group.rank]
    flat[lo:hi].copy_(part.reshape(-1))
    with group.count_as("cut"):
        group.all_gather(flat, bounds).wait()
    shape = list(part.shape)
    parts = []
    for (lo, hi), length in zip(bounds, lengths, strict=True):
        shape[dim] = length
        parts.append(flat[lo:hi].view(shape))
    return torch.cat(parts, dim)


def send_and_receive(x: Tensor, to: int, into: Tensor, frm: int, group: Communicator) -> Tensor:
    """Send ``x`` to rank ``to`` while ``into`` is filled by rank ``frm``; empty tensors are not sent."""
    with group.count_as("cut"):
        work = group.send(x, to, MODEL_PARALLEL_TAG) if x.numel() else DONE
        if into.numel():
            group.recv(into, frm, MODEL_PARALLEL_TAG)
        work.wait()
    return into


def exchange_parts(parts: Sequence[Tensor], shapes: Sequence[Sequence[int]], group: Communicator) -> list[Tensor]:
    """Run an uneven all-to-all: send ``parts[p]`` to each rank p, and return a tensor of ``shapes[q]`` from each rank
    q.
    """
    own = parts[group.rank].contiguous()
    received = [own] * group.size
    for shift in range(1, group.size):
        to, frm = (group.rank + shift) % group.size, (group.rank - shift) % group.size
        received[frm] = send_and_receive(parts[to].contiguous(), to, own.new_empty(shapes[frm]), frm, group)
    return received


def reduce_scatter_uneven(whole: Tensor, group: Communicator, dim: int, lengths: Sequence[int]) -> Tensor:
    """Sum a tensor over all ranks, in rank order, and return this rank's shard of the sum along ``dim``.

    This is a reduce-scatter by messages, whose parts may have any lengths, including 0.
    """
    parts = torch.split(whole, list(lengths), dim)
    summands = exchange_parts(parts, [parts[group.rank].shape] * group.size, group)
    return torch.stack(summands).sum(0)


def all_gather_values(values: Sequence[float], group: Communicator) -> Tensor:
    """Gather every rank's ``values`` into a float64 matrix with a row per rank. Collective; counted as ``control``."""
    all_values = torch.zeros(group.size, len(values), dtype=torch.float64)
    all_values[group.rank] = torch.tensor(values, dtype=torch.float64)
    with group.count_as("control"):
        start_gather(all_values, group).wait()
    return all_values


class _Conjugate(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, forward: TensorFunction, backward: TensorFunction) -> Tensor:
        ctx.map_gradient = backward
        return forward(x)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> Any:
        return ctx.map_gradient(grad), None, None


def apply_conjugate(x: Tensor, forward: TensorFunction, backward: TensorFunction) -> Tensor:
    """Apply ``forward`` to ``x`` as an autograd operation whose backward pass applies ``backward`` to the gradient."""
    return _Conjugate.apply(x, forward, backward)  # type: ignore[no-any-return]


def copy_to_ranks(x: Tensor, group: Communicator) -> Tensor:
    """Return ``x`` unchanged, and sum its gradient over the group in the backward pass."""
    return x if group.size == 1 else apply_conjugate(x, lambda x: x.view_as(x), lambda grad: _sum(grad, group))


def sum_over_ranks(x: Tensor, group: Communicator) -> Tensor:
    """Sum ``x`` over the group; the gradient passes unchanged."""
    return x if group.size == 1 else apply_conjugate(x, lambda x: _sum(x, group), lambda grad: grad)


def join_parts(x: Tensor, group: Communicator, dim: int, lengths: Sequence[int]) -> Tensor:
    """Concatenate all ranks' shards, of these ``lengths``, along ``dim``; each rank keeps its shard of the gradient."""
    if group.size == 1:
        return x
    start, length = sum(lengths[: group.rank]), lengths[group.rank]
    return apply_conjugate(
        x, lambda x: all_gather_cat(x, group, dim, lengths), lambda grad: grad.narrow(dim, start, length)
    )


def take_part(x: Tensor, group: Communicator, dim: int = -1) -> Tensor:
    """Return this rank's shard of ``x`` along ``dim`` (see `topology.split_evenly`); the gradient is gathered."""
    if group.size == 1:
        return x
    lengths = compute_shard_lengths(x.shape[dim], group.size)
    start, length = sum(lengths[: group.rank]), lengths[group.rank]
    return apply_conjugate(
        x, lambda x: x.narrow(dim, start, length).contiguous(), lambda g: all_gather_cat(g, group, dim, lengths)
    )


def gather_parts(x: Tensor, group: Communicator, dim: int, lengths: Sequence[int]) -> Tensor:
    """Concatenate all ranks' shards, of these ``lengths``, along ``dim``; the gradient is summed over the group."""
    if group.size == 1:
        return x
    return apply_conjugate(
        x,
        lambda x: all_gather_cat(x, group, dim, lengths),
        lambda grad: reduce_scatter_uneven(grad, group, dim, lengths),
    )
