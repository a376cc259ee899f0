"""Locks between processes in shared memory that survive their holder's death (POSIX robust mutexes, by ctypes).

    with lock: …          one holder at a time; every wait has a deadline that names the holder

glibc keeps a list of the robust mutexes that each thread holds. When the thread ends for any reason, the kernel marks
them and wakes a waiter, which takes the lock over and learns that its holder died. Otherwise a killed worker would stop
all others. What the dead holder was writing may be incomplete; `RobustMutex.lost` names the dead ranks.

Cost on one machine: under 1 µs if no other rank wants the lock.
"""

import ctypes
import errno
import sys
import time

from manyhands._internal.host.futex import make_timespec
from manyhands.communication.counting import CommContext
from manyhands.communication.transports.shared.segment import Region
from manyhands.errors import CommunicationError, DeadlineExceeded

#: A mutex and its holder's number fill one cache line, so that locks do not slow each other down.
LINE_B = 64
#: Upper limit of sizeof(pthread_mutex_t) in glibc on x86-64 and aarch64.
_MUTEX_B = 48
_HOLDER = _MUTEX_B // 8  # word of the line: rank + 1 of the holder, 0 if there is none
_SHARED, _ROBUST = 1, 1
_NAP_S = 0.25

if sys.platform == "linux":
    _libc = ctypes.CDLL(None)
    _timedlock = _libc.pthread_mutex_timedlock
    _unlock = _libc.pthread_mutex_unlock
    _trylock = _libc.pthread_mutex_trylock
    _consistent = _libc.pthread_mutex_consistent
    for _function in (_unlock, _trylock, _consistent):
        _function.argtypes = (ctypes.c_void_p,)
    _timedlock.argtypes = (ctypes.c_void_p, ctypes.c_void_p)


def initialize(address: int) -> None:
    """Make the 48 bytes at ``address`` an unlocked robust mutex; called by one process, before any other uses it."""
    attributes = ctypes.create_string_buffer(16)
    _check(_libc.pthread_mutexattr_init(attributes))
    _check(_libc.pthread_mutexattr_setpshared(attributes, _SHARED))
    _check(_libc.pthread_mutexattr_setrobust(attributes, _ROBUST))
    _check(_libc.pthread_mutex_init(ctypes.c_void_p(address), attributes))
    _check(_libc.pthread_mutexattr_destroy(attributes))


def _check(code: int) -> None:
    if code:
        raise OSError(code, errno.errorcode.get(code, "pthread"))


class RobustMutex:
    """One rank's handle on a non-reentrant inter-process lock that survives its holder's death; a context manager."""

    def __init__(self, region: Region, index: int, rank: int, context: CommContext, *, timeout_s: float) -> None:
        self._region = region  # keeps the memory mapped
        self._address = region.address + index * LINE_B
        self._words = region.words()
        self._holder = index * (LINE_B // 8) + _HOLDER
        self._index = index
        self._rank = rank
        self._timeout_s = timeout_s
        self._context = context
        #: Ranks that this rank found to have died while they held the lock.
        self.lost: list[int] = []

    def __enter__(self) -> None:
        code = _trylock(self._address)
        if code == errno.EBUSY:
            code = self._wait()
        if code == errno.EOWNERDEAD:
            self.lost.append(self._words[self._holder] - 1)
            _check(_consistent(self._address))
        elif code:
            reason = errno.errorcode.get(code, code)
            raise CommunicationError(f"rank {self._rank} cannot take lock {self._index}: {reason}")
        self._words[self._holder] = self._rank + 1

    def __exit__(self, *_: object) -> None:
        self._words[self._holder] = 0
        _unlock(self._address)

    def _wait(self) -> int:
        t0 = time.perf_counter()
        try:
            while True:
                until = make_timespec(time.clock_gettime(time.CLOCK_REALTIME) + _NAP_S)
                code: int = _timedlock(self._address, ctypes.byref(until))
                if code != errno.ETIMEDOUT:
                    return code
                waited = time.perf_counter() - t0
                if waited > self._timeout_s:
                    holder = self._words[self._holder]
                    holder_name = f"rank {holder - 1}, which holds it" if holder else "a rank that is about to take it"
                    raise DeadlineExceeded(self._rank, holder_name, self._context.step, waited, f"lock {self._index}")
        finally:
            self._context.counters.wait_s += time.perf_counter() - t0
