"""Parameter servers without a process: shards in memory that all workers share.

    pull   lock;  copy θ and version;  unlock
    push   lock;  θ ← u(θ, g);  version ← version + 1;  unlock
    bring  lock;  add g to the round;  if complete: apply it, begin the next, wake the others;  unlock;  wait;  pull

The pushing worker does the server's work under the shard's lock; in virtual time it holds the lock for as long as that
takes. If a worker dies meanwhile, the next one takes its lock over. Guarantee: pushes to one shard happen one after the
other, and none is lost. Payload is counted as ``push`` and ``pull``.

A server process would cost a core, and two context switches a request.
"""

import functools
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import numpy as np
import torch
from torch import Tensor

from manyhands.communication.communicator import FAILED_RANK_COUNTER, Board
from manyhands.errors import DeadlineExceeded
from manyhands.parallel.interfaces import Parameters
from manyhands.parallel.strategies.parameter_server.rounds import (
    END_OF_A_ROUND,
    AggregationRound,
    RoundClient,
    RoundOutcome,
    explain_round_timeout,
)
from manyhands.parallel.strategies.parameter_server.shards import Shard, ShardAccess
from manyhands.parallel.strategies.parameter_server.store import ParameterStore
from manyhands.parallel.strategies.robust.aggregation import Aggregation
from manyhands.tasks.optim.update_rules import UpdateRule


class SharedMemoryStore(ParameterStore):
    """A parameter store whose shards lie in shared memory, each protected by a lock."""

    def _allocate_shards(self) -> None:
        comm, pieces = self.comm, self.replica.pieces

        def vector(like: Tensor) -> Tensor:
            memory = comm.allocate(like.numel(), like.dtype, common=True)
            return memory.to(like.device) if like.is_cuda else memory  # on a GPU this is the only worker

        self.flats = [vector(p.flat) for p in pieces]
        self._server_values = [s.select_from(self.flats) for s in self.shards]
        self._slots = [
            [vector(p.flat) for _ in range(rule.slots if rule else 0)]
            for p, rule in zip(pieces, self.rules, strict=True)
        ]
        # In numpy, because torch accesses single elements ten times slower.
        self._versions, self._updates, self._used, self._stop = (
            comm.allocate(n, torch.int64, common=True).numpy()
            for n in (len(self.shards), len(self.units), self.parameters, 1)
        )
        # If accesses to a server are queued anyway, and each operation is a single access, no lock is needed.
        in_line = comm.queues_server_accesses and self.optimizer is None
        self._locks = [nullcontext()] * len(self.shards) if in_line else comm.locks(len(self.shards))
        # Workers begin with different shards, so that they rarely wait for the same lock.
        first = comm.rank * len(self.shards) // comm.size
        self._order = [*range(first, len(self.shards)), *range(first)]
        for i, piece in enumerate(pieces):
            if piece.width:
                for slot in self._slots[i]:  # Adagrad's squares, also for rows that are first looked up later
                    slot.fill_(self._get_initial_state_value(i))

    def _lock_shard(self, s: int, to: ShardAccess, rows: Tensor | None = None) -> AbstractContextManager[None]:
        """Return a context manager that gives exclusive access to a shard, or to some of its embedding rows."""
        return self._locks[s]

    def rebase(self) -> None:
        if self.comm.rank == 0:
            for flat, piece in zip(self.flats, self.replica.pieces, strict=True):
                flat.copy_(piece.flat)
        self.comm.barrier()

    def pull(self) -> None:
        for s in self._order:
            shard = self.shards[s]
            if shard.width:
                continue  # its rows are pulled when they are looked up
            own = self._get_local_values(shard)
            with self._lock_shard(s, ShardAccess.READ):
                self._read_shard(s, own)

    def _read_shard(self, s: int, own: Tensor) -> None:
        self.comm.record_access("pull", own, at=self.shards[s].server)
        own.copy_(self._server_values[s])
        self.read[s] = int(self._versions[s])

    def push(self, vectors: Sequence[Tensor], *, pull: bool = False) -> None:
        self.sync_used_parameters()
        payloads, vectors = self._pack(vectors)
        for s in self._order:
            shard = self.shards[s]
            if shard.width:
                self._push_rows(s, vectors)
                continue
            own = self._get_local_values(shard)
            with self._lock_shard(s, ShardAccess.UPDATE):
                self.comm.record_access("push", payloads[s], at=shard.server)
                late = int(self._versions[s]) - self.read[s]
                self._update(shard, vectors[shard.piece], late)
                self._versions[s] += 1
                if pull:
                    self._read_shard(s, own)
            self.staleness[late] += 1

    def _look_up(self, i: int, rows: Tensor) -> None:
        piece = self.replica.pieces[i]
        for s, shard in enumerate(self.shards):
            if shard.piece != i:
                continue
            own_rows = rows[shard.find_row_range(rows)]
            if len(own_rows):
                own_table, server_table = (flat.view(-1, piece.width) for flat in (piece.flat, self.flats[i]))
                with self._lock_shard(s, ShardAccess.READ, own_rows):
                    self.comm.record_access("pull", own_rows, at=shard.server)  # the request
                    self.comm.record_access("pull", own_table[: len(own_rows)], at=shard.server)  # the answer
                    own_table[own_rows] = server_table[own_rows]
                    self.read[s] = int(self._versions[s])

    def _push_rows(self, s: int, vectors: Sequence[Tensor]) -> None:
        """Push the rows of a sparse flat buffer that lie in shard ``s``."""
        shard = self.shards[s]
        own_rows, gradient = self._touched_rows(shard, vectors)
        if not len(own_rows):
            return
        with self._lock_shard(s, ShardAccess.UPDATE, own_rows):
            self.comm.record_access("push", own_rows, at=shard.server)
            self.comm.record_access("push", gradient, at=shard.server)
            late = int(self._versions[s]) - self.read[s]
            self._update_rows(shard, own_rows, gradient, late)
            self._versions[s] += 1
        self.staleness[late] += 1

    def _update_rows(self, shard: Shard, rows: Tensor, gradient: Tensor, late: int) -> None:
        """Apply the servers' optimizer to the given rows of an embedding table; it would not change the other rows."""
        rule, group = self._rule_and_group(shard, late)
        updates = self._updates[shard.units]
        updates += 1
        shape = -1, shard.width
        table, slots = self.flats[shard.piece].view(shape), [s.view(shape) for s in self._slots[shard.piece]]
        theta, state = table[rows], [slot[rows] for slot in slots]
        rule.apply(theta, gradient, state, int(updates[0]), group)
        table[rows] = theta
        for slot, values in zip(slots, state, strict=True):
            slot[rows] = values

    def start_rounds(self, needed: int, rule: Aggregation) -> SharedMemoryRounds:
        allocate = functools.partial(self.comm.allocate, common=True)
        return SharedMemoryRounds(
            self, AggregationRound(self.replica.pieces, needed, self.comm.size, rule, allocate=allocate)
        )

    @property
    def version(self) -> int:
        """The first shard's version as this worker last saw it, which also numbers the current aggregation round."""
        return int(self._versions[0])

    def finish(self, round: AggregationRound) -> bool:
        """Apply an aggregation round's combined gradient and advance all shard versions, if the round is complete.
        Return whether it was.
        """
        if not round.is_complete:
            return False
        vectors = round.end(self.version)
        for s, shard in enumerate(self.shards):
            with self._lock_shard(s, ShardAccess.UPDATE):
                if vectors is not None:
                    self._update(shard, vectors[shard.piece], 0)
                self._versions[s] += 1
        return True

    def add(self, vectors: Sequence[Tensor]) -> None:
        payloads, sent = self._pack(vectors)
        for s in self._order:
            shard = self.shards[s]
            change = payloads[s] if sent is vectors else shard.select_from(sent)
            with self._lock_shard(s, ShardAccess.ADD):
                self.comm.record_access("push", payloads[s], at=shard.server)
                self._server_values[s].add_(change)
                self._versions[s] += 1

    def sync_used_parameters(self) -> None:
        if self.replica.watching:
            super().sync_used_parameters()
        elif not self._used.all():
            self._used[:] = 1

    def _merge_used(self, used: Tensor) -> Tensor:
        self._used[used.numpy() != 0] = 1  # without a lock, so it must not write zeros
        return torch.from_numpy(self._used)

    def _update(self, shard: Shard, vector: Tensor, late: int) -> None:
        """Apply the servers' optimizer to the parameters that are in use."""
        rule, group = self._rule_and_group(shard, late)
        flat, slots = self.flats[shard.piece], self._slots[shard.piece]
        for lo, hi, t in self._advance_update_ranges(shard):
            rule.apply(flat[lo:hi], vector[lo:hi], [slot[lo:hi] for slot in slots], t, group)

    def _rule_and_group(self, shard: Shard, late: int) -> tuple[UpdateRule, Mapping[str, Any]]:
        rule, group = self.rules[shard.piece], self._settings(shard.piece)
        assert rule is not None
        if self.scaled and late:
            group = {**group, "lr": group["lr"] / (1 + late)}
        return rule, group

    def _advance_update_ranges(self, shard: Shard) -> list[tuple[int, int, int]]:
        """Advance the step counts of a shard's used parameters; return ``(lo, hi, count)`` for each contiguous range
        with the same count.
        """
        updates = self._updates[shard.units]
        if not self.replica.watching and (updates == updates[0]).all():
            updates += 1
            return [(shard.lo, shard.hi, int(updates[0]))]
        runs: list[tuple[int, int, int]] = []
        for k, unit in enumerate(self.units[shard.units]):
            if not self._used[unit.parameter]:
                continue
            updates[k] += 1
            t = int(updates[k])
            if runs and runs[-1][1] == unit.lo and runs[-1][2] == t:
                runs[-1] = (runs[-1][0], unit.hi, t)
            else:
                runs.append((unit.lo, unit.hi, t))
        return runs

    def snapshot(self) -> Parameters:
        with self.comm.count_as("consensus"):
            self.comm.barrier()
            agreed = tuple(flat.clone() for flat in self.flats)
            self.comm.barrier()
        return agreed

    def create_board(self) -> Board:
        return self.comm.board()

    def stop(self, step: int) -> None:
        self._stop[0] = step + 1

    @property
    def stopped(self) -> bool:
        return bool(self._stop[0])

    def _servers_state(self) -> dict[str, Any]:
        counts = {name: values.tolist() for name, values in self._counts().items()}
        return {"slots": [[slot.clone() for slot in slots] for slots in self._slots], **counts}

    def _load_servers_state(self, state: Mapping[str, Any]) -> None:
        for slots, saved in zip(self._slots, state["slots"], strict=True):
            for slot, values in zip(slots, saved, strict=True):
                slot.copy_(values)
        for name, counts in self._counts().items():
            counts[:] = state[name]

    def _counts(self) -> dict[str, np.ndarray[Any, np.dtype[np.int64]]]:
        return {"versions": self._versions, "updates": self._updates, "used": self._used}


class SharedMemoryRounds(RoundClient):
    """Gradient aggregation rounds in shared memory: the worker that completes a round applies the update."""

    def __init__(self, store: SharedMemoryStore, round: AggregationRound) -> None:
        comm = store.comm
        self._store, self.round = store, round
        (self._lock,) = comm.locks(1)
        self._ended = comm.board()  # for each worker: the last round that it has ended, plus 1
        self._arrived = comm.board()  # the same for rounds that it has come to; for error messages

    def submit(self, vectors: Sequence[Tensor], weight: float, *, votes: bool) -> tuple[int, RoundOutcome]:
        store = self._store
        if weight:
            for x in vectors:
                store.comm.record_access("push", x)
        number = store.read[0]
        with self._lock_round(ShardAccess.UPDATE):
            store.sync_used_parameters()
            late = store.version - number
            if not late:
                self.round.add_vectors(vectors, weight, votes=votes)
                self._arrived.post(number + 1)
                self._finish()
        if not late:
            try:
                self._ended.wait_for_one(number + 1, END_OF_A_ROUND)
            except DeadlineExceeded as e:
                raise explain_round_timeout(e, number, self._arrived.read()) from e
        with self._lock_round(ShardAccess.READ):
            store.pull()
            return late, self.round.outcome(number)

    def excuse(self, by: int) -> None:
        with self._lock_round(ShardAccess.UPDATE):
            self._arrived.post(FAILED_RANK_COUNTER if by > 0 else 0)
            self.round.excuse(by)
            self._finish()

    def _lock_round(self, to: ShardAccess) -> AbstractContextManager[object]:
        """Return the lock on the current aggregation round; while it is held, no other worker may change the shards."""
        return self._lock

    def _finish(self) -> None:
        if self._store.finish(self.round):
            self._ended.post(self._store.version)
