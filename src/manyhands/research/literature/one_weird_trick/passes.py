"""Schedules which samples (rows) enter the sharded dense layers in each pass, exchanges them, and counts the bytes."""

import contextlib
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from manyhands.communication.autograd_collectives import (
    all_gather_cat,
    all_gather_values,
    apply_conjugate,
    compute_shard_lengths,
    exchange_parts,
    reduce_scatter_uneven,
)
from manyhands.communication.communicator import Communicator
from manyhands.communication.counting import compute_reference_bytes
from manyhands.communication.topology import split_evenly
from manyhands.errors import BadInput

Bounds = tuple[int, int]


def plan_passes(scheme: str, counts: Sequence[int]) -> list[list[Bounds]]:
    """Return, for each nonempty pass through the dense layers, the range of samples that each rank contributes.
    ``counts[rank]`` is a rank's number of samples.

    >>> plan_passes("b", [3, 2])
    [[(0, 3), (0, 0)], [(0, 0), (0, 2)]]
    >>> plan_passes("c", [3, 2])
    [[(0, 2), (0, 1)], [(2, 3), (1, 2)]]
    """
    size = len(counts)
    if scheme == "a":
        rows_by_pass = [[(0, n) for n in counts]]
    elif scheme == "b":
        rows_by_pass = [[(0, n) if p == k else (0, 0) for p, n in enumerate(counts)] for k in range(size)]
    else:
        rows_by_pass = [[split_evenly(n, size)[k] for n in counts] for k in range(size)]
    return [rows for rows in rows_by_pass if any(lo < hi for lo, hi in rows)]


class DenseTraffic(NamedTuple):
    """Bytes that a rank sends in a step because the dense layers are sharded, forward and backward together."""

    boundary: int  # between the convolutions and the first dense layer
    hidden: int  # between dense layers
    outputs: int  # the last layer's outputs, sent to the owners of the images, and their gradients sent back


def dense_traffic_B(
    scheme: str, counts: Sequence[int], widths: Sequence[int], rank: int = 0, *, itemsize: int = 4
) -> DenseTraffic:
    """Return the bytes that a rank sends per step for the sharded dense layers, given each rank's image count.

    ``widths`` are the numbers of features and of each dense layer's neurons. For gathers this is the mean over the
    ranks, as in `compute_reference_bytes`; for messages it is exact.
    """
    size = len(counts)
    total = sum(counts)
    own = counts[rank]
    if size == 1:
        return DenseTraffic(0, 0, 0)
    features, *hidden, outputs = (width * itemsize for width in widths)
    parts = compute_shard_lengths(widths[-1], size)
    boundary_B = (total - own) * features
    between_B = 0
    for rows in plan_passes(scheme, counts):
        lengths = [hi - lo for lo, hi in rows]
        root = _find_only_sender(lengths)
        if root is None:
            boundary_B += compute_reference_bytes("all_gather", sum(lengths) * features, size)
        else:
            boundary_B += compute_reference_bytes("broadcast", sum(lengths) * features, size, rank=rank, root=root)
        between_B += sum(compute_reference_bytes("all_gather", sum(lengths) * width, size) for width in hidden)
    for width in widths[1:-1]:
        lo, hi = split_evenly(width, size)[rank]
        between_B += total * (width - (hi - lo)) * itemsize
    returned_B = (total - own) * parts[rank] * itemsize + own * (outputs - parts[rank] * itemsize)
    return DenseTraffic(boundary_B, between_B, returned_B)


def gradient_traffic_B(parameters: int, size: int, *, itemsize: int = 4) -> int:
    """Return the bytes that a rank sends to all-reduce the convolutions' gradients, given their parameter count."""
    return compute_reference_bytes("all_reduce", parameters * itemsize, size)


def _find_only_sender(lengths: Sequence[int]) -> int | None:
    """Return the only rank that has samples to send, or None unless there is exactly one."""
    ranks = [p for p, n in enumerate(lengths) if n]
    return ranks[0] if len(ranks) == 1 else None


# -- differentiable exchanges ------------------------------------------------------------------------------------------


def _gather_rows(x: Tensor, group: Communicator, lengths: Sequence[int]) -> Tensor:
    """Gather all ranks' samples (rows of features), by a broadcast if only one rank has any."""
    root = _find_only_sender(lengths)
    if root is None:
        return all_gather_cat(x, group, 0, lengths)
    rows = x.new_empty(lengths[root], x.shape[1])
    if root == group.rank:
        rows.copy_(x)
    with group.count_as("cut"):
        group.broadcast(rows, root).wait()
    return rows


def _reshard(x: Tensor, group: Communicator, dim: int, lengths: Sequence[int], others: Sequence[int]) -> Tensor:
    """Reshard a matrix by an all-to-all: split it along ``dim``, with ``lengths[p]`` going to rank p, and concatenate
    the received parts along the other dim.

    The part from rank q has length ``others[q]`` along that dim.
    """
    own = lengths[group.rank]
    shapes = [(own, other) if dim == 0 else (other, own) for other in others]
    return torch.cat(exchange_parts(torch.split(x, list(lengths), dim), shapes, group), 1 - dim)


class RowExchange:
    """Exchanges samples (rows) between the ranks at the input and output of the sharded dense layers. Each rank's
    sample count is given in training and exchanged in evaluation.
    """

    def __init__(self, group: Communicator) -> None:
        self.group = group
        self.lengths: list[int] = []
        self._lengths_known = False

    @contextlib.contextmanager
    def use_lengths(self, lengths: list[int]) -> Iterator[None]:
        """Use the given per-rank sample counts, instead of exchanging them, for one pass through the dense layers."""
        self.lengths = lengths
        self._lengths_known = True
        try:
            yield
        finally:
            self._lengths_known = False

    def gather_rows(self, x: Tensor) -> Tensor:
        """Gather all ranks' samples; in backward, a sample's gradient is summed on its own rank. Collective."""
        if x.dim() != 2:
            raise BadInput(
                f"tensor=one_weird_trick: the first dense layer receives {x.dim()} dims; it takes (images, features). "
                "Put an nn.Flatten before it."
            )
        if not self._lengths_known:
            self.lengths = [int(n) for n in all_gather_values([len(x)], self.group)[:, 0]]
        group = self.group
        rows = self.lengths
        return apply_conjugate(
            x, lambda x: _gather_rows(x, group, rows), lambda grad: reduce_scatter_uneven(grad, group, 0, rows)
        )

    def return_rows(self, y: Tensor, columns: Sequence[int]) -> Tensor:
        """Reshard the last dense layer's output from sharded by neurons to sharded by samples; backward does the
        reverse. Collective.
        """
        group = self.group
        rows = self.lengths
        return apply_conjugate(
            y, lambda y: _reshard(y, group, 0, rows, columns), lambda grad: _reshard(grad, group, 1, columns, rows)
        )
