"""Parameter servers without a process, over MPI: shards lie in the workers' memory, which the others access
one-sidedly.

    pull   lock;  get θ and version;  unlock
    push   lock;  get θ, optimizer state and counts;  θ ← u(θ, g);  put them back;  unlock

Shard s and its lock lie with worker s mod P, in a `communicator.OneSidedWindow`; the owner takes no part in the others'
accesses. The pushing worker does the server's work on a copy, with `SharedMemoryStore`'s own code. Of a table with
sparse gradients, only the rows that a batch uses are transferred, with their state, so the table's size does not
matter.

Guarantee: as for `SharedMemoryStore`, pushes to one shard happen one after the other, and none is lost. Payload is
counted as there, as ``push`` and ``pull``. Transfers through windows are counted as ``service``: n elements for a pull
and, with a state of k vectors, 2 (k + 1) n for a push, plus the counts; nothing for a worker's own shards. For the
transfers of rounds see `WindowRound`. Words of locks and boards are not counted. Memory: beside its shards, each worker
has a working copy of everything.
"""

import contextlib
from collections.abc import Iterator, Mapping, Sequence, Set
from typing import Any, NamedTuple

import torch
from torch import Tensor

from manyhands.communication.communicator import Communicator
from manyhands.parallel.interfaces import Parameters, Piece
from manyhands.parallel.strategies.common.peer_memory import ServiceWindow
from manyhands.parallel.strategies.parameter_server.rounds import AggregationRound
from manyhands.parallel.strategies.parameter_server.shards import ShardAccess
from manyhands.parallel.strategies.parameter_server.shared_store import SharedMemoryRounds, SharedMemoryStore
from manyhands.parallel.strategies.robust.aggregation import Aggregation

WORD_B = 8
#: Vectors are aligned to cache lines.
CACHE_LINE_B = 64

#: A position in a window, and this worker's copy of what lies there.
WindowRegion = tuple[int, Tensor]


def _place_aligned(end: int, copies: Sequence[Tensor]) -> tuple[list[WindowRegion], int]:
    """Lay out tensors at cache-line-aligned byte offsets from ``end``; return (offset, tensor) pairs
    and the new end.
    """
    parts = []
    for copy in copies:
        start = -(-end // CACHE_LINE_B) * CACHE_LINE_B
        parts.append((start, copy))
        end = start + copy.nbytes
    return parts, end


class _ShardLocation(NamedTuple):
    """Where a shard's values, optimizer state and counters lie in its owner's MPI window, each with a local copy."""

    owner: int
    version: WindowRegion
    updates: WindowRegion
    values: WindowRegion
    slots: list[WindowRegion]

    def counts(self, to: ShardAccess) -> list[WindowRegion]:
        return [self.version, self.updates] if to is ShardAccess.UPDATE else [self.version]

    def vectors(self, to: ShardAccess) -> list[WindowRegion]:
        return [self.values, *self.slots] if to is ShardAccess.UPDATE else [self.values]


class WindowStore(SharedMemoryStore):
    """A parameter store in one-sided MPI windows; it runs `SharedMemoryStore`'s code on local copies of the shards."""

    def _allocate_shards(self) -> None:
        """Allocate local copies of all shards, and an MPI window for the stop flag, the used-parameter flags (on rank
        0) and the shards that this rank owns.
        """
        super()._allocate_shards()
        comm = self.comm
        self._stop_word = 0, torch.from_numpy(self._stop)
        self._in_use = WORD_B, torch.zeros(self.parameters, dtype=torch.int64)
        versions, updates = torch.from_numpy(self._versions), torch.from_numpy(self._updates)
        ends = [WORD_B + WORD_B * self.parameters] * comm.size
        self._places: list[_ShardLocation] = []
        for s, shard in enumerate(self.shards):
            owner = s % comm.size
            copies = [versions[s : s + 1], updates[shard.units], shard.select_from(self.flats)]
            copies += [slot[shard.lo : shard.hi] for slot in self._slots[shard.piece]]
            (version, update, values, *slots), ends[owner] = _place_aligned(ends[owner], copies)
            self._places.append(_ShardLocation(owner, version, update, values, slots))
        self._window = ServiceWindow(comm, ends[comm.rank])
        for place in self._places:
            if place.owner == comm.rank:
                self._window.put(comm.rank, *place.slots)

    @contextlib.contextmanager
    def _lock_shard(self, s: int, to: ShardAccess, rows: Tensor | None = None) -> Iterator[None]:
        shard, place = self.shards[s], self._places[s]
        counts, vectors = place.counts(to), place.vectors(to)
        with self._locks[s]:
            if rows is None:
                self._window.get(place.owner, *counts, *vectors)
                yield
                if to is not ShardAccess.READ:
                    self._window.put(place.owner, *counts, *vectors)
                return
            width, rows = shard.width, rows - shard.first_row
            tables = [copy.view(-1, width) for _, copy in vectors]
            places = [
                start + rows * table.stride(0) * table.element_size()
                for (start, _), table in zip(vectors, tables, strict=True)
            ]
            row_copies = [table.new_empty(len(rows), width) for table in tables]
            self._window.get(place.owner, *counts, *zip(places, row_copies, strict=True))
            for table, received in zip(tables, row_copies, strict=True):
                table[rows] = received
            yield
            if to is not ShardAccess.READ:
                changed = [table[rows] for table in tables]
                self._window.put(place.owner, *counts, *zip(places, changed, strict=True))

    def sync_used_parameters(self) -> None:
        """Fetch the flags of the parameters that have received a gradient on any worker, then publish this worker's."""
        _, shared_use = self._in_use
        if not self._used.all():
            self._window.get(0, self._in_use)
            self._used |= shared_use.numpy()
        super().sync_used_parameters()
        if (self._used > shared_use.numpy()).any():
            with self._locks[0]:
                self._window.get(0, self._in_use)
                shared_use |= torch.from_numpy(self._used)
                self._window.put(0, self._in_use)

    def start_rounds(self, needed: int, rule: Aggregation) -> WindowRounds:
        return WindowRounds(self, WindowRound(self.replica.pieces, needed, rule, self.comm))

    def get_version(self) -> None:
        """Fetch the first shard's version from its owner."""
        self._window.get(self._places[0].owner, self._places[0].version)

    def rebase(self) -> None:
        if self.comm.rank == 0:
            for shard, place in zip(self.shards, self._places, strict=True):
                place.values[1].copy_(self._get_local_values(shard))
                self._window.put(place.owner, place.values)
        self.comm.barrier()

    def snapshot(self) -> Parameters:
        """Fetch and return a copy of all the servers' parameters; counted as one full pull. Collective."""
        with self.comm.count_as("consensus"):
            self.comm.barrier()
            for place in self._places:
                self.comm.record_access("pull", place.values[1])
                self._window.get(place.owner, place.values)
        return super().snapshot()

    def stop(self, step: int) -> None:
        """Ask all workers to stop, by writing the stop flag into each worker's MPI window."""
        super().stop(step)
        for rank in range(self.comm.size):
            self._window.put(rank, self._stop_word)

    @property
    def stopped(self) -> bool:
        self._window.get(self.comm.rank, self._stop_word)
        return super().stopped

    def _servers_state(self) -> dict[str, Any]:
        for place in self._places:
            self._window.get(place.owner, *place.counts(ShardAccess.UPDATE), *place.slots)
        self._window.get(0, self._in_use)
        self._used |= self._in_use[1].numpy()
        return super()._servers_state()

    def _load_servers_state(self, state: Mapping[str, Any]) -> None:
        super()._load_servers_state(state)
        self._in_use[1].copy_(torch.from_numpy(self._used))
        for place in self._places:
            self._window.put(place.owner, *place.counts(ShardAccess.UPDATE), *place.slots)
        self._window.put(0, self._in_use)


class WindowRound(AggregationRound):
    """An `AggregationRound` in rank 0's MPI window; a worker transfers only the gradients it needs. Collective.

        take   get the counts, for a mean also its value so far;   take g;   put the counts and the changed row
        end    get the rows of the others;   end the round;   put the counts

    All of this happens under a lock. Transfers per step: for a mean 2 n by each worker, but n by the first and the last
    of a round; with a rule n, and by the worker that completes the round n for each other vector in it. Rank 0
    transfers nothing.
    """

    def __init__(self, pieces: Sequence[Piece], needed: int, rule: Aggregation, comm: Communicator) -> None:
        super().__init__(pieces, needed, comm.size, rule, allocate=comm.allocate)
        self._valid_rows: set[int] = set()  # rows whose copy here is valid, whatever the window has
        self._count_parts, end = _place_aligned(0, [self.weight, torch.from_numpy(self.counts)])
        self._matrices, end = _place_aligned(end, self.vectors)
        self._window = ServiceWindow(comm, end if comm.rank == 0 else 0)

    def get_counts(self) -> None:
        """Fetch the round's counters from rank 0."""
        self._window.get(0, *self._count_parts)
        self._valid_rows.clear()

    def put_counts(self) -> None:
        """Write the round's counters back to rank 0."""
        self._window.put(0, *self._count_parts)

    def _get_row_regions(self, numbers: Set[int]) -> list[WindowRegion]:
        return [
            (start + row * rows[row].nbytes, rows[row]) for start, rows in self._matrices for row in sorted(numbers)
        ]

    def add_vectors(self, vectors: Sequence[Tensor], weight: float, *, votes: bool) -> None:
        """Add a worker's gradients to the aggregation round, and write them to rank 0 unless they complete it."""
        row = {self.row(votes=votes)} if weight else set[int]()
        self._window.get(0, *self._get_row_regions(self.rows & row))
        super().add_vectors(vectors, weight, votes=votes)
        self._valid_rows |= row
        if not self.is_complete:
            self._window.put(0, *self._get_row_regions(row))

    def end(self, number: int) -> list[Tensor] | None:
        self._window.get(0, *self._get_row_regions(self.rows - self._valid_rows))
        return super().end(number)


class WindowRounds(SharedMemoryRounds):
    """A worker's client for gradient aggregation rounds over one-sided MPI; rank 0's window holds the current round."""

    _store: WindowStore
    round: WindowRound

    @contextlib.contextmanager
    def _lock_round(self, to: ShardAccess) -> Iterator[None]:
        with self._lock:
            self.round.get_counts()
            if to is ShardAccess.READ:
                yield
                return
            self._store.get_version()
            yield
            self.round.put_counts()
