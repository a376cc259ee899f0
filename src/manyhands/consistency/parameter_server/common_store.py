"""Parameter servers without a process: shards in memory that all workers share (survey §VI-A).

    pull   lock;  copy θ and version;  unlock
    push   lock;  θ ← u(θ, g);  version ← version + 1;  unlock

The pushing worker does the server's work under the shard's lock; in virtual time it holds the lock for as long as that
takes. If a worker dies meanwhile, the next one takes its lock over. Guarantee: pushes to one shard happen one after the
other, and none is lost. Payload is counted as ``push`` and ``pull``.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import numpy as np
import torch
from torch import Tensor

from manyhands.communication.communicator import Board, Communicator
from manyhands.consistency.parameter_server.common_rounds import CommonRounds
from manyhands.consistency.parameter_server.rounds import Round
from manyhands.consistency.parameter_server.shards import Shard, To, within
from manyhands.consistency.parameter_server.store import Store
from manyhands.consistency.robust.aggregation import Aggregation
from manyhands.contract import Parameters
from manyhands.models.update_rules import Rule


class CommonStore(Store):
    """Shards in common memory, each under a lock."""

    def _lay_out(self) -> None:
        comm, pieces = self.comm, self.replica.pieces
        self.flats = [comm.allocate(p.flat.numel(), p.flat.dtype, common=True) for p in pieces]
        self._server_values = [self.flats[s.piece][s.lo : s.hi] for s in self.shards]
        self._slots = [
            [comm.allocate(p.flat.numel(), p.flat.dtype, common=True) for _ in range(rule.slots if rule else 0)]
            for p, rule in zip(pieces, self.rules, strict=True)
        ]
        self._versions, self._updates, self._used, self._stop = (
            counters(comm, n) for n in (len(self.shards), len(self.units), self.parameters, 1)
        )
        # If accesses to a server are queued anyway, and each operation is a single access, no lock is needed.
        in_line = comm.serves_in_line and self.optimizer is None
        self._locks = [nullcontext()] * len(self.shards) if in_line else comm.locks(len(self.shards))
        # Workers begin with different shards, so that they rarely wait for the same lock.
        first = comm.rank * len(self.shards) // comm.size
        self._order = [*range(first, len(self.shards)), *range(first)]
        for i, piece in enumerate(pieces):
            if piece.width:
                for slot in self._slots[i]:  # Adagrad's squares, also for rows that are first looked up later
                    slot.fill_(self._first_value(i))

    def _holding(self, s: int, to: To, rows: Tensor | None = None) -> AbstractContextManager[None]:
        """Exclusive access of kind ``to`` to shard ``s``, or to some ``rows`` of its table."""
        return self._locks[s]

    def rebase(self) -> None:
        """Copy rank 0's parameters to the shards. Collective."""
        if self.comm.rank == 0:
            for flat, piece in zip(self.flats, self.replica.pieces, strict=True):
                flat.copy_(piece.flat)
        self.comm.barrier()

    def pull(self) -> None:
        for s in self._order:
            shard = self.shards[s]
            if self.replica.pieces[shard.piece].width:
                continue  # its rows are pulled when they are looked up
            own = self._own_values(shard)
            with self._holding(s, To.READ):
                self.comm.access("pull", own, at=shard.server)
                own.copy_(self._server_values[s])
                self.read[s] = int(self._versions[s])

    def push(self, vectors: Sequence[Tensor], *, pull: bool = False) -> None:
        self.share_what_is_in_use()
        payloads, vectors = self._pack(vectors)
        for s in self._order:
            shard = self.shards[s]
            if self.replica.pieces[shard.piece].width:
                self._push_rows(s, vectors[shard.piece])
                continue
            own = self._own_values(shard)
            with self._holding(s, To.UPDATE):
                self.comm.access("push", payloads[s], at=shard.server)
                late = int(self._versions[s]) - self.read[s]
                self._update(shard, vectors[shard.piece], late)
                self._versions[s] += 1
                if pull:
                    self.comm.access("pull", own, at=shard.server)
                    own.copy_(self._server_values[s])
                    self.read[s] = int(self._versions[s])
            self.staleness[late] += 1

    def _look_up(self, i: int, rows: Tensor) -> None:
        piece = self.replica.pieces[i]
        for s, shard in enumerate(self.shards):
            if shard.piece != i:
                continue
            own_rows = within(rows, shard, piece.width)
            if len(own_rows):
                own_table, server_table = (flat.view(-1, piece.width) for flat in (piece.flat, self.flats[i]))
                with self._holding(s, To.READ, own_rows):
                    self.comm.access("pull", own_rows, at=shard.server)  # the request
                    self.comm.access("pull", own_table[: len(own_rows)], at=shard.server)  # the answer
                    own_table[own_rows] = server_table[own_rows]
                    self.read[s] = int(self._versions[s])

    def _push_rows(self, s: int, values: Tensor) -> None:
        """Push the rows of a sparse piece that lie in shard ``s``."""
        shard = self.shards[s]
        piece = self.replica.pieces[shard.piece]
        assert piece.rows is not None
        own_rows = within(piece.rows, shard, piece.width)
        if not len(own_rows):
            return
        first = int(torch.searchsorted(piece.rows, own_rows[0]))
        gradient = values.view(-1, piece.width)[first : first + len(own_rows)]
        with self._holding(s, To.UPDATE, own_rows):
            self.comm.access("push", own_rows, at=shard.server)
            self.comm.access("push", gradient, at=shard.server)
            late = int(self._versions[s]) - self.read[s]
            self._update_rows(shard, own_rows, gradient, late)
            self._versions[s] += 1
        self.staleness[late] += 1

    def _update_rows(self, shard: Shard, rows: Tensor, gradient: Tensor, late: int) -> None:
        """Apply the servers' optimizer to some rows of a table; it would not change the others."""
        rule, group = self._rule_and_group(shard, late)
        updates = self._updates[shard.units]
        updates += 1
        shape = -1, self.replica.pieces[shard.piece].width
        table, slots = self.flats[shard.piece].view(shape), [s.view(shape) for s in self._slots[shard.piece]]
        theta, state = table[rows], [slot[rows] for slot in slots]
        rule.apply(theta, gradient, state, int(updates[0]), group)
        table[rows] = theta
        for slot, values in zip(slots, state, strict=True):
            slot[rows] = values

    def rounds(self, needed: int, rule: Aggregation) -> CommonRounds:
        return CommonRounds(self, needed, rule)

    @property
    def version(self) -> int:
        """The first shard's version, as this worker last saw it; in rounds it is the number of updates."""
        return int(self._versions[0])

    def finish(self, round: Round) -> bool:
        """Apply ``round`` if it is complete; returns whether it was. Its number is the shards' version until then."""
        if not round.complete:
            return False
        vectors = round.end(self.version)
        for s, shard in enumerate(self.shards):
            with self._holding(s, To.UPDATE):
                if vectors is not None:
                    self._update(shard, vectors[shard.piece], 0)
                self._versions[s] += 1
        return True

    def add(self, vectors: Sequence[Tensor]) -> None:
        payloads, sent = self._pack(vectors)
        for s in self._order:
            shard = self.shards[s]
            change = payloads[s] if sent is vectors else sent[shard.piece][shard.lo : shard.hi]
            with self._holding(s, To.ADD):
                self.comm.access("push", payloads[s], at=shard.server)
                self._server_values[s].add_(change)
                self._versions[s] += 1

    def _own_values(self, shard: Shard) -> Tensor:
        """This worker's copy of ``shard``."""
        return self.replica.pieces[shard.piece].flat[shard.lo : shard.hi]

    def share_what_is_in_use(self) -> None:
        """Mark the parameters that any worker's backward has reached as in use on all workers."""
        if not self.replica.watching:
            if not self._used.all():
                self._used[:] = 1
            return
        reached, first = self.replica.reached(), 0
        settled = {}
        for i, piece in enumerate(self.replica.pieces):
            used = self._used[first : first + max(len(piece.spans), 1)]
            if i in reached:
                used |= reached[i].numpy().astype(np.int64)
                settled[i] = torch.from_numpy(used.astype(np.float32))
            else:
                used[:] = 1
            first += len(used)
        self.replica.settle(settled)

    def _update(self, shard: Shard, vector: Tensor, late: int) -> None:
        """Apply the servers' optimizer to the parameters that are in use."""
        rule, group = self._rule_and_group(shard, late)
        flat, slots = self.flats[shard.piece], self._slots[shard.piece]
        for lo, hi, t in self._runs(shard):
            rule.apply(flat[lo:hi], vector[lo:hi], [slot[lo:hi] for slot in slots], t, group)

    def _rule_and_group(self, shard: Shard, late: int) -> tuple[Rule, Mapping[str, Any]]:
        rule, optimizer = self.rules[shard.piece], self.optimizer
        assert rule is not None
        assert optimizer is not None
        group: Mapping[str, Any] = optimizer.param_groups[self.group_of(shard.piece)]
        if self.scaled and late:
            group = {**group, "lr": group["lr"] / (1 + late)}
        return rule, group

    def _runs(self, shard: Shard) -> list[tuple[int, int, int]]:
        """``(lo, hi, t)``: ranges of parameters in use that are now updated for the t-th time; counts the update."""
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
        with self.comm.counting("consensus"):
            self.comm.barrier()
            agreed = tuple(flat.clone() for flat in self.flats)
            self.comm.barrier()
        return agreed

    def board(self) -> Board:
        return self.comm.board()

    def stop(self, step: int) -> None:
        self._stop[0] = step + 1

    @property
    def stopped(self) -> bool:
        return bool(self._stop[0])

    def state_dict(self) -> dict[str, Any]:
        """The versions that this worker has pulled; on rank 0 also the servers' state, without the parameters."""
        state: dict[str, Any] = {"read": list(self.read), **self.left_over()}
        if self.comm.rank == 0:
            state["slots"] = [[slot.clone() for slot in slots] for slots in self._slots]
            state |= {name: values.tolist() for name, values in self._counts().items()}
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the `state_dict` of the same rank. Collective."""
        self.read = list(state["read"])
        self.take_left_over(state)
        if self.comm.rank == 0:
            for slots, saved in zip(self._slots, state["slots"], strict=True):
                for slot, values in zip(slots, saved, strict=True):
                    slot.copy_(values)
            for name, counts in self._counts().items():
                counts[:] = state[name]
        self.comm.barrier()

    def _counts(self) -> dict[str, np.ndarray[Any, np.dtype[np.int64]]]:
        return {"versions": self._versions, "updates": self._updates, "used": self._used}


def counters(comm: Communicator, n: int) -> np.ndarray[Any, np.dtype[np.int64]]:
    """``n`` integers that all workers share, in numpy, because torch accesses single elements ten times slower."""
    result: np.ndarray[Any, np.dtype[np.int64]] = comm.allocate(n, torch.int64, common=True).numpy()
    return result
