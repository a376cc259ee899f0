"""One anonymous memory file that all workers of a host map: no name, no port, nothing left after ``kill -9``.

The launcher makes it with ``memfd_create`` and passes the descriptor on. It grows by regions: one member of a group
reserves a region (bump allocation under a record lock) and the others map it by its offset. Pages use memory only once
touched, so generous regions are free. It shrinks like a stack: a process that knows that no region beyond an offset is
mapped frees everything there (`truncate`).

Header words (64 bit):

    0        first free byte
    1        rank + 1 of the first rank known to have failed (0: none)
    2        how many ranks are gone without ending the run
    from 8   a word for each rank: 1 if it is gone
"""

import ctypes
import mmap
import os
import sys
import threading
import weakref

import torch
from torch import Tensor

from manyhands._internal.host import futex, pages

PAGE_B = mmap.PAGESIZE
#: Offset of the region that is reserved first, directly after the header.
FIRST_REGION_B = PAGE_B
_FREE, _FAILED, _GONE_COUNT, _FIRST_RANK = 0, 1, 2, 8
_KEEP_SIZE, _PUNCH_HOLE = 1, 2  # linux/falloc.h

if sys.platform == "linux":
    import fcntl

    _fallocate = ctypes.CDLL(None, use_errno=True).fallocate
    _fallocate.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64)


#: A record lock belongs to a process: it excludes other processes, but not the threads of this one.
_THREADS = threading.Lock()


class Segment:
    """One process's handle on the anonymous shared-memory file from which all workers reserve and map regions."""

    def __init__(self, fd: int) -> None:
        self.fd = fd
        self._header = mmap.mmap(fd, PAGE_B)
        self._words = futex.view_words(self._header)
        self._mapped: list[tuple[int, weakref.ref[mmap.mmap]]] = []  # the end of each region mapped here

    @classmethod
    def create(cls) -> Segment:
        """Create an empty segment; child processes inherit the descriptor only where it is passed on."""
        fd = pages.create_memory_file("manyhands")
        os.ftruncate(fd, PAGE_B)
        segment = cls(fd)
        segment._words[_FREE] = FIRST_REGION_B
        return segment

    def reserve(self, size_B: int) -> int:
        """Reserve ``size_B`` zeroed bytes; returns their page-aligned offset. Any process may call it at any time."""
        with _THREADS:
            fcntl.lockf(self.fd, fcntl.LOCK_EX, 1)
            try:
                offset = self._words[_FREE]
                end = offset + -(-max(size_B, 1) // PAGE_B) * PAGE_B
                if os.fstat(self.fd).st_size < end:
                    os.ftruncate(self.fd, end)
                self._words[_FREE] = end
                return offset
            finally:
                fcntl.lockf(self.fd, fcntl.LOCK_UN, 1)

    def map(self, offset: int, size_B: int) -> Region:
        """Map ``size_B`` bytes from ``offset`` on; every process that maps them sees the same bytes."""
        memory = mmap.mmap(self.fd, -(-max(size_B, 1) // PAGE_B) * PAGE_B, offset=offset)
        self._mapped.append((offset + len(memory), weakref.ref(memory)))
        return Region(memory, offset, size_B)

    @property
    def end(self) -> int:
        """The offset in the shared-memory file at which the next reserved region will begin."""
        return self._words[_FREE]

    def find_mapped_end(self, offset: int) -> int:
        """Return the end of the last region that this process still uses, also through tensors; at least ``offset``."""
        self._mapped = [(end, memory) for end, memory in self._mapped if memory() is not None]
        return max([offset, *(end for end, _ in self._mapped)])

    def truncate(self, offset: int) -> None:
        """Free the shared memory from ``offset`` onwards. No process may still map any of it."""
        end, self._words[_FREE] = self._words[_FREE], offset
        # Not ftruncate: access to a forgotten mapping would then kill the process. If the call fails, the memory
        # stays in use.
        if end > offset and _fallocate(self.fd, _KEEP_SIZE | _PUNCH_HOLE, offset, end - offset) != 0:
            self._words[_FREE] = end

    @property
    def failed(self) -> int | None:
        """The rank that failed first, if one did."""
        return self._words[_FAILED] - 1 if self._words[_FAILED] else None

    def report_failure(self, rank: int) -> None:
        """Publish that ``rank`` has failed; only the first report is kept."""
        if not self._words[_FAILED]:
            self._words[_FAILED] = rank + 1

    def report_dead(self, rank: int) -> None:
        """Publish that ``rank`` has died or left, and that the others continue."""
        if _FIRST_RANK + rank < len(self._words) and not self._words[_FIRST_RANK + rank]:
            self._words[_FIRST_RANK + rank] = 1
            self._words[_GONE_COUNT] += 1  # ranks that leave at once may count as one

    def is_dead(self, rank: int) -> bool:
        """Return whether the launcher has reported ``rank`` dead while the other ranks continue."""
        return bool(self._words[_GONE_COUNT]) and bool(self._words[_FIRST_RANK + rank])

    def close(self) -> None:
        """Unmap the header and close the descriptor; regions live as long as their tensors."""
        if self.fd >= 0:
            self._words.release()
            self._header.close()
            os.close(self.fd)
            self.fd = -1


class Region:
    """A mapped range of the shared-memory file, accessible as tensors, as 64-bit words and by address."""

    def __init__(self, memory: mmap.mmap, offset: int, size_B: int) -> None:
        self.memory = memory
        self.offset = offset
        self.size_B = size_B
        self.bytes = torch.frombuffer(memory, dtype=torch.uint8, count=max(size_B, 1))
        self.address = self.bytes.data_ptr()

    def words(self) -> memoryview | futex.OrderedWords:
        """View the region as unsigned 64-bit words; loads and stores of a word are atomic."""
        return futex.view_words(self.memory)

    def doubles(self) -> memoryview[float]:
        """View the region as float64 values."""
        return memoryview(self.memory).cast("d")

    def tensor(self, offset_B: int, numel: int, dtype: torch.dtype) -> Tensor:
        """View ``numel`` elements at ``offset_B`` as a tensor."""
        return self.bytes[offset_B : offset_B + numel * dtype.itemsize].view(dtype)
