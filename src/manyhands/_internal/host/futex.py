"""Sleep and wake on a word of shared memory (Linux futex), through ctypes: no compiler, no semaphore to leak.

`wait` sleeps only if the word still holds the value that the caller saw, so a change between checking and sleeping is
never missed; `wake` wakes all processes that sleep on the word. Words are in memory shared between processes, hence the
non-private futex operations. See Drepper, "Futexes Are Tricky" (2011).

Cost on one machine: about 1 µs for a call that does not sleep.
"""

import contextlib
import ctypes
import mmap
import os
import sys

from manyhands._internal.host import system

_SYS_FUTEX = {"x86_64": 202, "aarch64": 98}.get(system.MACHINE)
_WAIT, _WAKE = 0, 1
_ALL_WAITERS = 2**31 - 1


class OrderedWords:
    """Shared 64-bit words whose stores release and whose loads acquire, in one order for all processes."""

    def __init__(self, words: memoryview, library: ctypes.CDLL) -> None:
        self._words = words
        first = ctypes.addressof(ctypes.c_uint64.from_buffer(words))
        self._addresses = range(first, first + words.nbytes, 8)
        self._load, self._store = library["mh_load_word"], library["mh_store_word"]
        self._load.argtypes, self._load.restype = [ctypes.c_void_p], ctypes.c_uint64
        self._store.argtypes, self._store.restype = [ctypes.c_void_p, ctypes.c_uint64], None

    def __len__(self) -> int:
        return len(self._addresses)

    def __getitem__(self, index: int) -> int:
        return int(self._load(self._addresses[index]))

    def __setitem__(self, index: int, value: int) -> None:
        self._store(self._addresses[index], value)

    def release(self) -> None:
        """Let the memory be unmapped."""
        self._addresses = range(0)
        self._words.release()


def _load_atomics() -> ctypes.CDLL | None:
    with contextlib.suppress(OSError):
        library = ctypes.PyDLL(str(system.NATIVE_FOLDER / system.get_library_name("neon")))
        return library if hasattr(library, "mh_load_word") else None
    return None


_atomics = _load_atomics() if sys.platform == "linux" and system.MACHINE == "aarch64" else None
#: x86-64 never reorders a store with an earlier access nor a load with an earlier load, so plain accesses and `fence`
#: are enough. Arm does, and needs the ordered accesses of the native library.
AVAILABLE = sys.platform == "linux" and (system.MACHINE == "x86_64" or _atomics is not None)
REQUIREMENT = "it needs Linux, on x86-64 or with the native library for Arm"


def view_words(memory: mmap.mmap) -> memoryview | OrderedWords:
    """View shared memory as atomic words. Whoever reads a word also sees all that its writer had written before."""
    words = memoryview(memory).cast("Q")
    return words if _atomics is None else OrderedWords(words, _atomics)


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
    everything on x86-64. The C function called is cheap, and its result is useful. `OrderedWords` need no fence.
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
