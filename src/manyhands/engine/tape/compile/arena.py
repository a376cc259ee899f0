"""Places the buffers of native programs in one memory block, shared by programs that never run at the same time."""

import itertools
import threading
from collections.abc import Collection, Sequence
from typing import Any

import numpy as np
import torch

from manyhands._internal.host import pages, system
from manyhands._internal.signal_errors import unless_signaled
from manyhands.engine.kernels.bindings.kernels import load_kernel, point_to
from manyhands.engine.tape.ir.instructions import Instruction, ProgramBuffer
from manyhands.engine.tape.ir.sizes import get_hint

HUGE_PAGE_B = 2**21
CACHE_LINE_B = 64
#: A block is reserved for programs up to this many times as large as the first. Untouched pages cost no memory.
#: Windows charges for what earlier blocks have used as long as they exist, so there one block should serve all.
HEADROOM = 64 if system.IS_WINDOWS else 4
MAX_SMALL_RUNS = 64
#: How long a thread waits for a step that another one is computing.
MAX_WAIT_S = 600.0


class Arena:
    """Scratch memory for native programs. Its contents do not survive from one run to the next."""

    #: `divide` begins each storage at a multiple of this.
    alignment_B = CACHE_LINE_B

    def __init__(self) -> None:
        self._reserved: Any = b""  # the newest block
        self._blocks: list[Any] = []  # the usable part of each
        self._storage = torch.empty(0, device="cpu").untyped_storage()
        #: The most that a recent run has used.
        self.peak_B = 0
        self._small_runs = 0
        self._lock = threading.RLock()  # a signal may leave it with the main thread

    def __enter__(self) -> None:
        """Keep other threads' programs out of the arena inside the context."""
        if not self._lock.acquire(True, MAX_WAIT_S):
            raise TimeoutError(f"Waited {MAX_WAIT_S:.0f} s for a backward pass that another thread is computing.")

    def __exit__(self, *_: object) -> None:
        self._lock.release()

    def reserve(self, size_B: int, old: Any = None, valid_B: int = 0) -> torch.UntypedStorage:
        """Return a storage of at least this size, which begins with ``valid_B`` bytes of an ``old`` result."""
        earlier = self._blocks[:]
        if size_B > self._storage.nbytes():
            self._grow(size_B)
        if valid_B and old is not None and old.data_ptr() != self._storage.data_ptr():
            self._storage[:valid_B].copy_(old[:valid_B])
        for block in earlier if len(self._blocks) > len(earlier) else ():  # earlier programs keep their block
            pages.discard_pages(block)
        return self._storage

    def divide(self, sizes_B: Sequence[int]) -> list[torch.UntypedStorage]:
        """Return storages of these sizes, one after the other from the start of the arena."""
        starts_B = [0, *itertools.accumulate(size_B + -size_B % self.alignment_B for size_B in sizes_B)]
        self.reserve(starts_B[-1])
        return [self._storage[start_B : start_B + size_B] for start_B, size_B in zip(starts_B, sizes_B, strict=False)]

    def _grow(self, size_B: int) -> None:
        block = self._reserved
        if size_B > len(block):
            try:
                block = pages.reserve_memory(-(-size_B * HEADROOM // HUGE_PAGE_B) * HUGE_PAGE_B)
            except unless_signaled(OSError):  # the kernel limits address space
                block = pages.reserve_memory(size_B)
            if size_B > HUGE_PAGE_B // 2:
                pages.request_huge_pages(block)
        usable = pages.commit_pages(block, size_B + HUGE_PAGE_B)
        if block is self._reserved:
            self._blocks.pop()
        self._reserved = block
        self._blocks.append(usable)
        self._storage = torch.frombuffer(usable, dtype=torch.uint8).untyped_storage()

    def close(self) -> None:
        """Note that its programs will not run again."""

    def note_run(self, size_B: int) -> None:
        """Count a finished run, and free what a far larger one has left if there has been none for a while."""
        if size_B == self.peak_B and not self._small_runs:
            return
        self.peak_B = max(self.peak_B, size_B)
        self._small_runs = self._small_runs + 1 if 2 * size_B + HUGE_PAGE_B < self.peak_B else 0
        if self._small_runs > MAX_SMALL_RUNS:
            self.peak_B = 0
            self.release()

    def release(self) -> None:
        """Return the arena's memory pages to the operating system until a program runs again."""
        for block in self._blocks:
            pages.discard_pages(block)


class Placement:
    """Gives each buffer without a storage the lowest offset that is free for its lifetime; ``kept`` ones outlive the
    code. Buffers are placed in the order of their first use, so no offset depends on the size of a later one.
    """

    def __init__(
        self, code: Sequence[Instruction], kept: Collection[ProgramBuffer], *, excluded: set[ProgramBuffer]
    ) -> None:
        uses = [*(instruction.reads | instruction.writes for instruction in code), set(kept)]
        last_use = {buffer: time for time, used in enumerate(uses) for buffer in used}
        #: The number of each buffer.
        self.buffers: dict[ProgramBuffer, int] = {}
        lifetimes = []
        for time, used in enumerate(uses):
            new = [b for b in used if b.storage is None and b not in self.buffers and b not in excluded]
            for buffer in sorted(new, key=lambda buffer: (-get_hint(buffer.size_B), buffer.serial)):
                old: Any = buffer.replaces
                replaces = old in self.buffers and last_use[old] == time and old.size_B == buffer.size_B
                lifetimes.append((time, last_use[buffer], self.buffers[old] if replaces else -1))
                self.buffers[buffer] = len(self.buffers)
        self._lifetimes = np.array(lifetimes, np.int64).tobytes()
        self.starts_B = np.zeros(len(lifetimes), np.int64)
        scratch = np.zeros(3 * len(lifetimes), np.int64)
        self._pointers = [point_to(x, x.ctypes.data) for x in (self.starts_B, scratch)]

    def place(self, sizes_B: Any) -> int:
        """Compute `starts_B` for an array of the buffers' sizes; return the bytes used."""
        place = load_kernel("mh_place_buffers", "pplpp", "l")
        return int(place(self._lifetimes, sizes_B.tobytes(), len(sizes_B), *self._pointers))
