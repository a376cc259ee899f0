"""Sleep and wake on a word of shared memory (Linux futex), through ctypes: no compiler, no semaphore to leak.

`wait` sleeps only if the word still holds the value that the caller saw, so a change between checking and sleeping is
never missed; `wake` wakes all processes that sleep on the word. Words are in memory shared between processes, hence the
non-private futex operations. See Drepper, "Futexes Are Tricky" (2011).

Cost on one machine: about 1 µs for a call that does not sleep.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import platform
import sys

_SYS_FUTEX = {"x86_64": 202, "aarch64": 98}.get(platform.machine())
_WAIT, _WAKE = 0, 1
_ALL_WAITERS = 2**31 - 1

#: x86-64 never reorders a store with an earlier store nor a load with an earlier load. The protocols here rely on that
#: and on `fence`. On weakly ordered processors they have not been proven, so the shared transport is unavailable there.
AVAILABLE = sys.platform == "linux" and platform.machine() == "x86_64"

_libc = ctypes.CDLL(None, use_errno=True) if sys.platform == "linux" else None


class _Timespec(ctypes.Structure):
    _fields_ = (("tv_sec", ctypes.c_long), ("tv_nsec", ctypes.c_long))


def make_timespec(seconds: float) -> _Timespec:
    """Convert seconds to a C ``timespec``."""
    full_seconds = int(seconds)
    return _Timespec(full_seconds, int((seconds - full_seconds) * 1e9))


if _libc is not None:
    _syscall = _libc.syscall
    _syscall.restype = ctypes.c_long
    _core = _libc.sched_getcpu
    _yield = _libc.sched_yield


def fence() -> int:
    """Issue a full memory barrier (earlier stores become visible before later loads) and return the current core.

    A ctypes call releases the interpreter lock and takes it again. Both use a locked instruction, which orders
    everything on x86-64. The C function called is cheap, and its result is useful.
    """
    core: int = _core()
    return core


def yield_core() -> int:
    """Yield the core to another runnable process, then issue a `fence`."""
    _yield()
    return fence()


def leave_core(core: int) -> None:
    """Migrate this thread from ``core`` to another allowed core, then restore its CPU affinity."""
    with contextlib.suppress(OSError):  # if the affinity changes meanwhile, respect that: the move was only a hint
        allowed = os.sched_getaffinity(0)
        if len(allowed) > 1:
            os.sched_setaffinity(0, allowed - {core})
            os.sched_setaffinity(0, allowed)


def wait(address: int, expected: int, seconds: float) -> None:
    """Sleep while the 32-bit word at ``address`` equals ``expected``, for at most ``seconds``."""
    word = ctypes.c_void_p(address)
    value = ctypes.c_uint32(expected & 0xFFFFFFFF)
    _syscall(_SYS_FUTEX, word, _WAIT, value, ctypes.byref(make_timespec(seconds)), None, 0)


def wake(address: int) -> None:
    """Wake every process asleep on the word at ``address``."""
    _syscall(_SYS_FUTEX, ctypes.c_void_p(address), _WAKE, _ALL_WAITERS, None, None, 0)
