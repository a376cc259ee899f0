"""Finds a rank's symmetric tensors, and their counterparts at the same place in the other ranks' memory."""

from __future__ import annotations

import bisect
import math
import mmap
import weakref
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from manyhands.communication.reduction import slices
from manyhands.communication.transports.shared import calls
from manyhands.communication.transports.shared.segment import Region

#: Number of tensors whose counterparts are cached; a training step uses a handful.
CACHED = 1024


class Symmetric(NamedTuple):
    """A tensor in symmetric memory, with its counterparts on all ranks."""

    common: bool
    payload: int  # `calls.payload` of it
    slots: list[Tensor]
    slices: list[list[Tensor]]  # [slice][rank]


class _Allocation(NamedTuple):
    first: int  # address of this rank's first byte
    last: int
    common: bool
    region: Region
    stride_B: int


#: A region that a tensor or a group elsewhere may still use: its memory, offset and size, then the rest of the
#: `_Allocation`.
_Held = tuple[weakref.ref[mmap.mmap], int, int, tuple[int, int, bool], int]


class SymmetricMemory:
    """What one rank of a group of ``size`` has allocated. ``within``: the group it was split from, and its members."""

    def __init__(self, size: int, within: tuple[SymmetricMemory, Sequence[int]] | None) -> None:
        self._size, self._within = size, within
        self._allocations: list[_Allocation] = []  # by address
        self._cache: dict[tuple[int, int, torch.dtype], Symmetric] = {}

    def add(self, region: Region, start_B: int, used_B: int, *, common: bool, stride_B: int) -> None:
        """Register this rank's part of ``region``, from ``start_B`` on; the ranks' parts are ``stride_B`` apart."""
        first = region.address + start_B
        bisect.insort(self._allocations, _Allocation(first, first + used_B, common, region, stride_B))

    def find(self, x: Tensor) -> Symmetric | None:
        """``x`` with its counterparts; None if it is not in symmetric memory."""
        key = (x.data_ptr(), x.numel(), x.dtype)
        try:
            return self._cache[key]
        except KeyError:
            pass
        # Only the last allocation that does not begin after it can contain it.
        i = bisect.bisect_right(self._allocations, (key[0], math.inf)) - 1
        if i >= 0 and key[1] and key[0] + x.nbytes <= self._allocations[i].last:
            a = self._allocations[i]
            at, common = key[0] - a.first, a.common
            slots = [a.region.tensor(a.stride_B * p + at, key[1], x.dtype) for p in range(self._size)]
        elif self._within is not None and (wider := self._within[0].find(x)) is not None:
            common, slots = wider.common, [wider.slots[r] for r in self._within[1]]
        else:
            return None
        if len(self._cache) >= CACHED:
            self._cache.clear()
        parts = [[s[lo:hi] for s in slots] for lo, hi in slices(key[1], self._size)]
        symmetric = self._cache[key] = Symmetric(common, calls.payload(x), slots, parts)
        return symmetric

    def let_go(self, mark: int) -> list[_Held]:
        """Keep only weak references to what is beyond ``mark`` in the memory file, and return them for `take_back`."""
        self._cache.clear()
        held = [
            (weakref.ref(a.region.memory), a.region.offset, a.region.size_B, a[:3], a.stride_B)
            for a in self._allocations
            if a.region.offset >= mark
        ]
        self._allocations = [a for a in self._allocations if a.region.offset < mark]
        return held

    def take_back(self, held: Sequence[_Held]) -> None:
        """Register again those allocations that are still used elsewhere."""
        for weak, offset, size_B, place, stride_B in held:
            memory = weak()
            if memory is not None:
                bisect.insort(self._allocations, _Allocation(*place, Region(memory, offset, size_B), stride_B))
