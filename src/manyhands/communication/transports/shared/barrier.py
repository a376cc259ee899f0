"""A barrier of one counter per rank in shared memory: spin while there are enough cores, then sleep on a futex.

Every rank counts its arrivals in its own word, so no atomic read-modify-write is needed (Python has none):

    arrive:  what[me] ← this rank's call;  words[me] ← n;  fence
    pass:    when words[p] ≥ n for every p;  raise unless what[p] is the same for every p

A rank that finds all others arrived passes, and wakes any sleepers. Otherwise, if there are as many cores as ranks, it
first spins, because a peer on its own core will arrive in a moment. Then it announces that it sleeps, fences, checks
once more, and sleeps on the release word. Both sides store, fence and load (Dekker), so either the sleeper sees the
last arrival or the last arrival sees the sleeper. Mellor-Crummey & Scott (1991) survey the alternatives; their central
counter needs an atomic decrement.

A rank's call also has its own word, on the same cache line. Two such words are used in turn, since a rank may arrive at
the next barrier while another still compares.

Cost for 2 ranks on 2 cores: about 2 µs; for 8 ranks on 2 cores: three to five context switches per core.

A word for each rank also shows which ranks are missing.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor

from manyhands._internal.host import cpus, futex
from manyhands.communication.topology import format_ranks
from manyhands.communication.transports.shared.segment import Region, Segment
from manyhands.errors import CommunicationError, DeadlineExceeded, PeerLost

LINE_WORDS = 8  # 64 bytes: one word per cache line, so that ranks do not slow each other down
#: How long to spin. A peer with its own core arrives within this time, or is busy for so long that a wake-up (about 50
#: µs) does not matter. Mean step of the perceptron at batch 50, measured beside one busy process on 2 cores: 16.7 ms
#: with 2 ms of spinning, 2.8 ms with 0.2 ms. On an idle machine, 0.05 ms and less made the median worse.
SPIN_S = 0.0002
#: After this time of spinning, check the cores. The peer may be on the very core that this rank spins on, where it
#: cannot arrive before the spinning ends. The kernel leaves two such processes together for a second and more (seen:
#: 229 µs per barrier instead of 5), so the spinning rank moves away.
CORE_CHECK_AFTER_S = 0.00002
#: A sleeper wakes this often to check for failed peers and its deadline.
POLL_INTERVAL_S = 0.05
_PLAIN = ("barrier", "split", "mark", "release", "agree_on_lost", "without")
BARRIER, SPLIT, MARK, RELEASE, AGREE_ON_LOST, WITHOUT = range(6)
_WITH_TENSOR = ("allocate", "all_reduce", "reduce_scatter", "all_gather", "all_to_all", "broadcast")
ALLOCATE, ALL_REDUCE, REDUCE_SCATTER, ALL_GATHER, ALL_TO_ALL, BROADCAST = range(6, 12)
DTYPES = sorted({d for d in vars(torch).values() if isinstance(d, torch.dtype)}, key=str)
DTYPE = {dtype: code << 4 for code, dtype in enumerate(DTYPES)}
WEIGHTED = COMMON = 1 << 11
ROOT = 1 << 12
NUMEL = 1 << 24


def count_barrier_words(size: int) -> int:
    """Count the 64-bit words of shared memory that a barrier needs: three cache lines per rank (arrival count, sleep
    flag, CPU core), and one for wake-ups.
    """
    return (3 * size + 1) * LINE_WORDS


class SharedBarrier:
    """A barrier among processes, at the start of a shared-memory region; ``names`` are the members' world ranks."""

    def __init__(self, region: Region, segment: Segment, rank: int, names: Sequence[int], *, timeout_s: float) -> None:
        self.rank, self.size, self.timeout_s = rank, (size := len(names)), timeout_s
        self._names = names
        self._segment = segment
        self._words = region.words()
        self._count = 0
        self._own_word = rank * LINE_WORDS
        self._peers = [p * LINE_WORDS for p in range(size) if p != rank]
        self._asleep = [(size + p) * LINE_WORDS for p in range(size)]
        self._cores = 2 * size * LINE_WORDS  # a rank's core is at this offset + that of its arrival word
        self._release = 3 * size * LINE_WORDS
        self._release_address = region.address + self._release * 8
        self.spins = size <= cpus.count_usable_cores()
        self._arrived_fence = futex.fence if self.spins else futex.yield_core
        self.wait_s = 0.0
        self._passes_without_the_gone = False

    @contextmanager
    def skip_dead_ranks(self) -> Iterator[None]:
        """Skip ranks that the launcher has reported dead inside this context; later waits for one raise `PeerLost`.

        So if a rank dies inside, too late for the others to agree on its loss, no later exchange uses the data that it
        left from an earlier one.
        """
        peers = self._peers
        self._passes_without_the_gone = True
        try:
            yield
        finally:
            self._peers = peers
            self._passes_without_the_gone = False

    def __call__(self, what: int, step: int | None, meanwhile: Callable[[], bool] | None = None) -> None:
        """Block until all ranks reach the barrier; raise if their encoded collective calls (``what``) differ.

        ``meanwhile`` is called while waiting; it returns whether it still has something to do.
        """
        words = self._words
        n = self._count + 1
        self._count = n
        compare = 1 + (n & 1)
        words[self._own_word + compare] = what
        words[self._own_word] = n
        words[self._cores + self._own_word] = self._arrived_fence()
        for p in self._peers:
            if words[p] < n:
                t0 = time.perf_counter()
                self._wait(n, t0, step, what, meanwhile)
                self.wait_s += time.perf_counter() - t0
                break
        else:
            self._wake_sleepers()
        for p in self._peers:
            if words[p + compare] != what:
                raise self._make_mismatch_error(p, what, words[p + compare])

    def _make_mismatch_error(self, p: int, own_call: int, peers_call: int) -> CommunicationError:
        me = self._names[self.rank]
        peer = self._names[p // LINE_WORDS]
        return CommunicationError(
            f"rank {me} is in {describe(own_call)}, but rank {peer} in {describe(peers_call)}: all ranks "
            "of a group must call the same collectives in the same order, with equal shapes and dtypes"
        )

    def _leave_shared_core(self, missing: list[int]) -> None:
        """Move this process to another CPU core if a peer that it waits for was last seen on the same core."""
        core = futex.fence()
        if any(self._words[self._cores + p] == core for p in missing):
            futex.leave_core(core)

    def _wake_sleepers(self) -> None:
        words = self._words
        for a in self._asleep:
            if words[a]:
                words[self._release] = (words[self._release] + 1) & 0xFFFFFFFF
                futex.wake(self._release_address)
                return

    def _wait(self, n: int, t0: float, step: int | None, what: int, meanwhile: Callable[[], bool] | None) -> None:
        words = self._words
        missing = list(self._peers)
        clock = time.perf_counter
        if self.spins:
            end = t0 + SPIN_S
            suspicious = t0 + CORE_CHECK_AFTER_S
            while True:
                for _ in range(20):
                    while words[missing[-1]] >= n:
                        missing.pop()
                        if not missing:
                            return
                now = clock()
                if now > end:
                    break
                if now > suspicious:
                    suspicious = end
                    self._leave_shared_core(missing)
                if meanwhile is not None and not meanwhile():
                    meanwhile = None
        own_flag = self._asleep[self.rank]
        nap = POLL_INTERVAL_S
        try:
            while True:
                words[own_flag] = n
                futex.fence()
                seen = words[self._release]
                missing = [p for p in missing if words[p] < n]
                if not missing:
                    return
                if meanwhile is not None:
                    if meanwhile():
                        nap = 0.001
                    else:
                        meanwhile = None
                        nap = POLL_INTERVAL_S
                futex.wait(self._release_address, seen, nap)
                failed = self._segment.failed
                me = self._names[self.rank]
                gone = [p for p in missing if self._segment.is_dead(self._names[p // LINE_WORDS])]
                if gone and self._passes_without_the_gone:
                    self._peers = [p for p in self._peers if p not in gone]
                    missing = [p for p in missing if p not in gone]
                elif gone := [p for p in gone if words[p] < n]:  # one may have passed and left during this nap
                    raise PeerLost(me, self._names[gone[0] // LINE_WORDS], step, decode_operation(what))
                if failed is not None and failed != me and any(words[p] < n for p in missing):
                    raise PeerLost(me, failed, step, decode_operation(what))
                if clock() - t0 > self.timeout_s:
                    late = [self._names[p // LINE_WORDS] for p in missing if words[p] < n]
                    if late:
                        raise DeadlineExceeded(
                            me, format_ranks(sorted(late)), step, clock() - t0, decode_operation(what)
                        )
        finally:
            words[own_flag] = 0


# -- calls -------------------------------------------------------------------------------------------------------------
# Encode a collective call as one 64-bit *call word*, so that a barrier detects mismatched calls in 0.1 to 0.3 µs.
#
# The bits: operation (0–3), dtype (4–10), a flag, weighted or common (11), the root (12–23), number of elements (from
# 24).


def encode_tensor(x: Tensor) -> int:
    """Encode a tensor's dtype and length as bit fields of the integer that identifies a collective call."""
    return DTYPE[x.dtype] + x.numel() * NUMEL


def encode_allocation(numel: int, dtype: torch.dtype = torch.uint8, *, common: bool = False) -> int:
    """Encode an ``allocate`` call as an integer, which ranks compare to detect mismatched collectives."""
    return ALLOCATE + DTYPE[dtype] + (COMMON if common else 0) + numel * NUMEL


def decode_operation(word: int) -> str:
    """Return the operation's name from the integer that encodes a collective call."""
    return (_PLAIN + _WITH_TENSOR)[word % 16]


def describe(word: int) -> str:
    """Format an integer-encoded collective call for an error message, as ``all_reduce(3 float32, weighted)``."""
    name = decode_operation(word)
    dtype = DTYPES[word // 16 % 128]
    if name in _PLAIN:
        return name
    how = ", weighted" if name != "allocate" else ", common"
    root = f", from rank {word // ROOT % 2**12}" if name == "broadcast" else ""
    return f"{name}({word // NUMEL} {str(dtype).removeprefix('torch.')}{how if word & WEIGHTED else ''}{root})"
