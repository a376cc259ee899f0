"""Places the buffers of native programs in one memory block, shared by programs that never run at the same time."""

from __future__ import annotations

import bisect
import contextlib
import itertools
import mmap
from collections.abc import Collection, Sequence

import torch

from manyhands.engines.tape.ir import Instruction, ProgramBuffer

HUGE_PAGE_B = 2**21
CACHE_LINE_B = 64
#: A block is reserved for programs up to so many times as large as the first. Untouched pages cost no memory.
HEADROOM = 4


class Arena:
    """Scratch memory (an anonymous mmap) for native programs. Its contents do not survive from one run to the next."""

    def __init__(self) -> None:
        self._blocks: list[mmap.mmap] = []
        self._storage = torch.empty(0, device="cpu").untyped_storage()

    def place(self, code: Sequence[Instruction], kept: Collection[ProgramBuffer]) -> int:
        """Give each buffer without a storage the lowest offset that is free for its lifetime; return the bytes used.

        ``kept`` buffers live until after the run.
        """
        uses = [*(instruction.reads | instruction.writes for instruction in code), set(kept)]
        last_use = {buffer: time for time, used in enumerate(uses) for buffer in used}
        taken: list[tuple[int, int, int]] = []  # start, end and last use, by start
        placed: set[ProgramBuffer] = set()
        size_B = 0
        for time, used in enumerate(uses):
            new = sorted((b for b in used - placed if b.storage is None), key=lambda buffer: -buffer.size_B)
            if new:
                taken = [block for block in taken if block[2] >= time]
            for buffer in new:
                # The spare line keeps equal buffers of a power of two from sharing the cache's sets.
                length_B = -(-buffer.size_B // CACHE_LINE_B) * CACHE_LINE_B + CACHE_LINE_B
                old = buffer.replaces
                if old is not None and old in placed and last_use[old] == time and old.size_B == buffer.size_B:
                    taken.remove((old.start_B, old.start_B + length_B, time))
                    buffer.start_B = old.start_B
                else:
                    buffer.start_B = _find_gap(taken, length_B)
                bisect.insort(taken, (buffer.start_B, buffer.start_B + length_B, last_use[buffer]))
                size_B = max(size_B, buffer.start_B + length_B)
                placed.add(buffer)
        if size_B > self._storage.nbytes():
            self._grow(size_B)
        for buffer in placed:
            buffer.storage = self._storage
        return size_B

    def divide(self, sizes_B: Sequence[int]) -> list[torch.UntypedStorage]:
        """Return storages of these sizes, one after the other from the start of the arena."""
        starts_B = [0, *itertools.accumulate(-(-size_B // CACHE_LINE_B) * CACHE_LINE_B for size_B in sizes_B)]
        if starts_B[-1] > self._storage.nbytes():
            self._grow(starts_B[-1])
        return [self._storage[start_B : start_B + size_B] for start_B, size_B in zip(starts_B, sizes_B, strict=False)]

    def _grow(self, size_B: int) -> None:
        self.release()  # earlier programs keep their block
        pages = -(-size_B * HEADROOM // HUGE_PAGE_B)
        try:
            block = mmap.mmap(-1, pages * HUGE_PAGE_B, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
        except OSError:  # the kernel limits address space
            block = mmap.mmap(-1, size_B, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
        if size_B > HUGE_PAGE_B // 2:
            with contextlib.suppress(OSError):
                block.madvise(mmap.MADV_HUGEPAGE)
        self._blocks.append(block)
        self._storage = torch.frombuffer(block, dtype=torch.uint8).untyped_storage()

    def release(self) -> None:
        """Return the arena's memory pages to the operating system until a program runs again."""
        for block in self._blocks:
            block.madvise(mmap.MADV_DONTNEED)


def _find_gap(taken: Sequence[tuple[int, int, int]], length_B: int) -> int:
    """Return the lowest offset at which ``length_B`` bytes are free between the occupied blocks."""
    free_B = 0
    for start_B, end_B, _ in taken:
        if start_B - free_B >= length_B:
            break
        free_B = end_B
    return free_B
