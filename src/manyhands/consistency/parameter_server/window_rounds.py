"""Rounds in a window of rank 0: only the vectors that a worker needs are transferred (survey §VI-A).

    come      get the counts, for a mean also its value so far;   take g;   put the counts and the changed row
    complete  get the rows of the others;   end the round;   put the counts
    look      get the counts

All of this happens under a lock, as `Round` requires. Transfers per step: for a mean 2 n by each worker, but n by the
first and the last of a round; with a rule n, and by the worker that completes the round n for each other vector in it.
Rank 0 transfers nothing.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence, Set
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from manyhands.communication.communicator import At, Communicator
from manyhands.consistency.parameter_server.common_rounds import CommonRounds
from manyhands.consistency.parameter_server.rounds import Round
from manyhands.consistency.parameter_server.shards import To
from manyhands.consistency.robust.aggregation import Aggregation

if TYPE_CHECKING:
    from manyhands.consistency.parameter_server.common_store import CommonStore
    from manyhands.consistency.parameter_server.window_store import WindowStore

#: Vectors are aligned to cache lines.
LINE_B = 64


def behind(end: int, copy: Tensor) -> tuple[int, int]:
    """The aligned place of a vector like ``copy`` after ``end``: where it begins and ends."""
    start = -(-end // LINE_B) * LINE_B
    return start, start + copy.nbytes


class WindowRound(Round):
    """A `Round` in a window, with the same arguments; `allocate` is for this worker's copies. Collective."""

    def __init__(self, *args: Any, comm: Communicator, **how: Any) -> None:
        super().__init__(*args, **how)
        self._comm, self._valid_rows = comm, set[int]()  # rows whose copy here is valid, whatever the window has
        self._counted: list[tuple[At, Tensor]] = []
        self._starts: list[int] = []
        end = 0
        for copy in (self.weight, torch.from_numpy(self.counts)):
            start, end = behind(end, copy)
            self._counted.append((start, copy))
        for rows in self.vectors:
            start, end = behind(end, rows)
            self._starts.append(start)
        self._window = comm.window(end if comm.rank == 0 else 0)

    def look(self) -> None:
        """Get the counts."""
        with self._comm.counting("service"):
            self._window.get(0, *self._counted)
        self._valid_rows.clear()

    def leave(self) -> None:
        """Put the counts."""
        with self._comm.counting("service"):
            self._window.put(0, *self._counted)

    def _parts_of(self, numbers: Set[int]) -> list[tuple[At, Tensor]]:
        return [
            (start + row * rows[row].nbytes, rows[row])
            for start, rows in zip(self._starts, self.vectors, strict=True)
            for row in sorted(numbers)
        ]

    def _get_rows(self, numbers: Set[int]) -> None:
        with self._comm.counting("service"):
            self._window.get(0, *self._parts_of(numbers))

    def take(self, vectors: Sequence[Tensor], weight: float, *, votes: bool) -> None:
        """See `Round.take`; if this completes the round, the vectors are not put."""
        row = {self.row(votes=votes)} if weight else set[int]()
        self._get_rows(self.rows & row)
        super().take(vectors, weight, votes=votes)
        self._valid_rows |= row
        if not self.complete:
            with self._comm.counting("service"):
                self._window.put(0, *self._parts_of(row))

    def end(self, number: int) -> list[Tensor] | None:
        self._get_rows(self.rows - self._valid_rows)
        return super().end(number)


class WindowRounds(CommonRounds):
    """Rounds of ``store``, whose workers access each other's memory; the current round lies in rank 0's."""

    _store: WindowStore
    round: WindowRound

    def _new_round(self, store: CommonStore, needed: int, rule: Aggregation) -> WindowRound:
        comm = store.comm
        return WindowRound(store.replica.pieces, needed, comm.size, rule, allocate=comm.allocate, comm=comm)

    @contextlib.contextmanager
    def _holding(self, to: To) -> Iterator[None]:
        with self._lock:
            self.round.look()
            if to is To.READ:
                yield
                return
            self._store.look_at_version()
            yield
            self.round.leave()
