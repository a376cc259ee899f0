"""Work units: a job in small parts. Each free worker takes the next one, and slow ones are repeated by others.

A shared list replaces the coordinator (Dean et al. 2012, section 4.2; Dean & Ghemawat 2004, MapReduce, section 3.6 for
backup tasks). It lies in memory that the caller provides, and is accessed only under a lock:

    own       worker p begins with unit p
    take      the first unit that nobody has begun; if there is none, an unfinished one that has been
              begun least often, at most 1 + ``backups`` times
    finish    the first result of a unit counts; a later worker drops its result

Guarantee: exactly one result of each unit counts, in whatever order workers come.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager

import torch
from torch import Tensor


class WorkUnits:
    """A shared record of which parts of a batch (work units) have been started and finished by the workers."""

    def __init__(
        self,
        most: int,
        workers: int,
        backups: int,
        *,
        allocate: Callable[[int, torch.dtype], Tensor],
        lock: AbstractContextManager[object],
    ) -> None:
        self.max_units, self._workers, self._backups, self._lock = most, workers, backups, lock
        self._begun = allocate(most, torch.int64).numpy()  # how often each was begun
        self._finished = allocate(most, torch.int64).numpy()

    def begin_own(self, rank: int) -> int:
        """Start and return the work unit reserved for this rank, which others take only when no other unit is left."""
        with self._lock:
            self._begun[rank] += 1
        return rank

    def take(self, units: int) -> int | None:
        """Claim an unstarted work unit, or else an unfinished one as a backup task; return its index, or None."""
        with self._lock:
            free = next((u for u in range(self._workers, units) if not self._begun[u]), None)
            if free is None and self._backups:
                # A unit whose owner has not come yet counts as begun, because the owner will begin it.
                late = [u for u in range(units) if not self._finished[u] and self._begun[u] <= self._backups]
                free = min(late, key=lambda u: max(1, self._begun[u]), default=None)
            if free is not None:
                self._begun[free] += 1
            return free

    def finish(self, unit: int) -> bool:
        """Mark ``unit`` as finished; return whether this is its first result, the one that counts."""
        with self._lock:
            first = not self._finished[unit]
            self._finished[unit] = 1
        return first

    def clear(self) -> None:
        """Reset all work units for the next batch. One worker calls this, once all know that no unit is left."""
        self._begun[:] = 0
        self._finished[:] = 0
