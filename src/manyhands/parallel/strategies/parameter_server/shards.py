"""How flat buffers are divided into shards, one for each server.

Every flat buffer is divided into equal slices, so that all servers have equal work; a table is divided between its
rows.
"""

import itertools
import math
from collections.abc import Sequence
from enum import Enum
from typing import NamedTuple

import torch
from torch import Tensor

from manyhands.communication.compression.common.state import Shape
from manyhands.communication.compression.compressor import Compressor
from manyhands.communication.reduction import compute_slice_bounds
from manyhands.parallel.interfaces import Traffic
from manyhands.parallel.strategies.common.compressed import make_layout


class Shard(NamedTuple):
    """The range ``[lo, hi)`` of one flat buffer that one parameter server holds."""

    piece: int
    lo: int
    hi: int
    units: slice  # its range in the store's list of all units
    server: int  # the number of its server
    width: int  # of the rows of a table; 0: dense

    def select_from(self, vectors: Sequence[Tensor]) -> Tensor:
        """Return this shard's part of ``vectors``, of which there is one for each flat buffer."""
        return vectors[self.piece][self.lo : self.hi]

    @property
    def first_row(self) -> int:
        """The index of the shard's first row in its embedding table."""
        return self.lo // self.width

    def find_row_range(self, rows: Tensor) -> slice:
        """Return the slice of the sorted embedding row indices ``rows`` that fall into this shard."""
        return slice(*torch.searchsorted(rows, rows.new_tensor([self.first_row, self.hi // self.width])).tolist())


class ShardSpan(NamedTuple):
    """The part of one parameter that lies in one shard; it is always updated as a whole."""

    lo: int
    hi: int
    parameter: int  # counted over all flat buffers


class ShardAccess(Enum):
    """The kind of access to a shard: READ values and version, ADD to the values, or UPDATE optimizer state too."""

    READ, ADD, UPDATE = range(3)


def compute_shard_bounds(numel: int, servers: int, width: int = 0) -> list[tuple[int, int]]:
    """Return the bounds of a flat buffer's shards; a table is divided between its rows, and small flat buffers have
    fewer shards.
    """
    if width:
        cuts = [numel // width * s // servers * width for s in range(servers + 1)]
        return [(lo, hi) for lo, hi in itertools.pairwise(cuts) if hi > lo]
    return [(lo, hi) for lo, hi in compute_slice_bounds(numel, servers) if hi > lo]


def traffic(
    shapes: Sequence[Shape],
    size: int,
    itemsize: int,
    servers: int,
    *,
    every: int = 1,
    compressor: Compressor | None = None,
) -> Traffic:
    """Return the traffic of pulling or pushing all shards of a flat buffer once in ``every`` steps: n elements, or one
    payload for each shard.

    A single worker sends nothing.
    """
    if size == 1:
        return Traffic()
    numel = sum(map(math.prod, shapes))
    shards = compute_shard_bounds(numel, servers)
    if compressor is None:
        return Traffic(numel * itemsize, len(shards), every)
    layout = make_layout(shapes, itemsize)
    return Traffic(sum(compressor.payload_B(layout.part(lo, hi)) for lo, hi in shards), len(shards), every)
