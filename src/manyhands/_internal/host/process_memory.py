"""Tune this process's memory allocator, and measure its current and peak memory use.

A training step allocates and frees the same large blocks each time. By default glibc serves blocks over a threshold
by ``mmap`` and unmaps them on free, so that every step faults in (and the kernel zeroes) each page again. ``tuned``
serves everything from the heap and never trims it: steps of the cnn on one core are 1.3 to 1.9 × as fast, at the cost
that memory once used stays with the process. The settings are those of ``mallopt(3)``.

A process that trains one plan after another (as a study with one worker does) resets its peak before each; otherwise it
would report the largest of all.
"""

import contextlib
import ctypes
import os
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Literal, NamedTuple

import torch

from manyhands._internal.host import pages
from manyhands._internal.signal_errors import unless_signaled

Allocator = Literal["tuned", "plain"]
_Settings = Mapping[int, int]

_M_TRIM_THRESHOLD, _M_TOP_PAD, _M_MMAP_THRESHOLD, _M_MMAP_MAX = -1, -2, -3, -4
#: mallopt rejects a larger mmap threshold than half a heap (HEAP_MAX_SIZE / 2 in glibc's malloc/arena.c).
_MALLOPT_SETTINGS = {
    _M_MMAP_THRESHOLD: 32 * 2**20,
    _M_MMAP_MAX: 0,
    _M_TRIM_THRESHOLD: 2**31 - 1,
    _M_TOP_PAD: 16 * 2**20,
}
_UNMAPPING_SETTINGS = {_M_MMAP_THRESHOLD: 2**17, _M_MMAP_MAX: 2**16}
#: glibc's defaults, with the values to which its thresholds grow.
_PLAIN_SETTINGS = {_M_MMAP_THRESHOLD: 32 * 2**20, _M_MMAP_MAX: 2**16, _M_TRIM_THRESHOLD: 64 * 2**20, _M_TOP_PAD: 2**17}
#: The settings that were applied, since glibc does not report them. Contexts may end in any order.
_lasting = dict(_PLAIN_SETTINGS)
_temporary: dict[object, _Settings] = {}

#: The bytes between two checks of `HeapWatch`.
WATCH_INTERVAL_B = 32 * 2**20

_PROC_SELF = Path("/proc/self")


class FileMapping(NamedTuple):
    """A part of a file that is mapped into this process."""

    addresses: range
    offset_B: int
    path: str
    is_private: bool


def list_file_mappings() -> list[FileMapping]:
    """Return the files that this process has mapped; none on a system without ``/proc``."""
    mappings = []
    with contextlib.suppress(OSError):
        for line in (_PROC_SELF / "maps").read_text(encoding="utf-8", errors="replace").splitlines():
            addresses, permissions, offset, *_, path = line.split(maxsplit=5)
            if path.startswith("/"):
                start, stop = addresses.split("-")
                mappings.append(
                    FileMapping(range(int(start, 16), int(stop, 16)), int(offset, 16), path, "p" in permissions)
                )
    return mappings


def tune_allocator() -> bool:
    """Make glibc's malloc keep freed memory for reuse until the process ends; return False without glibc."""
    _lasting.update(_MALLOPT_SETTINGS)
    return _apply_settings(_MALLOPT_SETTINGS)


@contextlib.contextmanager
def use_allocator(allocator: str) -> Iterator[Allocator]:
    """Tune the allocator inside the context if asked, in a process that goes on afterwards; yield the one in use."""
    if allocator != "tuned":
        yield "plain"
        return
    try:
        with _use_settings(_MALLOPT_SETTINGS) as is_applied:
            yield "tuned" if is_applied else "plain"
    finally:
        if _MALLOPT_SETTINGS not in (_lasting, *_temporary.copy().values()):
            trim_heap()


@contextlib.contextmanager
def unmap_freed_blocks(enabled: bool = True) -> Iterator[None]:
    """Serve large blocks by ``mmap`` inside the context, for code that goes through a model one tensor at a time.

    In the heap, an aligned block does not fit the hole that an equal one has left, so the heap would grow by all.
    """
    with _use_settings(_UNMAPPING_SETTINGS) if enabled else contextlib.nullcontext():
        yield


@contextlib.contextmanager
def _use_settings(settings: _Settings) -> Iterator[bool]:
    _temporary[key := object()] = settings
    try:
        yield _apply_settings(settings)
    finally:
        del _temporary[key]
        for remaining in (_lasting, *_temporary.copy().values()):
            _apply_settings(remaining)


def _apply_settings(settings: _Settings) -> bool:
    if sys.platform != "linux":
        return False
    libc = ctypes.CDLL(None)
    if not hasattr(libc, "mallopt") or not hasattr(libc, "gnu_get_libc_version"):
        return False
    return all(libc.mallopt(name, value) == 1 for name, value in settings.items())


def raise_mmap_threshold() -> None:
    """Let glibc reuse blocks of up to 32 MB, as it does by itself once it has freed one. A user's settings stay."""
    torch.empty(2**25 - 2**17, dtype=torch.uint8, device="cpu")


def keep_free_heap(size_B: int) -> None:
    """Let glibc keep ``size_B`` of free memory at the end of its heap, but at most 2 GB. A user's settings stay."""
    size_B = min(size_B, 2**31 - 1)
    is_users = any(name.startswith(("MALLOC_", "GLIBC_TUNABLES")) for name in os.environ)
    if not is_users and not _temporary and size_B > _lasting[_M_TRIM_THRESHOLD]:
        _lasting[_M_TRIM_THRESHOLD] = size_B
        _apply_settings(_lasting)


def trim_heap() -> None:
    """Return the heap's free memory to the kernel, e.g. what it took to build a model."""
    if sys.platform == "linux" and hasattr(libc := ctypes.CDLL(None), "malloc_trim"):
        libc.malloc_trim(0)


class HeapWatch:
    """Keeps the holes of the heap from raising the process's peak, during a pass that runs only once.

    glibc keeps freed blocks resident, and an aligned block does not fit the hole that an equal one has left. So each
    further pass of torch through a large model would add about a tenth to the peak.
    """

    def __init__(self) -> None:
        self._unseen_B = self._peak_B = 0

    def note(self, size_B: int) -> None:
        """Count an allocation. Trim only beyond the earlier peak, since the pages have to be faulted in again."""
        self._unseen_B += size_B
        if self._unseen_B >= WATCH_INTERVAL_B:
            self._unseen_B = 0
            self._peak_B = self._peak_B or get_peak_B()
            if get_resident_B() > self._peak_B + WATCH_INTERVAL_B:
                trim_heap()


def reset_peak() -> None:
    """Reset the peak memory statistics to the current use: the current GPU's, and the host's if Linux allows it."""
    if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        torch.cuda.reset_peak_memory_stats()
    with contextlib.suppress(OSError):
        (_PROC_SELF / "clear_refs").write_text("5")


def get_gpu_peak_B(device: str) -> int:
    """Return the peak bytes allocated for tensors on ``device`` since `reset_peak`; 0 for the CPU."""
    return 0 if device == "cpu" else torch.cuda.max_memory_allocated(device)


def _read_status_B(field: str) -> int | None:
    """Return a size from Linux's status file of this process; None if it is not there."""
    try:
        for line in (_PROC_SELF / "status").read_text(encoding="ascii", errors="replace").splitlines():
            if line.startswith(f"{field}:"):
                return int(line.split()[1]) * 1024
    except unless_signaled(OSError, ValueError, IndexError):
        return None
    return None


def get_resident_B() -> int:
    """Return the resident bytes of this process; 0 if the system does not report them."""
    return _read_status_B("VmRSS") or 0


def get_peak_B() -> int:
    """Return the largest resident set since `reset_peak`, or since the process began if that is unknown."""
    if (high_water_B := _read_status_B("VmHWM")) is not None:
        return high_water_B
    return pages.read_peak_memory_B()
