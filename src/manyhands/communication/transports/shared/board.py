"""Progress counters in shared memory, one per rank, which all ranks can read and wait for (a `Board`).

A barrier is a board on which every rank waits until all counters equal its own; waiting for a number that is ``s``
lower gives stale-synchronous training, and not waiting gives asynchronous training. Counters only grow. Each has one
writer, so there is no lock:

    post:  words[me] ← value;  fence;  if a rank sleeps: change the release word and wake all that sleep on it
    wait:  spin a little; then  asleep[me] ← 1;  fence;  check once more;  sleep on the release word

Both sides store, fence and load, as in `barrier`: either the sleeper sees the post or the poster sees the sleeper.
"""

import functools
import time
from collections.abc import Callable, Sequence

from manyhands._internal.host import cpus, futex
from manyhands.communication.communicator import FAILED_RANK_COUNTER
from manyhands.communication.counting import CommContext
from manyhands.communication.transports.shared.barrier import LINE_WORDS, POLL_INTERVAL_S, SPIN_S
from manyhands.communication.transports.shared.segment import Region, Segment
from manyhands.errors import DeadlineExceeded, PeerLost


def board_B(size: int) -> int:
    """Return the bytes of shared memory that a `SharedBoard` needs: two cache lines per rank (counter, sleep flag), and
    one for wake-ups.
    """
    return (2 * size + 1) * LINE_WORDS * 8


class SharedBoard:
    """Per-rank progress counters (a `communicator.Board`) in shared memory; ``names`` are the members' world ranks."""

    def __init__(
        self,
        region: Region,
        segment: Segment,
        rank: int,
        names: Sequence[int],
        context: CommContext,
        *,
        timeout_s: float,
    ) -> None:
        self._words = region.words()
        self._segment = segment
        self._rank = rank
        self._size = len(names)
        self._names = names
        self._context = context
        self._timeout_s = timeout_s
        self._others = [p for p in range(self._size) if p != rank]
        self._asleep = [(self._size + p) * LINE_WORDS for p in range(self._size)]
        self._release = 2 * self._size * LINE_WORDS
        self._release_address = region.address + self._release * 8
        self._spins = self._size <= cpus.count_usable_cores()

    def post(self, value: int) -> None:
        words = self._words
        words[self._rank * LINE_WORDS] = value
        futex.fence()
        if any(words[a] for a in self._asleep):
            words[self._release] = (words[self._release] + 1) & 0xFFFFFFFF
            futex.wake(self._release_address)

    def read(self) -> list[int]:
        """Return all counters in rank order; a dead rank's is `FAILED_RANK_COUNTER`, so that no rank waits for it."""
        gone = self._segment.is_dead
        return [FAILED_RANK_COUNTER if gone(self._names[p]) else self._words[p * LINE_WORDS] for p in range(self._size)]

    def wait(self, least: int, doing: str, *, rank: int | None = None) -> int:
        self._wait_until(
            functools.partial(self._find_rank_behind, least, self._others if rank is None else (rank,)), doing
        )
        return min(self.read())

    def wait_for_one(self, least: int, doing: str) -> None:
        self._wait_until(functools.partial(self._find_rank_unless_any_reached, least), doing)

    def _find_rank_behind(self, least: int, among: Sequence[int]) -> int | None:
        """Return a living rank in ``among`` whose counter is below ``least``, or None."""
        behind = (p for p in among if self._words[p * LINE_WORDS] < least)
        return next((p for p in behind if not self._segment.is_dead(self._names[p])), None)

    def _find_rank_unless_any_reached(self, least: int) -> int | None:
        """Return None if some counter has reached ``least``, else a rank to name in the error."""
        counters = (self._words[p * LINE_WORDS] for p in range(self._size))
        return None if max(counters) >= least else (self._others or [self._rank])[0]

    def _wait_until(self, missing: Callable[[], int | None], doing: str) -> None:
        """Spin, then sleep, until ``missing()`` names no rank to wait for; raise on a timeout or a failed peer."""
        if missing() is None:
            return
        t0 = time.perf_counter()
        words = self._words
        own_flag = self._asleep[self._rank]
        try:
            while self._spins and time.perf_counter() - t0 < SPIN_S:
                if missing() is None:
                    return
            while True:
                words[own_flag] = 1
                futex.fence()
                seen = words[self._release]
                behind = missing()
                if behind is None:
                    return
                futex.wait(self._release_address, seen, POLL_INTERVAL_S)
                me = self._names[self._rank]
                failed = self._segment.failed
                waited_s = time.perf_counter() - t0
                if failed is not None and failed != me and missing() is not None:
                    raise PeerLost(me, failed, self._context.step, doing)
                if waited_s > self._timeout_s and missing() is not None:
                    raise DeadlineExceeded(me, f"rank {self._names[behind]}", self._context.step, waited_s, doing)
        finally:
            words[own_flag] = 0
            self._context.counters.wait_s += time.perf_counter() - t0
