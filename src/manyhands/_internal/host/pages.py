"""Reserves, measures and gives back memory, on Linux, macOS and Windows."""

import contextlib
import ctypes
import errno
import mmap
import os
import sys
import weakref
from typing import Any

from manyhands._internal.host import system


def reserve_memory(size_B: int) -> Any:
    """Return a block of addresses that costs no memory. Only what `commit_pages` returns of it may be used."""
    if not system.IS_WINDOWS:
        return mmap.mmap(-1, size_B, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    # A mapping would count against the commit limit as a whole, touched or not.
    if not (
        address := system.call_windows("VirtualAlloc", None, size_B, 0x2000, 4, result=ctypes.c_void_p)
    ):  # MEM_RESERVE
        raise OSError(errno.ENOMEM, os.strerror(errno.ENOMEM))
    block = (ctypes.c_char * size_B).from_address(address)
    weakref.finalize(block, system.call_windows, "VirtualFree", address, 0, 0x8000).atexit = False  # MEM_RELEASE
    return block


def commit_pages(block: Any, size_B: int) -> Any:
    """Return a buffer with the first ``size_B`` bytes of a block, or all of it where untouched pages cost nothing."""
    if not system.IS_WINDOWS:
        return block
    pages = memoryview(block)[:size_B]
    if not system.call_windows("VirtualAlloc", block, len(pages), 0x1000, 4, result=ctypes.c_void_p):  # MEM_COMMIT
        raise OSError(errno.ENOMEM, os.strerror(errno.ENOMEM))
    return pages


def request_huge_pages(block: Any) -> None:
    """Ask for fewer and larger pages, where the system has them."""
    with contextlib.suppress(OSError, AttributeError):
        block.madvise(mmap.MADV_HUGEPAGE)


def discard_pages(block: Any) -> None:
    """Give the memory of a result of `commit_pages` back to the system. It stays usable, with undefined contents."""
    if system.IS_WINDOWS:
        address = ctypes.addressof(ctypes.c_char.from_buffer(block))
        system.call_windows("VirtualAlloc", address, len(block), 0x80000, 4)  # MEM_RESET
        system.call_windows(
            "VirtualUnlock", address, len(block)
        )  # takes pages that are not locked out of the working set
    else:
        block.madvise(mmap.MADV_DONTNEED if sys.platform == "linux" else mmap.MADV_FREE)


def read_physical_memory_B() -> int:
    """Return the machine's memory."""
    if not system.IS_WINDOWS:
        return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    status = (ctypes.c_uint64 * 8)(64)  # MEMORYSTATUSEX: its length, the total, and six other sizes
    system.call_windows("GlobalMemoryStatusEx", status)
    return int(status[1])


def read_peak_memory_B(*, of_children: bool = False) -> int:
    """Return the largest resident set of this process, or, except on Windows, of its children that have ended."""
    if system.IS_WINDOWS:
        counters = (ctypes.c_uint64 * 9)()  # PROCESS_MEMORY_COUNTERS: two short fields, the peak, and seven other sizes
        system.call_windows("K32GetProcessMemoryInfo", -1, counters, ctypes.sizeof(counters))
        return int(counters[1])
    import resource

    usage = resource.getrusage(resource.RUSAGE_CHILDREN if of_children else resource.RUSAGE_SELF)
    return usage.ru_maxrss * (1 if sys.platform == "darwin" else 1024)


def create_memory_file(label: str) -> int:
    """Return a descriptor from ``memfd_create``. Raises OSError, or AttributeError without Linux."""
    if hasattr(os, "memfd_create") or sys.platform != "linux":
        return os.memfd_create(label)
    # conda's Python is built for a C library that lacks the function.
    if (descriptor := int(ctypes.CDLL(None, use_errno=True).memfd_create(label.encode(), 1))) < 0:  # MFD_CLOEXEC
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor
