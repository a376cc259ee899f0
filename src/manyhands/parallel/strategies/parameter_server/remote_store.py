"""The client of parameter servers that run as separate ranks; shards travel as messages over gloo.

Shard j of every flat buffer lies on server j, the rank P + j of ``comm.servers``; `server` describes its work. A worker
sends its requests to all servers at once and receives the answers in the servers' order, so no two of them can wait for
each other.

Payload is counted as ``push`` and ``pull``, as in `SharedMemoryStore`; the messages that carry it, with their headers,
as ``service``. If a server dies, waiting workers raise a `PeerLost` with its rank.
"""

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from manyhands.communication.communicator import Board, Work
from manyhands.errors import DeadlineExceeded
from manyhands.parallel.interfaces import Parameters
from manyhands.parallel.strategies.common.compressed import get_buffer_layout
from manyhands.parallel.strategies.parameter_server.remote_board import RemoteBoard
from manyhands.parallel.strategies.parameter_server.requests import (
    PAYLOAD_TAG,
    REQUEST_TAG,
    RESPONSE_HEADER_B,
    RESPONSE_TAG,
    RequestKind,
    allocate_response,
    build_header,
    build_json_request,
)
from manyhands.parallel.strategies.parameter_server.rounds import RoundClient, RoundOutcome, explain_round_timeout
from manyhands.parallel.strategies.parameter_server.shards import Shard
from manyhands.parallel.strategies.parameter_server.store import ParameterStore
from manyhands.parallel.strategies.robust.aggregation import Aggregation


class RemoteStore(ParameterStore, RoundClient):
    """A `ParameterStore` whose servers are separate ranks. It is also the `RoundClient` for aggregation rounds."""

    def _allocate_shards(self) -> None:
        comm = self.comm
        assert comm.servers is not None
        self._world = comm.servers
        self._stopped, self._boards = False, 0
        self._first_server = comm.size
        self._held: dict[int, list[int]] = {}  # each server's shards, in rank order
        for s, shard in enumerate(self.shards):
            self._held.setdefault(self._first_server + shard.server, []).append(s)
        #: For each shard its server's rank, and its number there.
        self._places = {s: (rank, i) for rank, numbers in self._held.items() for i, s in enumerate(numbers)}
        self._frames = [allocate_response(s.hi - s.lo, self.replica.pieces[s.piece].flat.dtype) for s in self.shards]
        comm.barrier()  # all workers have finished with the previous store
        if comm.rank == 0:
            for rank, numbers in self._held.items():
                shards = [self._describe(self.shards[s]) for s in numbers]
                description = {"shards": shards, "updates": self.optimizer is not None, "scaled": self.scaled}
                self._command([rank], *build_json_request(RequestKind.OPEN, description))

    def _describe(self, shard: Shard) -> dict[str, Any]:
        """Describe a shard, so that a server can hold it, update it, and decode payloads for it."""
        piece, rule = self.replica.pieces[shard.piece], self.rules[shard.piece]
        description: dict[str, Any] = {
            "numel": shard.hi - shard.lo,
            "dtype": str(piece.flat.dtype).removeprefix("torch."),
            "width": shard.width,
            "spans": [(u.lo - shard.lo, u.hi - shard.lo) for u in self.units[shard.units]],
        }
        if rule is not None:
            description.update(
                rule=rule.apply.__name__, vectors=rule.vectors, first=self._get_initial_state_value(shard.piece)
            )
        if self._parcels is not None:
            description.update(
                compress=str(self.compressor), shapes=get_buffer_layout(piece).shapes, lo=shard.lo, hi=shard.hi
            )
        return description

    # -- requests --------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def _send_requests(self) -> Iterator[Callable[..., None]]:
        """Yield a function that sends a request to a server without blocking; wait for all sends on exit."""
        works: list[Work] = []

        def ask(rank: int, request: Tensor, *payload: Tensor) -> None:
            works.append(self._world.send(request, rank, REQUEST_TAG))
            works.extend(self._world.send(x, rank, PAYLOAD_TAG) for x in payload if x.numel())

        with self.comm.count_as("service"):
            yield ask
            for work in works:
                work.wait()

    def _command(self, ranks: Sequence[int], request: Tensor, *payload: Tensor) -> None:
        """Send a request that returns no values to the given servers, and wait for their acknowledgements."""
        with self._send_requests() as ask:
            for rank in ranks:
                ask(rank, request, *payload)
            for rank in ranks:
                message, beginning, _ = allocate_response(0, torch.uint8)
                self._receive(rank, message, beginning)

    def _receive(self, rank: int, message: Tensor, beginning: Tensor) -> tuple[int, int]:
        """Receive a server's response into ``message``; return the shard's version and the staleness of the push."""
        self._world.recv(message, rank, RESPONSE_TAG)
        version, late, stopped = beginning.tolist()
        self._stopped |= bool(stopped)
        return int(version), int(late)

    def _receive_shard(self, s: int, into: Tensor | None = None) -> tuple[int, int]:
        """Receive a server's response for one shard; return version and staleness, and copy values to ``into`` if
        given.
        """
        message, beginning, values = self._frames[s]
        version, late = self._receive(
            self._places[s][0], message[:RESPONSE_HEADER_B] if into is None else message, beginning
        )
        if into is not None:
            into.copy_(values)
        return version, late

    def _receive_counts(self, rank: int, n: int) -> Tensor:
        return self._world.recv(torch.zeros(n, dtype=torch.int64), rank, RESPONSE_TAG).tensor

    def _encode_payload_length(self, payload: Tensor) -> int:
        """Return the request header's ``packed`` field: 0 without compression, else 1 + the payload's
        length in bytes.
        """
        return 0 if self._parcels is None else 1 + payload.numel()

    def _send_parts(self, what: RequestKind, parts: Sequence[Tensor]) -> None:
        """Send each shard its tensor in a request to set or add to its values, and wait for the responses."""
        with self._send_requests() as ask:
            for s, (rank, i) in self._places.items():
                packed = self._encode_payload_length(parts[s]) if what == RequestKind.ADD else 0
                ask(rank, build_header(what, i, packed=packed), parts[s])
            for s in self._places:
                self._receive_shard(s)

    def _fetch(self, into: Mapping[int, Tensor]) -> dict[int, int]:
        """Pull shards into the destination tensors, given by shard index; return the shards' versions."""
        for values in into.values():
            self.comm.record_access("pull", values)
        with self._send_requests() as ask:
            for s in into:
                rank, i = self._places[s]
                ask(rank, build_header(RequestKind.PULL, i))
            return {s: self._receive_shard(s, values)[0] for s, values in into.items()}

    # -- operations of a store -------------------------------------------------------------------------------------

    def rebase(self) -> None:
        if self.comm.rank == 0:
            self._send_parts(RequestKind.SET, [self._get_local_values(shard) for shard in self.shards])
        self.comm.barrier()

    def pull(self) -> None:
        # The rows of tables come when they are looked up.
        dense = {s: self._get_local_values(self.shards[s]) for s in self._places if not self.shards[s].width}
        for s, version in self._fetch(dense).items():
            self.read[s] = version

    def push(self, vectors: Sequence[Tensor], *, pull: bool = False) -> None:
        self.sync_used_parameters()
        in_use = not self.replica.watching
        packed, _ = self._pack(vectors)
        messages: dict[int, list[Tensor]] = {}
        returned: dict[int, Tensor] = {}
        for s, (_, i) in self._places.items():
            shard = self.shards[s]
            about: dict[str, Any] = {"read": self.read[s], "in_use": in_use, "group": self._settings(shard.piece)}
            if shard.width:
                rows, gradient = self._touched_rows(shard, vectors)
                if not len(rows):
                    continue
                header = build_header(RequestKind.PUSH_ROWS, i, count=len(rows), **about)
                payloads = [rows - shard.first_row, gradient]
            else:
                length = self._encode_payload_length(packed[s])
                header = build_header(RequestKind.PUSH, i, count=pull, packed=length, **about)
                payloads = [packed[s]]
            messages[s] = [header, *payloads]
            for payload in payloads:
                self.comm.record_access("push", payload)
            if pull and not shard.width:
                returned[s] = self._get_local_values(shard)
                self.comm.record_access("pull", returned[s])
        with self._send_requests() as ask:
            for s, request in messages.items():
                ask(self._places[s][0], *request)
            for s in messages:
                version, late = self._receive_shard(s, returned.get(s))
                self.staleness[late] += 1
                if s in returned:
                    self.read[s] = version

    def _look_up(self, i: int, rows: Tensor) -> None:
        piece = self.replica.pieces[i]
        table = piece.flat.view(-1, piece.width)
        rows_by_shard = {s: rows[shard.find_row_range(rows)] for s, shard in enumerate(self.shards) if shard.piece == i}
        rows_by_shard = {s: own_rows for s, own_rows in rows_by_shard.items() if len(own_rows)}
        for own_rows in rows_by_shard.values():
            self.comm.record_access("pull", own_rows)  # the request
            self.comm.record_access("pull", table[: len(own_rows)])  # the answer
        with self._send_requests() as ask:
            for s, own_rows in rows_by_shard.items():
                rank, number = self._places[s]
                header = build_header(RequestKind.LOOK_UP, number, count=len(own_rows))
                ask(rank, header, own_rows - self.shards[s].first_row)
            for s, own_rows in rows_by_shard.items():
                message, beginning, values = allocate_response(len(own_rows) * piece.width, piece.flat.dtype)
                self.read[s], _ = self._receive(self._places[s][0], message, beginning)
                table[own_rows] = values.view(-1, piece.width).to(table.device)

    def add(self, vectors: Sequence[Tensor]) -> None:
        packed, _ = self._pack(vectors)
        for s in self._places:
            self.comm.record_access("push", packed[s])
        self._send_parts(RequestKind.ADD, packed)

    def _list_parameters(self, *shards: int) -> list[int]:
        """Return the indices of the model parameters that overlap each of the given shards, shard by shard."""
        return [unit.parameter for s in shards for unit in self.units[self.shards[s].units]]

    def _merge_used(self, used: Tensor) -> Tensor:
        by_server = {rank: self._list_parameters(*numbers) for rank, numbers in self._held.items()}
        with self._send_requests() as ask:
            for rank, parameters in by_server.items():
                ask(rank, build_header(RequestKind.USE, count=len(parameters)), used[parameters])
            for rank, parameters in by_server.items():
                used[parameters] |= self._receive_counts(rank, len(parameters))
        return used

    def snapshot(self) -> Parameters:
        agreed = tuple(torch.empty_like(piece.flat) for piece in self.replica.pieces)
        with self.comm.count_as("consensus"):
            self.comm.barrier()
            self._fetch({s: self.shards[s].select_from(agreed) for s in self._places})
            self.comm.barrier()
        return agreed

    def stop(self, step: int) -> None:
        self._command(list(self._held), build_header(RequestKind.STOP, read=step))

    @property
    def stopped(self) -> bool:
        """Whether a server's response to this worker has reported a stop."""
        return self._stopped

    def create_board(self) -> Board:
        self._boards += 1
        return RemoteBoard(self.comm, self._boards)

    # -- rounds ----------------------------------------------------------------------------------------------------

    def start_rounds(self, needed: int, rule: Aggregation) -> RoundClient:
        assert len(self._held) == 1, "a round is decided on one server"
        if self.comm.rank == 0:
            settings = {"needed": needed, "workers": self.comm.size, "rule": str(rule)}
            self._command([self._first_server], *build_json_request(RequestKind.ROUNDS, settings))
        self.comm.barrier()
        return self

    def submit(self, vectors: Sequence[Tensor], weight: float, *, votes: bool) -> tuple[int, RoundOutcome]:
        self.sync_used_parameters()
        number, late = self.read[0], 0
        gradients = [shard.select_from(vectors) for shard in self.shards] if weight else []
        for x in gradients:
            self.comm.record_access("push", x)
        for shard in self.shards:
            self.comm.record_access("pull", self._get_local_values(shard))
        request = build_header(RequestKind.BRING, read=number, count=votes, in_use=not self.replica.watching)
        headers = [build_header(RequestKind.BRING, group=self._settings(shard.piece)) for shard in self.shards]
        about = torch.cat([torch.tensor([weight], dtype=torch.float64), *headers])
        with self._send_requests() as ask:
            ask(self._first_server, request, about, *gradients)
            last_rounds = self._receive_counts(self._first_server, self.comm.size)
            try:
                for s, shard in enumerate(self.shards):
                    self.read[s], late = self._receive_shard(s, self._get_local_values(shard))
            except DeadlineExceeded as e:
                raise explain_round_timeout(e, number, last_rounds.tolist()) from e
        return max(late, 0), RoundOutcome(max(-late, 0))

    def excuse(self, by: int) -> None:
        self._command([self._first_server], build_header(RequestKind.ASIDE, read=by))

    # -- checkpoints: for each shard its version, its units' updates and use, and then its slots --------------------

    def _servers_state(self) -> dict[str, Any]:
        slots = [
            [torch.empty_like(piece.flat, device="cpu") for _ in range(rule.slots if rule else 0)]
            for piece, rule in zip(self.replica.pieces, self.rules, strict=True)
        ]
        versions, updates, used = [0] * len(self.shards), [0] * len(self.units), [0] * self.parameters
        for s, (rank, i) in self._places.items():
            shard, parameters = self.shards[s], self._list_parameters(s)
            with self._send_requests() as ask:
                ask(rank, build_header(RequestKind.KEEP, i))
                counts = self._receive_counts(rank, 1 + 2 * len(parameters))
                for slot in slots[shard.piece]:
                    self._world.recv(slot[shard.lo : shard.hi], rank, RESPONSE_TAG)
            versions[s] = int(counts[0])
            updates[shard.units], in_use = counts[1:].view(2, -1).tolist()
            for parameter, reached in zip(parameters, in_use, strict=True):
                used[parameter] |= reached
        return {"slots": slots, "versions": versions, "updates": updates, "used": used}

    def _load_servers_state(self, state: Mapping[str, Any]) -> None:
        for s, (rank, i) in self._places.items():
            shard, used = self.shards[s], [state["used"][parameter] for parameter in self._list_parameters(s)]
            counts = torch.tensor([state["versions"][s], *state["updates"][shard.units], *used], dtype=torch.int64)
            slots = [slot[shard.lo : shard.hi] for slot in state["slots"][shard.piece]]
            self._command([rank], build_header(RequestKind.RESTORE, i), counts, *slots)
