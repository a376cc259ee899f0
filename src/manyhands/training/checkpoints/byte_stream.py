"""Send any amount of data between ranks in bounded chunks, so that a slow link neither times out nor fills memory.

The source announces each chunk to all ranks. So a deadline applies to one chunk, also on ranks that only wait.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any

import torch

from manyhands.communication.communicator import Communicator
from manyhands.launch.transfer.messages import decode, encode
from manyhands.parallel.strategies.common.step_sync import all_gather_rows
from manyhands.training.json_collectives import gather

#: The slowest link on which a chunk arrives within the communicator's timeout: 0.5 Mbit/s.
SLOWEST_LINK_Bps = 1 << 16
#: Each chunk costs a few round trips, so it should not be tiny.
MIN_CHUNK_B, MAX_CHUNK_B = 1 << 14, 1 << 24

_TAG = 7002
_LENGTH_B = 8

#: `gather`, or `gather_in_chunks`.
GatherFn = Callable[[Communicator, Any], list[Any] | None]


def get_chunk_B(comm: Communicator, targets: int = 1) -> int:
    """Return the size of the chunks that a rank sends to ``targets`` ranks at once."""
    return int(min(max(comm.timeout_s * SLOWEST_LINK_Bps / targets, MIN_CHUNK_B), MAX_CHUNK_B))


class ByteStream:
    """Moves the ``blocks`` of rank ``source`` to the ranks ``targets``, which `read` them. Other ranks' are ignored.

    All ranks create the stream and call `finish`, and use the communicator for nothing else in between.
    """

    def __init__(
        self, comm: Communicator, blocks: Iterable[bytes | memoryview], *, source: int, targets: Collection[int]
    ) -> None:
        self._comm = comm
        self._source = source
        self._targets = targets
        self._blocks = blocks
        self._unread = memoryview(b"")
        self._has_ended = False

    def read(self, size_B: int) -> Iterator[memoryview]:
        """Yield the next ``size_B`` bytes in pieces, or fewer if the stream ends. Only targets get any."""
        while size_B > 0 and (self._unread or not self._has_ended):
            if not self._unread:
                self._advance()
                continue
            piece, self._unread = self._unread[:size_B], self._unread[size_B:]
            size_B -= len(piece)
            yield piece

    def finish(self) -> None:
        """Complete the transfer, and drop what has not been read."""
        while not self._has_ended:
            self._advance()

    def _advance(self) -> None:
        comm = self._comm
        with comm.count_as("consensus"):
            if comm.rank == self._source:
                for chunk in _join_blocks(self._blocks, get_chunk_B(comm, len(self._targets))):
                    self._announce(len(chunk))
                    data = torch.frombuffer(chunk, dtype=torch.uint8)
                    for work in [comm.send(data, target, _TAG) for target in self._targets]:
                        work.wait()
            size_B = self._announce(0)
            self._has_ended = size_B == 0
            if size_B and comm.rank in self._targets:
                received = comm.recv(torch.empty(size_B, dtype=torch.uint8), self._source, _TAG)
                self._unread = received.tensor.numpy().data

    def _announce(self, size_B: int) -> int:
        length = torch.tensor([size_B])
        self._comm.broadcast(length, self._source).wait()
        return int(length)


def _join_blocks(blocks: Iterable[bytes | memoryview], chunk_B: int) -> Iterator[bytearray]:
    """Yield the bytes of ``blocks`` in chunks of ``chunk_B``; the last one may be shorter."""
    chunk = bytearray()
    for block in blocks:
        rest = memoryview(block)
        while rest:
            room_B = chunk_B - len(chunk)
            chunk += rest[:room_B]
            rest = rest[room_B:]
            if len(chunk) == chunk_B:
                yield chunk
                chunk = bytearray()
    if chunk:
        yield chunk


def stream_values(comm: Communicator, values: Iterable[Any], *, source: int, target: int) -> Iterator[Any]:
    """Yield the ``values`` of rank ``source`` on rank ``target``, one at a time. All ranks have to exhaust it."""

    def encode_blocks() -> Iterator[bytes]:
        for data in map(encode, values):
            yield len(data).to_bytes(_LENGTH_B, "little")
            yield data

    stream = ByteStream(comm, encode_blocks(), source=source, targets=[target])
    while length := b"".join(stream.read(_LENGTH_B)):
        yield decode(b"".join(stream.read(int.from_bytes(length, "little"))))


def gather_in_chunks(comm: Communicator, value: Any) -> list[Any] | None:
    """Do as `gather`, for values that may take longer than the timeout to arrive. Collective."""
    with comm.count_as("consensus"):
        total_B = int(all_gather_rows(torch.tensor([len(encode(value)) if comm.rank else 0]), comm).sum())
    if total_B <= MIN_CHUNK_B * comm.size:  # fewer round trips
        return gather(comm, value)
    others = [x for source in range(1, comm.size) for x in stream_values(comm, [value], source=source, target=0)]
    return [value, *others] if comm.rank == 0 else None
