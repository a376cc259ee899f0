"""Track *symmetric* tensors, which all ranks allocate together in shared memory, and find each peer's copy of them."""

import bisect
import math
import mmap
import weakref
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from manyhands.communication.reduction import compute_slice_bounds
from manyhands.communication.transports.shared import barrier
from manyhands.communication.transports.shared.segment import Region

#: Number of tensors whose counterparts are cached; a training step uses a handful.
MAX_CACHED_TENSORS = 1024


class SymmetricTensor(NamedTuple):
    """A tensor that all ranks allocated together in shared memory, with a view of every rank's copy."""

    common: bool
    payload: int  # its dtype and length, encoded for a call word
    slots: list[Tensor]
    slices: list[list[Tensor]]  # [slice][rank]


class _Allocation(NamedTuple):
    first: int  # address of this rank's first byte
    last: int
    common: bool
    region: Region
    stride_B: int


class _WeakAllocation(NamedTuple):
    """An allocation that a tensor or a group elsewhere may still use, with a weak reference to its memory."""

    memory: weakref.ref[mmap.mmap]
    offset: int
    size_B: int
    first: int
    last: int
    common: bool
    stride_B: int


class SymmetricMemory:
    """One rank's index of the shared memory that its group allocated collectively. For a subgroup, ``within`` holds the
    parent group's index and the members' ranks.
    """

    def __init__(self, size: int, within: tuple[SymmetricMemory, Sequence[int]] | None) -> None:
        self._size = size
        self._within = within
        self._allocations: list[_Allocation] = []  # by address
        self._cache: dict[tuple[int, int, torch.dtype], SymmetricTensor] = {}

    def add(self, region: Region, start_B: int, used_B: int, *, common: bool, stride_B: int) -> None:
        """Register this rank's part of ``region``, from ``start_B`` on; the ranks' parts are ``stride_B`` apart."""
        first = region.address + start_B
        bisect.insort(self._allocations, _Allocation(first, first + used_B, common, region, stride_B))

    def find(self, x: Tensor) -> SymmetricTensor | None:
        """Return views of every rank's copy of ``x``, or None if it is not in collectively allocated shared memory."""
        key = (x.data_ptr(), x.numel(), x.dtype)
        try:
            return self._cache[key]
        except KeyError:
            pass
        # Only the last allocation that does not begin after it can contain it.
        i = bisect.bisect_right(self._allocations, (key[0], math.inf)) - 1
        if i >= 0 and key[1] and key[0] + x.nbytes <= self._allocations[i].last:
            a = self._allocations[i]
            at = key[0] - a.first
            common = a.common
            slots = [a.region.tensor(a.stride_B * p + at, key[1], x.dtype) for p in range(self._size)]
        elif self._within is not None and (wider := self._within[0].find(x)) is not None:
            common = wider.common
            slots = [wider.slots[r] for r in self._within[1]]
        else:
            return None
        if len(self._cache) >= MAX_CACHED_TENSORS:
            self._cache.clear()
        parts = [[s[lo:hi] for s in slots] for lo, hi in compute_slice_bounds(key[1], self._size)]
        symmetric = self._cache[key] = SymmetricTensor(common, barrier.encode_tensor(x), slots, parts)
        return symmetric

    def detach_allocations(self, mark: int) -> list[_WeakAllocation]:
        """Unregister the allocations from offset ``mark`` onwards; return weak references for `restore_allocations`."""
        self._cache.clear()
        held = [
            _WeakAllocation(
                memory=weakref.ref(a.region.memory),
                offset=a.region.offset,
                size_B=a.region.size_B,
                first=a.first,
                last=a.last,
                common=a.common,
                stride_B=a.stride_B,
            )
            for a in self._allocations
            if a.region.offset >= mark
        ]
        self._allocations = [a for a in self._allocations if a.region.offset < mark]
        return held

    def restore_allocations(self, held: Sequence[_WeakAllocation]) -> None:
        """Re-register those allocations from `detach_allocations` whose memory is still referenced elsewhere."""
        for a in held:
            memory = a.memory()
            if memory is not None:
                region = Region(memory, a.offset, a.size_B)
                bisect.insort(self._allocations, _Allocation(a.first, a.last, a.common, region, a.stride_B))
