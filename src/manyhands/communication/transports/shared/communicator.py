"""One worker's communicator in a group that shares memory.

Data that is equal on all ranks (``allocate(common=True)``: parameters) exists once; other data (gradients) has a slot
per rank. Operations on such *symmetric* memory move as little as possible:

    reduce_scatter   barrier; every rank adds its own slice of all slots, in rank order
    all_gather       of common memory: a barrier
    all_reduce       barrier; every rank reduces its slice and writes it to all slots; barrier

Other tensors go through two staging buffers used in turn, which saves the last barrier: before a rank can write to a
buffer again, every other rank has arrived at the operation in between, and so has finished reading it.

Linux only. Results are bit-identical from run to run and to `threads` and `simulated` (rank order).

The file is long because each operation has two versions, for symmetric and for staged memory, which belong together.
"""

import contextlib
import functools
import gc
import math
import time
from collections.abc import Iterator, Sequence
from typing import ClassVar, NamedTuple

import torch
from torch import Tensor

from manyhands.communication.communicator import DONE, Board, Communicator, DeferredWork, Lock, Received, Work
from manyhands.communication.reduction import compute_slice_bounds, normalize_weights, reduce_into
from manyhands.communication.transports.shared import Shared, barrier, mutex
from manyhands.communication.transports.shared.barrier import LINE_WORDS, SharedBarrier, count_barrier_words
from manyhands.communication.transports.shared.board import SharedBoard, board_B
from manyhands.communication.transports.shared.mailbox import Mailbox, OutgoingMessage, bytes_needed
from manyhands.communication.transports.shared.segment import FIRST_REGION_B, PAGE_B, Region, Segment
from manyhands.communication.transports.shared.symmetric import SymmetricMemory, SymmetricTensor
from manyhands.errors import BadInput

#: Bytes of one staging buffer of one rank; larger tensors are split into chunks.
STAGING_B = 4 * 2**20
#: Up to this many bytes, every rank reduces the whole staged tensor itself, which saves a barrier.
ONE_SHOT_B = 16 * 1024
#: Bytes for each thread that are summed, scaled and copied at a time, so that they stay in the cache in between.
BLOCK_B = 256 * 1024
#: The distance of slots is this much more than whole pages. With equal offsets modulo the page size, a store to one
#: slot looks like a conflict with a load from another ("4K aliasing", Intel Optimization Manual).
SLOT_SHIFT_B = 21 * 64
_NAN = math.nan
_INFINITY = math.inf
#: Bits of an integer that a float64 holds exactly.
_RANKS_PER_MASK = 52


class _ControlLayout(NamedTuple):
    """Byte offsets within a group's control region."""

    exchange: int  # two alternating 64-bit words per rank, to send a number to all
    steps: int  # the training step of each rank, for error messages
    mailbox: int
    end: int

    @classmethod
    def for_size(cls, size: int) -> _ControlLayout:
        exchange = count_barrier_words(size) * 8
        steps = exchange + 2 * size * LINE_WORDS * 8
        mailbox = -(-(steps + size * 8) // PAGE_B) * PAGE_B
        return cls(exchange, steps, mailbox, mailbox + bytes_needed(size))


class SharedCommunicator(Communicator):
    """A communicator for processes on one host that exchange tensors through shared memory."""

    transport: ClassVar[str] = Shared.name
    shares_memory: ClassVar[bool] = Shared.shares_memory
    counts_moved_bytes: ClassVar[bool] = True

    def __init__(
        self,
        segment: Segment,
        control_offset: int,
        rank: int,
        size: int,
        *,
        timeout_s: float = 60.0,
        within: tuple[SharedCommunicator, Sequence[int]] | None = None,
    ) -> None:
        self._segment = segment
        self._within = within
        #: The world's rank of each rank of this group.
        self._names: Sequence[int] = range(size) if within is None else [within[0]._names[r] for r in within[1]]
        self._layout = _ControlLayout.for_size(size)
        self._control = segment.map(control_offset, self._layout.end)
        self._doubles = self._control.doubles()
        self._words = self._control.words()
        super().__init__(rank, size, timeout_s=timeout_s)
        self._enter = SharedBarrier(self._control, segment, rank, self._names, timeout_s=timeout_s)
        self._mailbox: Mailbox | None = None
        self._turn = 0  # which of the two exchange words is next
        self._staging_turn = 0
        self._symmetric: SymmetricMemory = SymmetricMemory(
            size, None if within is None else (within[0]._symmetric, within[1])
        )
        self._find = self._symmetric.find
        self._staging: Region | None = None
        self._staged_views: dict[int, list[Tensor]] = {}  # the last result of `_stage` in each turn

    @staticmethod
    def control_B(size: int) -> int:
        """Return the bytes of shared memory that ``size`` ranks need for their barrier and message buffers."""
        return _ControlLayout.for_size(size).end

    @staticmethod
    def read_step(segment: Segment, rank: int, size: int) -> int | None:
        """Return the training step that ``rank`` of the world published last; for a launcher whose worker has died."""
        layout = _ControlLayout.for_size(size)
        word = segment.map(FIRST_REGION_B, layout.mailbox).words()[layout.steps // 8 + rank]
        return word - 1 if word else None

    def fail(self) -> None:
        """Make peers that wait for this rank raise `PeerLost` at their next check."""
        self._segment.report_failure(self._names[self.rank])

    # -- state that others may see -----------------------------------------------------------------------------

    def _publish_step(self, step: int | None) -> None:
        self._words[self._layout.steps // 8 + self.rank] = 0 if step is None else step + 1

    def _synchronize(self, call: int) -> None:
        mailbox = self._mailbox
        self._enter(call, self.context.step, mailbox.progress if mailbox is not None else None)

    def _exchange(self, value: float | None, call: int) -> list[float | None]:
        """Gather a number from each rank with one barrier. None is sent as NaN, and NaN as infinity (also a veto)."""
        self._turn ^= 1
        base = self._layout.exchange // 8 + self._turn * self.size * LINE_WORDS
        doubles = self._doubles
        doubles[base + self.rank * LINE_WORDS] = _NAN if value is None else value if value == value else _INFINITY
        self._synchronize(call)
        numbers = doubles[base : base + self.size * LINE_WORDS : LINE_WORDS].tolist()
        return [None if x != x else x for x in numbers]

    # -- memory ------------------------------------------------------------------------------------------------

    def _allocate(self, numel: int, dtype: torch.dtype, common: bool) -> Tensor:
        used_B = max(numel * dtype.itemsize, 1)
        stride_B = 0 if common else -(-used_B // PAGE_B) * PAGE_B + SLOT_SHIFT_B
        total_B = used_B + stride_B * (self.size - 1)
        region = self._reserve(total_B, barrier.encode_allocation(numel, dtype, common=common))
        start = stride_B * self.rank
        self._symmetric.add(region, start, used_B, common=common, stride_B=stride_B)
        return region.tensor(start, numel, dtype)

    def _reserve(self, size_B: int, call: int) -> Region:
        return self._segment.map(self._reserve_and_broadcast(size_B, call), size_B)

    def _reserve_and_broadcast(self, size_B: int, call: int, *, leader: int = 0) -> int:
        """Reserve ``size_B`` bytes of the memory file on rank ``leader``, and return their offset on all ranks."""
        own = float(self._segment.reserve(size_B)) if self.rank == leader else None
        offset = self._exchange(own, call)[leader]
        assert offset is not None
        return int(offset)

    def locks(self, count: int) -> list[Lock]:
        """Create inter-process locks that survive their holder's death, in a new shared-memory region. Collective."""
        size_B = max(count, 1) * mutex.LINE_B
        region = self._reserve(size_B, barrier.encode_allocation(size_B))
        if self.rank == 0:
            for i in range(count):
                mutex.initialize(region.address + i * mutex.LINE_B)
        self._synchronize(barrier.encode_allocation(size_B))
        return [
            mutex.RobustMutex(region, i, self._names[self.rank], self.context, timeout_s=self.timeout_s)
            for i in range(count)
        ]

    def board(self) -> Board:
        """Create per-rank progress counters in a new shared-memory region. Collective."""
        size_B = board_B(self.size)
        region = self._reserve(size_B, barrier.encode_allocation(size_B))
        return SharedBoard(region, self._segment, self.rank, self._names, self.context, timeout_s=self.timeout_s)

    def mark(self) -> int:
        """Return the end offset of the shared memory reserved so far, as a marker for `release`. Collective."""
        if self._within is not None:
            raise BadInput("mark and release work only on the communicator of all ranks, not on a group.")
        return int(self._exchange(float(self._segment.end), barrier.MARK)[0] or 0)

    def release(self, mark: int) -> None:
        """Free the memory reserved since ``mark`` that lies beyond the last region still in use by any process."""
        if self._within is not None:
            raise BadInput("mark and release work only on the communicator of all ranks, not on a group.")
        super().release(mark)
        if self._staging is not None and self._staging.offset >= mark:
            self._staging = None
            self._staged_views.clear()
        # Keep only weak references while checking which regions are still used elsewhere.
        held = self._symmetric.detach_allocations(mark)
        end = self._segment.find_mapped_end(mark)
        if end > mark:
            gc.collect()
            end = self._segment.find_mapped_end(mark)
        end = max(int(e or 0) for e in self._exchange(float(end), barrier.RELEASE))
        self._symmetric.restore_allocations(held)
        if self.rank == 0:
            self._segment.truncate(end)
        self._synchronize(barrier.RELEASE)

    def is_common(self, x: Tensor) -> bool:
        symmetric = self._find(x)
        return symmetric is not None and symmetric.common

    def _stage(self, dtype: torch.dtype, numel: int, call: int) -> list[Tensor]:
        """Switch between the two shared staging buffers, and return each rank's buffer as a tensor of ``numel``
        elements.
        """
        if self._staging is None:
            self._staging = self._reserve(2 * self.size * (STAGING_B + SLOT_SHIFT_B), call)
        step_B = STAGING_B + SLOT_SHIFT_B
        self._staging_turn ^= 1
        last = self._staged_views.get(self._staging_turn)
        if last is None or last[0].dtype is not dtype or last[0].numel() != numel:
            base = self._staging_turn * self.size * step_B
            with torch.inference_mode(False):  # a later call may come from outside it
                last = [self._staging.tensor(base + p * step_B, numel, dtype) for p in range(self.size)]
            self._staged_views[self._staging_turn] = last
        return last

    # -- collectives -------------------------------------------------------------------------------------------

    def _locate(self, x: Tensor, operation: int, weight: float | None) -> tuple[SymmetricTensor | None, int]:
        """Return all ranks' views of ``x`` (None if it is not in shared memory) and the integer encoding this
        reduction.
        """
        symmetric = self._find(x)
        payload = barrier.encode_tensor(x) if symmetric is None else symmetric.payload
        return symmetric, operation + payload + (0 if weight is None else barrier.WEIGHTED)

    def _all_reduce(self, x: Tensor, weight: float | None) -> Work:
        t0 = time.perf_counter()
        waited = self._enter.wait_s
        symmetric, call = self._locate(x, barrier.ALL_REDUCE, weight)
        if symmetric is not None and symmetric.common:
            self._reduce_common(symmetric.slices[self.rank], weight, call)
            self._synchronize(call)
        elif symmetric is not None and x.numel() * x.element_size() > ONE_SHOT_B:
            factors = normalize_weights(self._exchange(weight, call))
            self._reduce_everywhere(symmetric.slices[self.rank], factors)
            self._synchronize(call)
        else:
            self._staged_all_reduce(x, weight, call)
        self._account(t0, waited)
        return DONE

    def _reduce_everywhere(self, parts: Sequence[Tensor], factors: list[float] | None) -> None:
        own_slice = parts[self.rank]
        if own_slice.nbytes > 2 * BLOCK_B and own_slice.nbytes > 2 * (block_B := BLOCK_B * torch.get_num_threads()):
            for block in zip(*(torch.split(part, block_B // part.element_size()) for part in parts), strict=True):
                self._reduce_everywhere(block, factors)
            return
        reduce_into(own_slice, parts, factors)
        for p, part in enumerate(parts):
            if p != self.rank:
                part.copy_(own_slice)
        self.counters.moved_B += (self.size - 1) * own_slice.nbytes

    def _reduce_common(self, parts: list[Tensor], weight: float | None, call: int) -> None:
        """Reduce this rank's slice of a tensor that all ranks share as one copy, so each contributes equal values."""
        factors = normalize_weights(self._exchange(weight, call))
        scratch = torch.empty_like(parts[0])  # a running sum would read itself
        reduce_into(scratch, parts, factors)
        parts[0].copy_(scratch)
        self.counters.moved_B += scratch.nbytes

    def _staged_all_reduce(self, x: Tensor, weight: float | None, call: int) -> None:
        chunk = STAGING_B // x.element_size()
        for at in range(0, max(x.numel(), 1), chunk):
            part = x if x.numel() <= chunk else x[at : at + chunk]
            stage = self._stage(x.dtype, part.numel(), call)
            stage[self.rank].copy_(part)
            self.counters.moved_B += part.nbytes
            factors = normalize_weights(self._exchange(weight, call))
            if part.nbytes <= ONE_SHOT_B:
                reduce_into(part, [s if p != self.rank else part for p, s in enumerate(stage)], factors)
            else:
                lo, hi = compute_slice_bounds(part.numel(), self.size)[self.rank]
                self._reduce_everywhere([s[lo:hi] for s in stage], factors)
                self._synchronize(call)
                part.copy_(stage[self.rank])

    def _reduce_scatter(self, x: Tensor, weight: float | None) -> None:
        t0 = time.perf_counter()
        waited = self._enter.wait_s
        symmetric, call = self._locate(x, barrier.REDUCE_SCATTER, weight)
        if symmetric is None:
            self._staged_all_reduce(x, weight, call)
        elif symmetric.common:
            self._reduce_common(symmetric.slices[self.rank], weight, call)
        else:
            factors = normalize_weights(self._exchange(weight, call))
            parts = symmetric.slices[self.rank]
            reduce_into(parts[self.rank], parts, factors)
        self._account(t0, waited)

    def _all_gather(self, x: Tensor, bounds: Sequence[tuple[int, int]]) -> Work:
        t0 = time.perf_counter()
        waited = self._enter.wait_s
        symmetric = self._find(x)
        call = barrier.ALL_GATHER + (barrier.encode_tensor(x) if symmetric is None else symmetric.payload)
        if symmetric is not None and symmetric.common:
            self._synchronize(call)
        elif symmetric is not None:
            self._synchronize(call)
            for p, (lo, hi) in enumerate(bounds):
                if p != self.rank and hi > lo:
                    x[lo:hi].copy_(symmetric.slots[p][lo:hi])
                    self.counters.moved_B += (hi - lo) * x.element_size()
            self._synchronize(call)
        else:
            self._staged_all_gather(x, bounds, call)
        self._account(t0, waited)
        return DONE

    def _staged_all_gather(self, x: Tensor, bounds: Sequence[tuple[int, int]], call: int) -> None:
        chunk = STAGING_B // x.element_size()
        longest = max(hi - lo for lo, hi in bounds)
        for at in range(0, max(longest, 1), chunk):
            stage = self._stage(x.dtype, min(chunk, longest - at), call)
            ranges = [(min(lo + at, hi), min(lo + at + chunk, hi)) for lo, hi in bounds]
            lo, hi = ranges[self.rank]
            stage[self.rank][: hi - lo].copy_(x[lo:hi])
            self.counters.moved_B += (hi - lo) * x.element_size()
            self._synchronize(call)
            for p, (lo, hi) in enumerate(ranges):
                if p != self.rank:
                    x[lo:hi].copy_(stage[p][: hi - lo])

    def _all_to_all(self, x: Tensor) -> Tensor:
        t0 = time.perf_counter()
        waited = self._enter.wait_s
        call = barrier.ALL_TO_ALL + barrier.encode_tensor(x)
        result = torch.empty_like(x)
        outgoing = x.view(self.size, -1)
        incoming = result.view(self.size, -1)
        chunk = max(STAGING_B // x.element_size() // self.size, 1)
        for at in range(0, max(outgoing.shape[1], 1), chunk):
            part = outgoing[:, at : at + chunk]
            stage = [s.view(self.size, -1) for s in self._stage(x.dtype, part.numel(), call)]
            stage[self.rank].copy_(part)
            self._synchronize(call)
            for p in range(self.size):
                incoming[p, at : at + chunk].copy_(stage[p][self.rank])
            self.counters.moved_B += part.nbytes
        self._account(t0, waited)
        return result

    def _broadcast(self, x: Tensor, root: int) -> Work:
        t0 = time.perf_counter()
        waited = self._enter.wait_s
        call = barrier.BROADCAST + barrier.encode_tensor(x) + barrier.ROOT * root
        if self.is_common(x):
            self._synchronize(call)
            self._account(t0, waited)
            return DONE
        chunk = STAGING_B // x.element_size()
        for at in range(0, max(x.numel(), 1), chunk):
            part = x[at : at + chunk]
            stage = self._stage(x.dtype, part.numel(), call)[root]
            if self.rank == root:
                stage.copy_(part)
                self.counters.moved_B += part.nbytes
            self._synchronize(call)
            if self.rank != root:
                part.copy_(stage)
        self._account(t0, waited)
        return DONE

    def _barrier(self) -> None:
        t0 = time.perf_counter()
        waited = self._enter.wait_s
        self._synchronize(barrier.BARRIER)
        self._account(t0, waited)

    def _account(self, t0: float, waited_before: float) -> None:
        counters = self.context.counters
        waited = self._enter.wait_s - waited_before
        counters.wait_s += waited
        counters.communicate_s += time.perf_counter() - t0 - waited

    # -- messages ----------------------------------------------------------------------------------------------

    @property
    def _mail(self) -> Mailbox:
        if self._mailbox is None:
            region = self._segment.map(self._control.offset + self._layout.mailbox, bytes_needed(self.size))
            self._mailbox = Mailbox(region, self._segment, self.rank, self._names, timeout_s=self.timeout_s)
        return self._mailbox

    def _send(self, x: Tensor, to: int, tag: int) -> Work:
        t0 = time.perf_counter()
        pending = self._mail.send(x, to, tag, self.step)
        self.counters.moved_B += x.nbytes
        self.counters.communicate_s += time.perf_counter() - t0
        return DONE if pending is None else DeferredWork(functools.partial(self._finish_send, pending))

    def _finish_send(self, message: OutgoingMessage) -> None:
        """Send the rest of a message that did not fit into the ring buffer at once."""
        with self._count_message_time(self._mail):
            self._mail.wait_until_sent(message, self.step)

    def _recv(self, like: Tensor, frm: int | None, tag: int) -> Received:
        mail = self._mail
        with self._count_message_time(mail):
            source = mail.recv(like, frm, tag, self.step)
        return Received(source, like)

    def _arrived(self, tag: int) -> bool:
        return self._mail.has_message(tag)

    @contextlib.contextmanager
    def _count_message_time(self, mail: Mailbox) -> Iterator[None]:
        """Split the block's duration into waiting and communication time, as the mailbox reports it, even on error."""
        t0 = time.perf_counter()
        waited = mail.wait_s
        try:
            yield
        finally:
            waited = mail.wait_s - waited
            self.counters.wait_s += waited
            self.counters.communicate_s += time.perf_counter() - t0 - waited

    # -- groups ------------------------------------------------------------------------------------------------

    def get_failed_ranks(self) -> list[int]:
        """Return the ranks that the launcher has marked as dead in the memory file."""
        return [p for p in range(self.size) if self._segment.is_dead(self._names[p])]

    def sync_failed_ranks(self) -> list[int]:
        """Return the same list of failed ranks on all survivors, by merging their lists at barriers that skip dead
        ranks.
        """
        if self.size == 1:
            return []
        with self._enter.skip_dead_ranks():
            self._synchronize(barrier.AGREE_ON_LOST)
            gone = self.get_failed_ranks()
            return [p for first in range(0, self.size, _RANKS_PER_MASK) for p in self._gather_dead_ranks(gone, first)]

    def _gather_dead_ranks(self, gone: Sequence[int], first: int) -> list[int]:
        """Return the ranks that any rank knows to be dead, among the `_RANKS_PER_MASK` ranks from ``first`` on.

        The numbers exchanged here are negative. A rank that has died meanwhile may have left a number of another
        exchange, which is not negative, or an older one of this kind, which names no living rank.
        """
        mask_of_gone = sum(1 << p - first for p in gone if first <= p < first + _RANKS_PER_MASK)
        numbers = self._exchange(float(-1 - mask_of_gone), barrier.AGREE_ON_LOST)
        masks = [int(-1 - x) for x in numbers if x is not None and -math.inf < x < 0]
        return [first + bit for bit in range(_RANKS_PER_MASK) if any(mask >> bit & 1 for mask in masks)]

    def exclude_ranks(self, lost: Sequence[int]) -> Communicator:
        """Create a group of the remaining ranks, as `split` does."""
        members = [p for p in range(self.size) if p not in lost]
        with self._enter.skip_dead_ranks():
            offset = self._reserve_and_broadcast(self.control_B(len(members)), barrier.WITHOUT, leader=members[0])
        group = self._group(offset, members)
        group.context = self.context
        return group

    def _split(self, color: int) -> Communicator:
        colors = [int(c or 0) for c in self._exchange(float(color), barrier.SPLIT)]
        members = [p for p in range(self.size) if colors[p] == color]
        offset = self._reserve_and_broadcast(self.control_B(len(members)), barrier.SPLIT, leader=members[0])
        return self._group(offset, members)

    def leave(self) -> None:
        """Make the peers that wait for this rank, now or later and in any group, raise `PeerLost`."""
        self._segment.report_dead(self._names[self.rank])

    def _alone(self) -> Communicator:
        return self._group(self._segment.reserve(self.control_B(1)), [self.rank])

    def _group(self, control_offset: int, members: list[int]) -> Communicator:
        rank = members.index(self.rank)
        size = len(members)
        within = (self, members)
        return SharedCommunicator(self._segment, control_offset, rank, size, timeout_s=self.timeout_s, within=within)
