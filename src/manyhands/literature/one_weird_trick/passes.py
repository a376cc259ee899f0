"""The rows of each pass through the dense layers, the bytes they send, and the exchanges themselves."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from manyhands.communication.autograd_collectives import (
    conjugate,
    exchange_parts,
    from_every_rank,
    join,
    part_lengths,
    sum_part,
)
from manyhands.communication.communicator import Communicator
from manyhands.communication.counting import reference_B
from manyhands.communication.topology import shares
from manyhands.errors import BadInput

Bounds = tuple[int, int]


def passes(scheme: str, counts: Sequence[int]) -> list[list[Bounds]]:
    """Return each rank's row range in every nonempty pass, where a rank has ``counts[rank]`` rows.

    >>> passes("b", [3, 2])
    [[(0, 3), (0, 0)], [(0, 0), (0, 2)]]
    >>> passes("c", [3, 2])
    [[(0, 2), (0, 1)], [(2, 3), (1, 2)]]
    """
    size = len(counts)
    if scheme == "a":
        rows_by_pass = [[(0, n) for n in counts]]
    elif scheme == "b":
        rows_by_pass = [[(0, n) if p == k else (0, 0) for p, n in enumerate(counts)] for k in range(size)]
    else:
        rows_by_pass = [[shares(n, size)[k] for n in counts] for k in range(size)]
    return [rows for rows in rows_by_pass if any(lo < hi for lo, hi in rows)]


class Exchanged(NamedTuple):
    """Bytes that a rank sends in a step because the dense layers are sharded, forward and backward together."""

    boundary: int  # between the convolutions and the first dense layer
    hidden: int  # between dense layers
    outputs: int  # the last layer's outputs, sent to the owners of the images, and their gradients sent back


def exchanged_B(
    scheme: str, counts: Sequence[int], widths: Sequence[int], rank: int = 0, *, itemsize: int = 4
) -> Exchanged:
    """Return the bytes that ``rank`` sends in a step if the ranks have ``counts`` images.

    ``widths`` are the numbers of features and of each dense layer's neurons. For gathers this is the mean over the
    ranks, as in `reference_B`; for messages it is exact.
    """
    size = len(counts)
    total = sum(counts)
    own = counts[rank]
    if size == 1:
        return Exchanged(0, 0, 0)
    features, *hidden, outputs = (width * itemsize for width in widths)
    parts = part_lengths(widths[-1], size)
    boundary_B = (total - own) * features
    between_B = 0
    for rows in passes(scheme, counts):
        lengths = [hi - lo for lo, hi in rows]
        root = _only_rank(lengths)
        if root is None:
            boundary_B += reference_B("all_gather", sum(lengths) * features, size)
        else:
            boundary_B += reference_B("broadcast", sum(lengths) * features, size, rank=rank, root=root)
        between_B += sum(reference_B("all_gather", sum(lengths) * width, size) for width in hidden)
    for width in widths[1:-1]:
        lo, hi = shares(width, size)[rank]
        between_B += total * (width - (hi - lo)) * itemsize
    returned_B = (total - own) * parts[rank] * itemsize + own * (outputs - parts[rank] * itemsize)
    return Exchanged(boundary_B, between_B, returned_B)


def averaged_B(parameters: int, size: int, *, itemsize: int = 4) -> int:
    """Return the bytes that a rank sends to average the gradients of ``parameters`` elements (the convolutions')."""
    return reference_B("all_reduce", parameters * itemsize, size)


def _only_rank(lengths: Sequence[int]) -> int | None:
    """Return the rank that has rows, if it is the only one."""
    ranks = [p for p, n in enumerate(lengths) if n]
    return ranks[0] if len(ranks) == 1 else None


# -- differentiable exchanges ------------------------------------------------------------------------------------------


def _gather_rows(x: Tensor, group: Communicator, lengths: Sequence[int]) -> Tensor:
    """Gather all ranks' rows; by a broadcast if only one rank has any."""
    root = _only_rank(lengths)
    if root is None:
        return join(x, group, 0, lengths)
    rows = x.new_empty(lengths[root], x.shape[1])
    if root == group.rank:
        rows.copy_(x)
    with group.counting("cut"):
        group.broadcast(rows, root).wait()
    return rows


def _redivide(x: Tensor, group: Communicator, dim: int, lengths: Sequence[int], others: Sequence[int]) -> Tensor:
    """Send each rank p its part of ``lengths[p]`` along ``dim``, and join the received parts along the other dim.

    The part from rank q has length ``others[q]`` along that dim.
    """
    own = lengths[group.rank]
    shapes = [(own, other) if dim == 0 else (other, own) for other in others]
    return torch.cat(exchange_parts(torch.split(x, list(lengths), dim), shapes, group), 1 - dim)


class Rows:
    """Moves rows into and out of the dense layers. It knows each rank's row count, or exchanges it in evaluation."""

    def __init__(self, group: Communicator) -> None:
        self.group = group
        self.lengths: list[int] = []
        self._lengths_known = False

    @contextlib.contextmanager
    def of_pass(self, lengths: list[int]) -> Iterator[None]:
        """Use these row counts during one pass of a training step, in which all ranks know them."""
        self.lengths = lengths
        self._lengths_known = True
        try:
            yield
        finally:
            self._lengths_known = False

    def enter(self, x: Tensor) -> Tensor:
        """Gather all ranks' rows; the gradient of a row is summed on its owner. Collective."""
        if x.dim() != 2:
            raise BadInput(
                f"tensor=one_weird_trick: the first dense layer receives {x.dim()} dims; it takes (images, features). "
                "Put an nn.Flatten before it."
            )
        if not self._lengths_known:
            self.lengths = [int(n) for n in from_every_rank([len(x)], self.group)[:, 0]]
        group = self.group
        rows = self.lengths
        return conjugate(x, lambda x: _gather_rows(x, group, rows), lambda grad: sum_part(grad, group, 0, rows))

    def leave(self, y: Tensor, columns: Sequence[int]) -> Tensor:
        """Exchange all rows of this rank's neurons for this rank's rows of all neurons; reversed in backward.
        Collective.
        """
        group = self.group
        rows = self.lengths
        return conjugate(
            y, lambda y: _redivide(y, group, 0, rows, columns), lambda grad: _redivide(grad, group, 1, columns, rows)
        )
