"""Messages through shared memory: one ring buffer per (sender, receiver), and one futex ("bell") per rank.

Each ring has one writer and one reader, so two counters are enough and nothing is locked:

    sender:    copy bytes in;  tail ← tail + n;  ring the receiver's bell
    receiver:  copy bytes out; head ← head + n;  ring the sender's bell (there is room again)

A message is a header (tag, length) and its bytes; one larger than the ring streams through it. Sending never blocks:
the part that does not fit stays with the sender and is sent while the sender waits for anything (`progress`). So two
ranks that both send first and receive afterwards do not deadlock.

A killed rank leaves complete messages, which are received, and perhaps the beginning of one, which is not. A rank that
waits for the rest, or for room in a ring that is no longer emptied, gets `PeerLost`.
"""

import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor

from manyhands._internal.host import cpus, futex
from manyhands.communication.communicator import make_length_error
from manyhands.communication.transports.shared.barrier import LINE_WORDS, POLL_INTERVAL_S, SPIN_S
from manyhands.communication.transports.shared.segment import Region, Segment
from manyhands.errors import DeadlineExceeded, PeerLost

HEADER_B = 16
RING_HEADER_B = 2 * LINE_WORDS * 8


def ring_B(size: int) -> int:
    """Return the capacity of one message ring buffer: 256 KiB for up to 16 ranks, else 64 KiB, as each pair has one."""
    return 256 * 1024 if size <= 16 else 64 * 1024


def bytes_needed(size: int) -> int:
    """Return the bytes of shared memory for a group's messages: a futex per rank and a ring buffer per ordered pair."""
    return size * LINE_WORDS * 8 + size * size * (RING_HEADER_B + ring_B(size))


@dataclass
class OutgoingMessage:
    """A point-to-point message that is being written to a shared-memory ring buffer."""

    to: int
    header: bytes
    body: memoryview
    sent: int = 0  # bytes, including the header


@dataclass
class _IncomingMessage:
    """A point-to-point message that is being read from a shared-memory ring buffer."""

    tag: int
    body: Tensor
    filled: int = 0


@dataclass
class _Inbox:
    """Messages from one rank that no `recv` has taken yet, oldest first, and the one still arriving."""

    complete: deque[tuple[int, Tensor]] = field(default_factory=deque)
    arriving: _IncomingMessage | None = None
    header: bytearray = field(default_factory=bytearray)


class Mailbox:
    """One rank's endpoint for messages through shared-memory ring buffers; ``names`` are the members' world ranks."""

    def __init__(self, region: Region, segment: Segment, rank: int, names: Sequence[int], *, timeout_s: float) -> None:
        self.rank, self.size, self.timeout_s = rank, (size := len(names)), timeout_s
        self._names = names
        self._served = size - 1  # sender of the last message taken by a receive from any rank
        self.wait_s = 0.0
        self._segment = segment
        self._words = region.words()
        self._bytes = memoryview(region.memory)
        self._capacity = ring_B(size)
        self._rings_B = size * LINE_WORDS * 8
        self._region = region
        self._outgoing: dict[int, deque[OutgoingMessage]] = {}
        self._boxes = [_Inbox() for _ in range(size)]
        self._spins = size <= cpus.count_usable_cores()

    # -- sending ---------------------------------------------------------------------------------------------------

    def send(self, x: Tensor, to: int, tag: int, step: int | None) -> OutgoingMessage | None:
        """Start sending a tensor; return None if it fit into the ring buffer, else a message for `wait_until_sent`."""
        if self._segment.is_dead(self._names[to]):
            raise PeerLost(self._names[self.rank], self._names[to], step, "send")
        body = x.view(torch.uint8).numpy().data if x.numel() else memoryview(b"")
        header = tag.to_bytes(8, "little", signed=True) + len(body).to_bytes(8, "little")
        message = OutgoingMessage(to, header, body)
        queue = self._outgoing.setdefault(to, deque())
        queue.append(message)
        self._push(to, queue)
        return message if message.sent < HEADER_B + len(body) else None

    def progress(self) -> bool:
        """Copy as much pending outgoing data as fits into the ring buffers; return whether any remains unsent."""
        for to, queue in list(self._outgoing.items()):
            if queue:
                self._push(to, queue)
        return any(self._outgoing.values())

    def wait_until_sent(self, message: OutgoingMessage, step: int | None) -> None:
        """Block until all of ``message`` is in the ring, so that its tensor may be changed again."""
        total = HEADER_B + len(message.body)

        def sent() -> bool:
            self.progress()
            return message.sent >= total

        if not sent():
            try:
                self._wait(sent, f"rank {self._names[message.to]} to receive", "send", step, (message.to,))
            except PeerLost:
                self._outgoing[message.to].clear()  # otherwise every later wait would try to send it
                raise

    def _push(self, to: int, queue: deque[OutgoingMessage]) -> None:
        base = self._get_ring_offset(self.rank, to)
        words = self._words
        head = base // 8
        tail = base // 8 + LINE_WORDS
        moved = False
        while queue:
            message = queue[0]
            total = HEADER_B + len(message.body)
            room = self._capacity - (words[tail] - words[head])
            while message.sent < total and room:
                source = message.header if message.sent < HEADER_B else message.body
                at = message.sent if message.sent < HEADER_B else message.sent - HEADER_B
                position = words[tail] % self._capacity
                n = min(len(source) - at, room, self._capacity - position)
                start = base + RING_HEADER_B + position
                self._bytes[start : start + n] = memoryview(source)[at : at + n].cast("B")
                words[tail] = words[tail] + n
                message.sent += n
                room -= n
                moved = True
            if message.sent < total:
                break
            queue.popleft()
        if moved:
            self._notify(to)

    # -- receiving -------------------------------------------------------------------------------------------------

    def recv(self, like: Tensor, frm: int | None, tag: int, step: int | None) -> int:
        """Fill ``like`` with the oldest message with ``tag`` from ``frm``; return the sender.

        If ``frm`` is None, senders are served round-robin,
        beginning after the one served last, so that none starves.
        """
        first = self._served + 1
        sources = (*range(first, self.size), *range(first)) if frm is None else (frm,)
        messages: list[tuple[int, Tensor]] = []

        def arrived() -> bool:
            self.progress()
            for source in sources:
                self._pull(source)
                box = self._boxes[source].complete
                for i, (t, body) in enumerate(box):
                    if t == tag:
                        del box[i]
                        messages.append((source, body))
                        return True
            return False

        if not arrived():
            sender = "anyone" if frm is None else f"rank {self._names[frm]}"
            others = [p for p in sources if p != self.rank]
            self._wait(arrived, sender, f"recv(from {sender}, tag {tag})", step, others)
        source, body = messages[0]
        if frm is None:
            self._served = source
        if body.numel() != like.nbytes:
            raise make_length_error(self._names[self.rank], self._names[source], tag, body.numel(), like)
        if like.numel():
            like.copy_(body.view(like.dtype))
        return source

    def has_message(self, tag: int) -> bool:
        """Return whether a complete message with ``tag`` has arrived from any rank."""
        self.progress()
        for source in range(self.size):
            self._pull(source)
        return any(t == tag for box in self._boxes for t, _ in box.complete)

    def _pull(self, source: int) -> None:
        base = self._get_ring_offset(source, self.rank)
        words = self._words
        head = base // 8
        tail = base // 8 + LINE_WORDS
        box = self._boxes[source]
        moved = False
        while (available := words[tail] - words[head]) > 0:
            position = words[head] % self._capacity
            start = base + RING_HEADER_B + position
            n = min(available, self._capacity - position)
            if box.arriving is None:
                n = min(n, HEADER_B - len(box.header))
                box.header += self._bytes[start : start + n]
                if len(box.header) == HEADER_B:
                    tag = int.from_bytes(box.header[:8], "little", signed=True)
                    length = int.from_bytes(box.header[8:], "little")
                    box.arriving = _IncomingMessage(tag, torch.empty(length, dtype=torch.uint8))
                    box.header.clear()
            else:
                incoming = box.arriving
                n = min(n, incoming.body.numel() - incoming.filled)
                incoming.body[incoming.filled : incoming.filled + n] = self._region.bytes[start : start + n]
                incoming.filled += n
            words[head] = words[head] + n
            moved = True
            if box.arriving is not None and box.arriving.filled == box.arriving.body.numel():
                box.complete.append((box.arriving.tag, box.arriving.body))
                box.arriving = None
        if moved:
            self._notify(source)

    # -- waiting ---------------------------------------------------------------------------------------------------

    def _get_ring_offset(self, source: int, to: int) -> int:
        return self._rings_B + (source * self.size + to) * (RING_HEADER_B + self._capacity)

    def _notify(self, rank: int) -> None:
        if rank != self.rank:
            # Two ranks may ring at the same time and count as one; the receiver wakes all the same, and checks every
            # few ms anyway.
            self._words[rank * LINE_WORDS] = (self._words[rank * LINE_WORDS] + 1) & 0xFFFFFFFF
            futex.wake(self._region.address + rank * LINE_WORDS * 8)

    def _wait(self, ready: Callable[[], bool], who: str, doing: str, step: int | None, ranks: Sequence[int]) -> None:
        """Block until ``ready()`` is true; raise if all ``ranks`` are dead, a peer has failed, or on timeout."""
        clock = time.perf_counter
        t0 = clock()
        nap = 0.001
        bell = self.rank * LINE_WORDS
        while True:
            seen = self._words[bell]
            gone = bool(ranks) and all(
                self._segment.is_dead(self._names[p]) for p in ranks
            )  # read before the last check
            futex.fence()
            if ready():
                break
            if gone:
                self.wait_s += clock() - t0
                raise PeerLost(self._names[self.rank], self._names[ranks[0]], step, doing)
            failed = self._segment.failed
            me = self._names[self.rank]
            elapsed = clock() - t0
            if failed is not None and failed != me:
                self.wait_s += elapsed
                raise PeerLost(me, failed, step, doing)
            if elapsed > self.timeout_s:
                self.wait_s += elapsed
                raise DeadlineExceeded(me, who, step, elapsed, doing)
            if self._spins and elapsed < SPIN_S:
                continue
            futex.wait(self._region.address + bell * 8, seen, nap)
            nap = min(2 * nap, POLL_INTERVAL_S)
        self.wait_s += clock() - t0
