"""A parameter server on a rank of its own: it holds shards and answers workers, one after the other.

Server ranks come after the workers' and are in no mesh. They know neither model nor data, only the description from
rank 0, and they update shards with `SharedMemoryStore`'s own code. A server ends when all workers have left, or when
one is lost without whom the others cannot go on (`Communicator.continues_without`). If the others can go on, an
incomplete request of the lost worker is dropped.
"""

import contextlib
import json
from collections.abc import Iterator, Mapping, Sequence
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor

from manyhands.communication.communicator import FAILED_RANK_COUNTER, Communicator
from manyhands.communication.compression.common.one_shot import OneShot
from manyhands.communication.compression.common.payload import unpack_payload
from manyhands.communication.compression.common.state import VectorLayout
from manyhands.communication.compression.compressor import parse_compressor
from manyhands.communication.transports.single import SingleCommunicator
from manyhands.errors import CommunicationError, DamagedPayload, NonFiniteLoss, PeerLost
from manyhands.parallel.interfaces import Piece
from manyhands.parallel.strategies.common.compressed import make_layout
from manyhands.parallel.strategies.parameter_server.remote_board import ServerBoards
from manyhands.parallel.strategies.parameter_server.requests import (
    FIXED_HEADER_LENGTH,
    HEADER_LENGTH,
    PAYLOAD_TAG,
    REQUEST_TAG,
    RESPONSE_HEADER_B,
    RESPONSE_TAG,
    RequestKind,
    allocate_response,
    build_header,
    parse_parameter_group,
)
from manyhands.parallel.strategies.parameter_server.rounds import AggregationRound
from manyhands.parallel.strategies.parameter_server.shared_store import SharedMemoryStore
from manyhands.parallel.strategies.robust.aggregation import parse_aggregation
from manyhands.tasks.optim.update_rules import SERVER_RULES, UpdateRule

RULES = {rule.__name__: rule for rule in SERVER_RULES}


@contextlib.contextmanager
def run_servers(world: Communicator, servers: int) -> Iterator[Communicator | None]:
    """Run the last ``servers`` ranks of ``world`` as servers, and yield the group of the other ranks. Collective.

    The group's `servers` reaches them. Without servers it is ``world`` itself. A server yields None, after it has
    finished serving.
    """
    if not servers:
        yield world
        return
    workers = world.size - servers
    comm = world.split_off_servers(servers)
    if world.rank >= workers:
        _serve(world, workers)
        yield None
        return
    try:
        yield comm
    except NonFiniteLoss:  # all workers raise it together, and they can still communicate
        _leave(world, workers)
        raise
    _leave(world, workers)


def _leave(world: Communicator, workers: int) -> None:
    with world.count_as("service"):
        for work in [world.send(build_header(RequestKind.LEAVE), to, REQUEST_TAG) for to in range(workers, world.size)]:
            work.wait()


def _serve(world: Communicator, workers: int) -> None:
    """Serve the workers' requests, one at a time, until every worker has disconnected."""
    present = set(range(workers))
    store: _ServerStore | None = None
    boards = ServerBoards(world, workers)
    request = torch.zeros(HEADER_LENGTH, dtype=torch.float64)
    with world.count_as("service"):
        while present:
            try:
                worker = world.listen(request, present, REQUEST_TAG).source
                kind, board, counter, count = map(int, request[:4].tolist())
                if kind == RequestKind.LEAVE:
                    present.discard(worker)
                elif kind == RequestKind.OPEN:
                    store = _ServerStore(world, _receive_json(world, worker, count))
                    boards = ServerBoards(world, workers)
                    store.answer(worker)
                elif kind == RequestKind.POST:
                    boards.post(worker, board, counter)
                elif kind == RequestKind.WAIT:
                    boards.wait(worker, board, counter, count)
                elif store is None:
                    raise CommunicationError(
                        f"server {world.rank} got {RequestKind(kind).name} from rank {worker} before OPEN"
                    )
                else:
                    store.handle(worker, request.tolist())
            except PeerLost as e:
                if e.peer is None or not world.continues_without(e.peer):
                    raise
                present.discard(e.peer)
                boards.drop_worker(e.peer)


def _receive_json(world: Communicator, worker: int, size_B: int) -> Any:
    return json.loads(bytes(world.recv(torch.empty(size_B, dtype=torch.uint8), worker, PAYLOAD_TAG).tensor.tolist()))


class _ServerStore(SharedMemoryStore):
    """The shards on one server rank; each is stored inside a response message, so it is sent without a copy."""

    def __init__(self, world: Communicator, description: Mapping[str, Any]) -> None:
        self._world = world
        self._descriptions: Sequence[Mapping[str, Any]] = description["shards"]
        pieces = []
        for i, shard in enumerate(self._descriptions):
            nothing = torch.empty(shard["numel"], dtype=getattr(torch, shard["dtype"]), device="meta")
            spans = [(lo, hi) for lo, hi in shard["spans"]]
            pieces.append(Piece(nothing, nothing, frozenset(), group=i, spans=spans, width=shard["width"]))
        optimizer: Any = SimpleNamespace(param_groups=[{} for _ in pieces])
        replica: Any = SimpleNamespace(
            pieces=pieces, optimizer=optimizer, watching=True, before_lookup=lambda piece, tell: None
        )
        updates = optimizer if description["updates"] else None
        super().__init__(replica, SingleCommunicator(), 1, optimizer=updates, scaled=description["scaled"])
        self._frames = [allocate_response(p.flat.numel(), p.flat.dtype) for p in pieces]
        self.flats = [values for _, _, values in self._frames]
        self._readers: dict[int, tuple[OneShot, VectorLayout]] = {}

    def _rule(self, i: int) -> UpdateRule:
        return UpdateRule(RULES[self._descriptions[i]["rule"]], tuple(self._descriptions[i]["vectors"]))

    def _get_initial_state_value(self, i: int) -> float:
        return float(self._descriptions[i]["first"])

    def rebase(self) -> None:
        """Do nothing: a server rank receives new parameter values through SET requests instead."""

    def handle(self, worker: int, request: Sequence[float]) -> None:
        """Serve one worker request: receive its payload, carry out the operation, and respond; see `requests`."""
        kind, s, read, count, in_use, packed = map(int, request[:FIXED_HEADER_LENGTH])
        shard, units = self.shards[s], self.shards[s].units
        match kind:
            case RequestKind.PUSH:
                gradient = self._receive_vector(s, worker, packed)
                late = self._begin_update(s, read, request[FIXED_HEADER_LENGTH:], in_use=bool(in_use))
                self._update(shard, gradient, late)
                self.answer(worker, s, late, values=bool(count))
            case RequestKind.PUSH_ROWS:
                rows = self._receive(worker, count, torch.int64)
                gradient = self._receive_like(self._table(s)[:count], worker)
                late = self._begin_update(s, read, request[FIXED_HEADER_LENGTH:], in_use=bool(in_use))
                self._update_rows(shard, rows, gradient, late)
                self.answer(worker, s, late)
            case RequestKind.PULL:
                self.answer(worker, s, values=True)
            case RequestKind.LOOK_UP:
                message, beginning, body = allocate_response(count * shard.width, self.flats[s].dtype)
                body.copy_(self._table(s)[self._receive(worker, count, torch.int64)].view(-1))
                self._write_header(beginning, s)
                self._send(worker, message)
            case RequestKind.SET:
                self._world.recv(self.flats[s], worker, PAYLOAD_TAG)
                self.answer(worker, s)
            case RequestKind.ADD:
                self.flats[s].add_(self._receive_vector(s, worker, packed))
                self._versions[s] += 1
                self.answer(worker, s)
            case RequestKind.USE:
                self._send(worker, self._merge_used(self._receive(worker, count, torch.int64)))
            case RequestKind.KEEP:
                counts = torch.tensor([self._versions[s], *self._updates[units], *self._used[units]], dtype=torch.int64)
                self._send(worker, counts, *self._slots[s])
            case RequestKind.RESTORE:
                counts = self._receive(worker, 1 + 2 * len(self.units[units]), torch.int64)
                for slot in self._slots[s]:
                    self._world.recv(slot, worker, PAYLOAD_TAG)
                self._versions[s] = int(counts[0])
                self._updates[units], self._used[units] = counts[1:].view(2, -1).numpy()
                self.answer(worker, s)
            case RequestKind.STOP:
                self.stop(read)
                self.answer(worker)
            case RequestKind.ROUNDS:
                self._start_rounds(worker, _receive_json(self._world, worker, count))
            case RequestKind.BRING:
                self._receive_submission(worker, read, votes=bool(count), in_use=bool(in_use))
            case RequestKind.ASIDE:
                self._round.excuse(read)
                self._last_rounds[worker] = FAILED_RANK_COUNTER if read > 0 else 0  # nobody waits for it
                self._end_round()
                self.answer(worker)
            case _:
                raise CommunicationError(f"server {self._world.rank} got the unknown request {kind} from rank {worker}")

    def _begin_update(self, s: int, read: int, hyperparameters: Sequence[float], *, in_use: bool) -> int:
        """Adopt a push's hyperparameters and advance the shard's version; return the push's staleness."""
        used = self._used[self.shards[s].units]  # a parameter here is a unit
        if in_use:
            used[:] = 1
        self.replica.watching = not used.all()
        self.replica.optimizer.param_groups[s] = parse_parameter_group(hyperparameters)
        late = int(self._versions[s]) - read
        self._versions[s] += 1
        return late

    def _start_rounds(self, worker: int, settings: Mapping[str, Any]) -> None:
        """Set up gradient aggregation rounds from a request's settings: gradients needed, worker count and rule."""
        rule, workers = parse_aggregation(settings["rule"]), settings["workers"]
        self._round = AggregationRound(
            self.replica.pieces, settings["needed"], workers, rule, allocate=self.comm.allocate
        )
        self._last_rounds = torch.zeros(workers, dtype=torch.int64)  # see `explain_round_timeout`
        self._waiting: list[int] = []
        self.answer(worker)

    def _receive_submission(self, worker: int, read: int, *, votes: bool, in_use: bool) -> None:
        """Receive a worker's gradient and add it to the current aggregation round, unless it is stale. Respond with
        which workers have submitted, and to a late worker also with its staleness and the new parameters.
        """
        about = self._receive(worker, 1 + len(self.flats) * HEADER_LENGTH, torch.float64)
        weight, headers = float(about[0]), about[1:].view(-1, HEADER_LENGTH)
        gradients = [self._receive_like(flat, worker) for flat in self.flats] if weight else []
        late = self.version - read
        if not late:
            self._last_rounds[worker] = read + 1
        self._send(worker, self._last_rounds)
        if late:
            self._answer_round(worker, late)
            return
        if in_use:
            self._used[:] = 1
        self.replica.watching = not self._used.all()
        self.replica.optimizer.param_groups[:] = [
            parse_parameter_group(numbers[FIXED_HEADER_LENGTH:]) for numbers in headers.tolist()
        ]
        self._round.add_vectors(gradients, weight, votes=votes)
        self._waiting.append(worker)
        self._end_round()

    def _end_round(self) -> None:
        """Apply the aggregation round if it is complete, and send the new parameters to the waiting workers."""
        number = self.version
        if not self.finish(self._round):
            return
        for waiter in self._waiting:
            self._answer_round(waiter, -self._round.outcome(number))
        self._waiting.clear()

    def _answer_round(self, worker: int, late: int) -> None:
        for s in range(len(self.flats)):
            self.answer(worker, s, late, values=True)

    def answer(self, worker: int, s: int = 0, late: int = 0, *, values: bool = False) -> None:
        """Send a worker a shard's version and the staleness of its push, and optionally the shard's values."""
        message, beginning, _ = self._frames[s]
        self._write_header(beginning, s, late)
        self._send(worker, message if values else message[:RESPONSE_HEADER_B])

    def _write_header(self, beginning: Tensor, s: int, late: int = 0) -> None:
        beginning.copy_(torch.tensor([self._versions[s], late, self.stopped], dtype=torch.float64))

    def _table(self, s: int) -> Tensor:
        return self.flats[s].view(-1, self.replica.pieces[s].width)

    def _receive_vector(self, s: int, worker: int, packed: int) -> Tensor:
        """Receive a worker's gradient or parameter change for one shard, and decompress it if it is compressed."""
        if not packed:
            return self._receive_like(self.flats[s], worker)
        compressor, layout = self._readers.get(s) or self._readers.setdefault(s, self._reader(s))
        length, most_B = packed - 1, compressor.payload_B(layout)
        if not 0 <= length <= most_B:
            raise DamagedPayload(f"rank {worker} sent a payload of {length} bytes; it must have at most {most_B}")
        return unpack_payload(self._receive(worker, length, torch.uint8), compressor, layout)

    def _reader(self, s: int) -> tuple[OneShot, VectorLayout]:
        """Return the compressor and layout that decode payloads of shard ``s``."""
        description = self._descriptions[s]
        shapes = [tuple(shape) for shape in description["shapes"]]
        compressor = parse_compressor(description["compress"])
        assert isinstance(compressor, OneShot)
        return compressor, make_layout(shapes, self.flats[s].element_size()).part(description["lo"], description["hi"])

    def _receive_like(self, other: Tensor, worker: int) -> Tensor:
        return self._world.recv(torch.empty_like(other), worker, PAYLOAD_TAG).tensor

    def _receive(self, worker: int, numel: int, dtype: torch.dtype) -> Tensor:
        """Receive a vector; an empty one is not sent."""
        vector = torch.empty(numel, dtype=dtype)
        return self._world.recv(vector, worker, PAYLOAD_TAG).tensor if numel else vector

    def _send(self, worker: int, *parts: Tensor) -> None:
        for part in parts:
            self._world.send(part, worker, RESPONSE_TAG).wait()
