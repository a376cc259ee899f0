"""The workers' side of servers that are ranks: shards are sent as messages, over gloo (survey §VI-A).

Shard j of every piece lies on server j, the rank P + j of ``comm.servers``; `server` describes its work. A worker sends
its requests to all servers at once and receives the answers in the servers' order, so no two of them can wait for each
other.

Payload is counted as ``push`` and ``pull``, as in `CommonStore`; the messages that carry it, with their headers, as
``service``. If a server dies, waiting workers raise a `PeerLost` with its rank.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from manyhands.communication.communicator import Board, Work
from manyhands.consistency.compressed import layout_of
from manyhands.consistency.parameter_server.remote_board import RemoteBoard
from manyhands.consistency.parameter_server.remote_rounds import RemoteRounds
from manyhands.consistency.parameter_server.requests import (
    ANSWER,
    ANSWERED_B,
    PAYLOAD,
    REQUEST,
    Ask,
    finish,
    frame,
    header,
)
from manyhands.consistency.parameter_server.shards import Shard, within
from manyhands.consistency.parameter_server.store import Store
from manyhands.consistency.robust.aggregation import Aggregation
from manyhands.contract import Parameters


class RemoteStore(Store):
    """A `Store` whose servers are ranks; see the file's head."""

    def _lay_out(self) -> None:
        comm = self.comm
        assert comm.servers is not None
        self.world = comm.servers
        self._stopped, self._boards = False, 0
        self.held: dict[int, list[int]] = {}  # each server's shards
        for s, shard in enumerate(self.shards):
            first = next(t for t, other in enumerate(self.shards) if other.piece == shard.piece)
            self.held.setdefault(comm.size + s - first, []).append(s)
        #: For each shard its server's rank, and its number there.
        self._places = {s: (rank, i) for rank, numbers in sorted(self.held.items()) for i, s in enumerate(numbers)}
        self._frames = [frame(s.hi - s.lo, self.replica.pieces[s.piece].flat.dtype) for s in self.shards]
        comm.barrier()  # all workers have finished with the previous store
        if comm.rank == 0:
            with comm.counting("service"):
                for rank, numbers in self.held.items():
                    self._open(rank, numbers)

    # -- requests --------------------------------------------------------------------------------------------------

    def _open(self, rank: int, held: Sequence[int]) -> None:
        descriptions = []
        for s in held:
            shard = self.shards[s]
            descriptions.append(
                {
                    "numel": shard.hi - shard.lo,
                    "dtype": str(self.replica.pieces[shard.piece].flat.dtype).removeprefix("torch."),
                    "width": self.replica.pieces[shard.piece].width,
                    "spans": [(u.lo - shard.lo, u.hi - shard.lo) for u in self.units[shard.units]],
                    **({} if self.optimizer is None else self._update_description(shard.piece)),
                    **({} if self.compressor is None else self._payload_description(shard)),
                }
            )
        text = json.dumps(
            {"shards": descriptions, "updates": self.optimizer is not None, "scaled": self.scaled}
        ).encode()
        payload = torch.frombuffer(bytearray(text), dtype=torch.uint8)
        works = self.ask(rank, header(Ask.OPEN, count=len(payload)), payload)
        self.answer(rank)
        finish(works)

    def _payload_description(self, shard: Shard) -> dict[str, Any]:
        """The description by which the server decodes payloads for a shard."""
        shapes = layout_of(self.replica.pieces[shard.piece]).shapes
        return {"compress": str(self.compressor), "shapes": shapes, "lo": shard.lo, "hi": shard.hi}

    def _update_description(self, i: int) -> dict[str, Any]:
        """The description by which servers update piece ``i``."""
        rule = self.rules[i]
        assert rule is not None
        return {"rule": rule.apply.__name__, "slots": rule.slots, "first": self._first_value(i)}

    def ask(self, rank: int, request: Tensor, *payload: Tensor) -> list[Work]:
        """Send a request and its payload; the caller must `finish` the returned works."""
        request_work = self.world.send(request, rank, REQUEST)
        return [request_work, *(self.world.send(x, rank, PAYLOAD) for x in payload if x.numel())]

    def answer(self, rank: int) -> None:
        """Receive an answer without values that belongs to no shard."""
        message, beginning, _ = frame(0, torch.uint8)
        self.world.recv(message, rank, ANSWER)
        self._stopped |= bool(beginning[2])

    def answer_of(self, s: int, *, values: bool) -> tuple[int, int, Tensor]:
        """Receive version and lateness, and with ``values`` the shard's values, valid until its next answer."""
        message, beginning, received = self._frames[s]
        self.world.recv(message if values else message[:ANSWERED_B], self._places[s][0], ANSWER)
        version, late, stopped = beginning.tolist()
        self._stopped |= bool(stopped)
        return int(version), int(late), received

    def _packed(self, payload: Tensor) -> int:
        return 0 if self._parcels is None else 1 + payload.numel()

    def slice(self, s: int, vectors: Sequence[Tensor]) -> Tensor:
        """The part of ``vectors`` (one for each piece) in shard ``s``."""
        shard = self.shards[s]
        return vectors[shard.piece][shard.lo : shard.hi]

    # -- operations of a store -------------------------------------------------------------------------------------

    def rebase(self) -> None:
        """Copy rank 0's parameters to the shards. Collective."""
        if self.comm.rank == 0:
            with self.comm.counting("service"):
                flats = [piece.flat for piece in self.replica.pieces]
                self._send_parts(
                    Ask.SET, [self.slice(s, flats) for s in range(len(self.shards))], [0] * len(self.shards)
                )
        self.comm.barrier()

    def pull(self) -> None:
        # The rows of tables come when they are looked up.
        dense = [s for s in self._places if not self.replica.pieces[self.shards[s].piece].width]
        self._fetch([piece.flat for piece in self.replica.pieces], dense, keep_versions=True)

    def push(self, vectors: Sequence[Tensor], *, pull: bool = False) -> None:
        assert self.optimizer is not None
        in_use = self.share_what_is_in_use()
        packed, _ = self._pack(vectors)
        pushed = {s: payload for s in self._places if (payload := self._payload(s, packed[s], vectors))}
        returned = {s for s, payload in pushed.items() if pull and len(payload) == 1}
        flats = [piece.flat for piece in self.replica.pieces]
        for s, payload in pushed.items():
            for x in payload:
                self.comm.access("push", x)
            if s in returned:
                self.comm.access("pull", self.slice(s, flats))
        with self.comm.counting("service"):
            works = []
            for s, payload in pushed.items():
                rank, i = self._places[s]
                group = self.optimizer.param_groups[self.group_of(self.shards[s].piece)]
                kind, count = (Ask.PUSH, s in returned) if len(payload) == 1 else (Ask.PUSH_ROWS, len(payload[0]))
                rows_here = payload if len(payload) == 1 else (self._rows_in_shard(s, payload[0]), payload[1])
                length = self._packed(payload[0]) if len(payload) == 1 else 0
                request = header(kind, i, read=self.read[s], count=count, in_use=in_use, packed=length, group=group)
                works += self.ask(rank, request, *rows_here)
            for s in pushed:
                version, late, values = self.answer_of(s, values=s in returned)
                self.staleness[late] += 1
                if s in returned:
                    self.slice(s, flats).copy_(values)
                    self.read[s] = version
            finish(works)

    def _payload(self, s: int, packed: Tensor, vectors: Sequence[Tensor]) -> tuple[Tensor, ...]:
        """The payload of a push to shard ``s``: its gradient; for a table its rows and their gradients, or nothing."""
        shard = self.shards[s]
        piece = self.replica.pieces[shard.piece]
        if not piece.width:
            return (packed,)
        assert piece.rows is not None
        rows = within(piece.rows, shard, piece.width)
        if not len(rows):
            return ()
        first = int(torch.searchsorted(piece.rows, rows[0]))
        return rows, vectors[shard.piece].view(-1, piece.width)[first : first + len(rows)]

    def _rows_in_shard(self, s: int, rows: Tensor) -> Tensor:
        """The numbers that ``rows`` have within shard ``s``."""
        shard = self.shards[s]
        return rows - shard.lo // self.replica.pieces[shard.piece].width

    def _look_up(self, i: int, rows: Tensor) -> None:
        piece = self.replica.pieces[i]
        table = piece.flat.view(-1, piece.width)
        rows_by_shard = {
            s: within(rows, self.shards[s], piece.width) for s in self._places if self.shards[s].piece == i
        }
        rows_by_shard = {s: own_rows for s, own_rows in rows_by_shard.items() if len(own_rows)}
        for own_rows in rows_by_shard.values():
            self.comm.access("pull", own_rows)  # the request
            self.comm.access("pull", table[: len(own_rows)])  # the answer
        with self.comm.counting("service"):
            works = []
            for s, own_rows in rows_by_shard.items():
                rank, number = self._places[s]
                works += self.ask(
                    rank, header(Ask.LOOK_UP, number, count=len(own_rows)), self._rows_in_shard(s, own_rows)
                )
            for s, own_rows in rows_by_shard.items():
                message, beginning, values = frame(len(own_rows) * piece.width, piece.flat.dtype)
                self.world.recv(message, self._places[s][0], ANSWER)
                table[own_rows] = values.view(-1, piece.width).to(table.device)
                self.read[s] = int(beginning[0])
                self._stopped |= bool(beginning[2])
            finish(works)

    def add(self, vectors: Sequence[Tensor]) -> None:
        packed, _ = self._pack(vectors)
        for s in self._places:
            self.comm.access("push", packed[s])
        with self.comm.counting("service"):
            self._send_parts(Ask.ADD, packed, [self._packed(x) for x in packed])

    def _send_parts(self, what: Ask, parts: Sequence[Tensor], packed: Sequence[int]) -> None:
        """Send one part to each shard; for ``packed`` see `requests.header`."""
        works = []
        for s, (rank, i) in self._places.items():
            works += self.ask(rank, header(what, i, packed=packed[s]), parts[s])
        for s in self._places:
            self.answer_of(s, values=False)
        finish(works)

    def _fetch(self, into: Sequence[Tensor], shards: Sequence[int], *, keep_versions: bool) -> None:
        """Pull whole shards; with ``keep_versions`` the next gradient counts as computed at their versions."""
        for s in shards:
            self.comm.access("pull", self.slice(s, into))
        with self.comm.counting("service"):
            works = [
                work for s in shards for work in self.ask(self._places[s][0], header(Ask.PULL, self._places[s][1]))
            ]
            for s in shards:
                version, _, values = self.answer_of(s, values=True)
                self.slice(s, into).copy_(values)
                if keep_versions:
                    self.read[s] = version
            finish(works)

    def share_what_is_in_use(self) -> bool:
        """Mark parameters that any worker's backward has reached as in use on all; returns whether all are."""
        if not self.replica.watching:
            return True
        reached = self.replica.reached()
        used: list[int] = []
        for i, piece in enumerate(self.replica.pieces):
            used += reached[i].long().tolist() if i in reached else [1] * max(len(piece.spans), 1)
        with self.comm.counting("service"):
            works = []
            units = {
                r: [u for s in numbers for u in self.units[self.shards[s].units]] for r, numbers in self.held.items()
            }
            for rank, server_units in units.items():
                own_use = torch.tensor([used[u.parameter] for u in server_units], dtype=torch.int64)
                works += self.ask(rank, header(Ask.USE, count=len(server_units)), own_use)
            for rank, server_units in sorted(units.items()):
                joined_use = self.world.recv(torch.zeros(len(server_units), dtype=torch.int64), rank, ANSWER).tensor
                for unit, in_use in zip(server_units, joined_use.tolist(), strict=True):
                    used[unit.parameter] |= in_use
            finish(works)
        first, settled = 0, {}
        for i, piece in enumerate(self.replica.pieces):
            count = max(len(piece.spans), 1)
            if i in reached:
                settled[i] = torch.tensor(used[first : first + count], dtype=torch.float32)
            first += count
        self.replica.settle(settled)
        return not self.replica.watching

    def rounds(self, needed: int, rule: Aggregation) -> RemoteRounds:
        return RemoteRounds(self, needed, rule)

    def snapshot(self) -> Parameters:
        agreed = tuple(torch.empty_like(piece.flat) for piece in self.replica.pieces)
        with self.comm.counting("consensus"):
            self.comm.barrier()
            self._fetch(agreed, list(self._places), keep_versions=False)
            self.comm.barrier()
        return agreed

    def stop(self, step: int) -> None:
        with self.comm.counting("service"):
            works = [work for rank in self.held for work in self.ask(rank, header(Ask.STOP, read=step))]
            for rank in self.held:
                self.answer(rank)
            finish(works)

    def board(self) -> Board:
        self._boards += 1
        return RemoteBoard(self.comm, self._boards)

    @property
    def stopped(self) -> bool:
        """See `Store.stopped`; True once an answer to this worker has said so."""
        return self._stopped

    # -- checkpoints -----------------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """As `CommonStore.state_dict`; rank 0 fetches the servers' state."""
        state: dict[str, Any] = {"read": list(self.read), **self.left_over()}
        if self.comm.rank != 0:
            return state
        slots = [
            [torch.empty_like(piece.flat, device="cpu") for _ in range(rule.slots if rule else 0)]
            for piece, rule in zip(self.replica.pieces, self.rules, strict=True)
        ]
        versions, updates, used = [0] * len(self.shards), [0] * len(self.units), [0] * self.parameters
        with self.comm.counting("service"):
            for s, (rank, i) in self._places.items():
                works = self.ask(rank, header(Ask.KEEP, i))
                counts, *parts = self._parts(s, slots)
                for part in (counts, *parts):
                    self.world.recv(part, rank, ANSWER)
                finish(works)
                shard, n = self.shards[s], (len(counts) - 1) // 2
                versions[s] = int(counts[0])
                updates[shard.units] = counts[1 : n + 1].tolist()
                for unit, reached in zip(self.units[shard.units], counts[n + 1 :].tolist(), strict=True):
                    used[unit.parameter] |= reached
        return state | {"slots": slots, "versions": versions, "updates": updates, "used": used}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the `state_dict` of the same rank. Collective."""
        self.read = list(state["read"])
        self.take_left_over(state)
        if self.comm.rank == 0:
            with self.comm.counting("service"):
                for s, (rank, i) in self._places.items():
                    shard = self.shards[s]
                    counts, *parts = self._parts(s, state["slots"])
                    used = [state["used"][unit.parameter] for unit in self.units[shard.units]]
                    counts.copy_(torch.tensor([state["versions"][s], *state["updates"][shard.units], *used]))
                    works = self.ask(rank, header(Ask.RESTORE, i), counts, *parts)
                    self.answer_of(s, values=False)
                    finish(works)
        self.comm.barrier()

    def _parts(self, s: int, slots: Sequence[Sequence[Tensor]]) -> list[Tensor]:
        """Memory for a shard's version and its units' updates and use; then the shard's parts of ``slots``."""
        shard = self.shards[s]
        counts = torch.zeros(1 + 2 * (shard.units.stop - shard.units.start), dtype=torch.int64)
        return [counts, *(slot[shard.lo : shard.hi] for slot in slots[shard.piece])]
