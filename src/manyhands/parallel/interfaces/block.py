"""Which part of a tensor a worker holds when the model is partitioned.

A partition takes ranges of indices along some dims and concatenates them: half the rows of a matrix, or half of each of
the three matrices that are stacked in a fused projection. Sharded data parallelism takes a range of consecutive
elements instead, regardless of rows; such a part is flat. Checkpoints, exports and optimizer state describe whole
tensors, so none of them depends on the mesh.

A worker may also hold *copies* of elements that it or another worker owns. They are trained like the originals and so
stay equal to them, but they are neither saved nor counted in a norm.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor

Ranges = tuple[tuple[int, int], ...]

#: Used in place of a dim: the ranges then count all elements in memory order.
FLAT = -1


@dataclass(frozen=True)
class Block:
    """The part of a tensor that a worker holds: ranges ``[lo, hi)`` along some dims; other dims are whole.

    - ``shape``: of the whole tensor.
    - ``ranges``: ranges by dim. Those of the dim `FLAT` count all elements in memory order, and are then the only ones.
      Such a part has one dim, or none if it is all of a tensor without dims.
    - ``copies``: ranges in the same form. Copies lie behind the worker's own elements, and both are then flat; where
      ``ranges`` is empty there are only copies.
    - ``axis``: the mesh axis whose ranks hold the other parts.
    - ``order``: the dims of the whole tensor from slowest to fastest in memory, if that is not their usual order
      (channels-last).
    """

    shape: tuple[int, ...]
    ranges: tuple[tuple[int, Ranges], ...]
    copies: tuple[tuple[int, Ranges], ...] = ()
    axis: str = field(default="tensor", kw_only=True)
    order: tuple[int, ...] = field(default=(), kw_only=True)

    @classmethod
    def from_ranges(cls, whole: Tensor, dim: int, ranges: Sequence[tuple[int, int]]) -> Block:
        """Create the block that covers the given index ranges of a tensor along one dim."""
        return cls(tuple(whole.shape), ((dim, tuple((lo, hi) for lo, hi in ranges)),), order=_get_memory_order(whole))

    @classmethod
    def from_flat_range(cls, whole: Tensor, lo: int, hi: int, *, axis: str) -> Block:
        """Create the block that covers elements ``[lo, hi)`` of a tensor, counted in memory order."""
        return cls(tuple(whole.shape), ((FLAT, ((lo, hi),)),), axis=axis, order=_get_memory_order(whole))

    @property
    def owned_numel(self) -> int:
        """The number of elements that this worker owns; they precede any copies of elements owned elsewhere."""
        return self._count(self.ranges)

    @property
    def numel(self) -> int:
        """The number of elements that this worker holds, including copies of elements owned elsewhere."""
        return self.owned_numel + (self._count(self.copies) if self.copies else 0)

    def _count(self, by_dim: tuple[tuple[int, Ranges], ...]) -> int:
        lengths = {d: sum(hi - lo for lo, hi in ranges) for d, ranges in by_dim}
        return lengths[FLAT] if FLAT in lengths else math.prod((dict(enumerate(self.shape)) | lengths).values())

    def take(self, whole: Tensor) -> Tensor:
        """Extract this worker's part from the full tensor, as a new contiguous tensor."""
        if self.ranges and self.ranges[0][0] == FLAT:
            ((lo, hi),) = self.ranges[0][1]
            part = (whole.permute(self.order) if self.order else whole).reshape(-1)[lo:hi].clone()
            return part.view(()) if not self.shape and hi > lo else part
        if not self.copies:
            return _select_ranges(whole, self.ranges)
        copies = _select_ranges(whole, self.copies)
        return torch.cat([_select_ranges(whole, self.ranges).view(-1), copies.view(-1)]) if self.owned_numel else copies

    def put(self, part: Tensor, whole: Tensor) -> None:
        """Write this worker's part into its place in the full tensor, skipping elements that it does not own."""
        places = self.take(torch.arange(math.prod(self.shape)).view(self.shape)).view(-1)
        whole.view(-1)[places[: self.owned_numel]] = part.reshape(-1)[: self.owned_numel]

    def whole_like(self) -> Tensor:
        """Return a meta tensor with the shape and memory order of the whole tensor."""
        return torch.empty_permuted(self.shape, self.order or tuple(range(len(self.shape))), device="meta")

    def compute_flat_indices(self) -> Tensor:
        """Return a vector with each of the block's elements' offset in the full tensor's memory, in the
        block's order.
        """
        return self.take_flat(torch.arange(math.prod(self.shape)))

    def take_flat(self, vector: Tensor) -> Tensor:
        """Extract this worker's elements, as a new vector, from all elements of the full tensor in memory order."""
        order = self.order or tuple(range(len(self.shape)))
        in_memory = vector.view([self.shape[d] for d in order])
        return self.take(in_memory.permute([order.index(d) for d in range(len(order))])).view(-1)


def _get_memory_order(whole: Tensor) -> tuple[int, ...]:
    """Return a tensor's dims from slowest to fastest in memory. The result is empty for a contiguous tensor, and for
    one with gaps or overlaps, because a replica changes that layout.
    """
    if whole.is_contiguous():
        return ()
    order = sorted(range(whole.dim()), key=lambda d: whole.stride(d), reverse=True)
    return tuple(order) if whole.permute(order).is_contiguous() else ()


def _select_ranges(whole: Tensor, by_dim: tuple[tuple[int, Ranges], ...]) -> Tensor:
    part = whole
    for dim, ranges in by_dim:
        part = (
            torch.cat([part.narrow(dim, lo, hi - lo) for lo, hi in ranges], dim) if ranges else part.narrow(dim, 0, 0)
        )
    return part.contiguous() if part is not whole else part.clone(memory_format=torch.contiguous_format)
