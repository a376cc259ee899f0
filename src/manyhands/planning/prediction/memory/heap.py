"""Simulates glibc's malloc, to predict how much memory a process keeps after its tensors are freed.

With ``allocator="tuned"`` (`_internal.host.process_memory`), every block comes from one heap that returns nothing to
the system. So a process keeps the largest size that its heap ever had, including holes. The rules of malloc/malloc.c in
glibc 2.26 to 2.37:

    malloc  the smallest hole that is large enough, among equals the lowest, else the top of the heap
    align   tensors begin at multiples of 64 bytes. For that, 112 extra bytes are requested, and what remains before and
            after the block is given back: a leader and a trailer of 32 to 112 bytes
    cache   the first seven freed chunks of a size stay in the thread's cache and join no hole. So a freed block leaves
            a hole that is too small for the next block of the same size, which goes elsewhere
    free    a hole joins adjacent holes, or the top of the heap if it is next to it
    pin     after the first step, something small and lasting (a cache, a log record) is allocated at the end of the
            heap. The hole below it cannot grow any more, so the next step's largest blocks may not fit into it

Because of the last two, a process needs more in later steps than in the first. Approximation: in a real process leaders
and trailers also serve small blocks, and lasting ones are in several places. So two equal runs may differ by one of
their largest blocks.

The cache that causes this can be turned off (``GLIBC_TUNABLES``, read when a process starts). The process of a wide
perceptron is then 30 to 40 MB smaller, but steps of a small one take 5 % more processor time, and all workers of a fork
server share the setting. Returning MKL's buffers after each product (``MKL_DISABLE_FAST_MM``) changes nothing.
"""

import bisect
from collections import Counter

#: Sizes of a chunk's header, of the unit that chunks are multiples of, and of the alignment of torch's tensors
#: (`posix_memalign`).
_HEADER, _CHUNK_UNIT, _ALIGN = 16, 16, 64
#: The smallest chunk. Smaller remainders of a hole stay with the block, and so does a trailer of this size.
_MIN_CHUNK = 32
#: `_int_memalign` requests an alignment and a smallest chunk more than it needs, rounded to whole units.
_ALIGN_PADDING = _ALIGN + _MIN_CHUNK + _CHUNK_UNIT
#: TCACHE_FILL_COUNT: chunks of one size in a thread's cache.
_TCACHE_COUNT = 7


class SimulatedHeap:
    """A model of a glibc heap that never shrinks. ``reached`` is its peak size, ``top`` the end of the space in use."""

    def __init__(self) -> None:
        self.top = 0
        self.reached = 0
        self._sizes: list[tuple[int, int]] = []  # holes by (size, address)
        self._holes: dict[int, int] = {}  # size by address
        self._ends: dict[int, int] = {}  # address by end
        self._blocks: dict[object, tuple[int, int]] = {}
        self._cached: Counter[int] = Counter()  # how many, by size

    def allocate(self, block: object, size_B: int) -> None:
        """Allocate ``size_B`` aligned bytes on the simulated heap, under the key ``block``."""
        # Half of the header belongs to the block before.
        chunk_B = -(-(size_B + _HEADER // 2) // _CHUNK_UNIT) * _CHUNK_UNIT
        hole, hole_B = self._claim_hole(chunk_B + _ALIGN_PADDING)
        if hole_B >= chunk_B + _ALIGN_PADDING + _MIN_CHUNK:
            self._add_hole(hole + chunk_B + _ALIGN_PADDING, hole_B - chunk_B - _ALIGN_PADDING)
            hole_B = chunk_B + _ALIGN_PADDING
        start = -(-(hole + _HEADER) // _ALIGN) * _ALIGN - _HEADER
        if 0 < start - hole < _MIN_CHUNK:
            start += _ALIGN
        if start > hole:
            self._free_padding(hole, start - hole)
        if (trailer_B := hole + hole_B - start - chunk_B) > _MIN_CHUNK:
            self._free_padding(start + chunk_B, trailer_B)
        else:
            chunk_B += trailer_B
        self._blocks[block] = start, chunk_B
        self.reached = max(self.reached, self.top)

    def free(self, block: object) -> None:
        """Return an allocated block to the simulated heap, merging it with adjacent free space."""
        self._add_hole(*self._blocks.pop(block))

    def pin_top(self) -> None:
        """Allocate a small permanent block at the end of the heap."""
        end = self.reached
        free_from = self.top
        if end > free_from:
            self.top = end + 1  # so that the hole does not join it
            self._add_hole(free_from, end - free_from)
        self.top = self.reached = end + _ALIGN

    def _free_padding(self, at: int, size: int) -> None:
        """Free the alignment padding before or after a block."""
        if self._cached[size] < _TCACHE_COUNT:
            self._cached[size] += 1
        else:
            self._add_hole(at, size)

    def _claim_hole(self, need: int) -> tuple[int, int]:
        i = bisect.bisect_left(self._sizes, (need, -1))
        if i < len(self._sizes):
            size, at = self._sizes[i]
            self._remove_hole(at, size)
            return at, size
        at = self.top
        self.top += need
        return at, need

    def _add_hole(self, at: int, size: int) -> None:
        if at in self._ends:
            before = self._ends[at]
            size += self._holes[before]
            self._remove_hole(before, self._holes[before])
            at = before
        after = at + size
        if after in self._holes:
            after_B = self._holes[after]
            self._remove_hole(after, after_B)
            size += after_B
        if at + size == self.top:
            self.top = at
            return
        bisect.insort(self._sizes, (size, at))
        self._holes[at], self._ends[at + size] = size, at

    def _remove_hole(self, at: int, size: int) -> None:
        del self._sizes[bisect.bisect_left(self._sizes, (size, at))]
        del self._holes[at], self._ends[at + size]
