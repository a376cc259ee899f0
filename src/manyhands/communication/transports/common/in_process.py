"""Communicators of ranks that are threads of one process.

A collective is a `CollectiveEvent`: every rank brings its tensor, the last one to arrive moves the data for all,
and then all continue. A message is a copy in the receiver's mailbox. Both are *events*. How a rank waits
until an event is due depends on its `World`, so `single`, `threads` and `simulated` share all code that touches data.
"""

import itertools
from collections.abc import Callable, Sequence
from typing import Any, ClassVar

import torch
from torch import Tensor

from manyhands._internal.torch_compat.tensors import storage_id
from manyhands.communication.communicator import DONE, Board, Communicator, Lock, Received, Work
from manyhands.communication.reduction import compute_slice_bounds, normalize_weights, reduce_into
from manyhands.communication.topology import format_ranks
from manyhands.communication.transports.common.events import (
    AllCountersEvent,
    AnyCounterEvent,
    BoardState,
    CollectiveEvent,
    CommOperation,
    ElapsedTimeEvent,
    LockEvent,
    LockState,
    QueuedMessage,
    RankGroup,
    ReceiveEvent,
    format_payload,
)
from manyhands.communication.transports.common.world import World
from manyhands.errors import CommunicationError

#: From this many ranks on, the whole vector is reduced or gathered once and then copied: P calls instead of P².
MIN_RANKS_FOR_SINGLE_PASS = 4


class InProcessCommunicator(Communicator):
    """One rank's communicator in a group whose ranks are threads of this process."""

    shares_memory: ClassVar[bool] = True
    counts_moved_bytes: ClassVar[bool] = True

    def __init__(self, world: World[InProcessCommunicator], group: RankGroup, index: int) -> None:
        super().__init__(index, len(group.members), timeout_s=world.timeout_s)
        self.world = world
        self.group = group
        self.world_rank = group.members[index]

    def fail(self) -> None:
        """Make peers that wait raise `PeerLost` now, and the others at their next operation."""
        self.world.abort(self.world_rank, f"rank {self.world_rank} reported its failure")

    # -- collectives -----------------------------------------------------------------------------------------------

    def _allocate(self, numel: int, dtype: torch.dtype, common: bool) -> Tensor:
        world = self.world

        def make(offers: list[None]) -> list[Tensor]:
            if not common:
                return [world.zeros(numel, dtype) for _ in offers]
            memory = world.zeros(numel, dtype)
            world.common[storage_id(memory)] = memory, frozenset(self.group.members)
            return [memory for _ in offers]

        result: Tensor = self._run_collective("allocate", None, None, make, "common" if common else "", numel, dtype)
        return result

    def is_common(self, x: Tensor) -> bool:
        entry = self.world.common.get(storage_id(x))
        return entry is not None and entry[1].issuperset(self.group.members)

    def _all_reduce(self, x: Tensor, weight: float | None) -> Work:
        self._reduce("all_reduce", all_reduce, x, weight)
        self.counters.moved_B += x.nbytes
        return DONE

    def _reduce_scatter(self, x: Tensor, weight: float | None) -> None:
        self._reduce("reduce_scatter", reduce_scatter, x, weight)
        self.counters.moved_B += x.nbytes // self.size

    def _reduce(self, name: str, move: Callable[..., None], x: Tensor, weight: float | None) -> None:
        """Run a reduction that calls ``move`` with the tensors and the weights of all ranks."""
        detail = "" if weight is None else "weighted"
        self._run_collective(
            name, x, (x, weight), lambda offers: move([t for t, _ in offers], [w for _, w in offers]), detail
        )

    def _all_gather(self, x: Tensor, bounds: Sequence[tuple[int, int]]) -> Work:
        spans = tuple((lo, hi) for lo, hi in bounds)
        self._run_collective("all_gather", x, x, lambda parts: all_gather(parts, spans), spans)
        if not self.is_common(x):
            others = sum(hi - lo for i, (lo, hi) in enumerate(spans) if i != self.rank)
            self.counters.moved_B += others * x.element_size()
        return DONE

    def _all_to_all(self, x: Tensor) -> Tensor:
        result: Tensor = self._run_collective("all_to_all", x, x, all_to_all)
        self.counters.moved_B += x.nbytes // self.size * (self.size - 1)
        return result

    def _broadcast(self, x: Tensor, root: int) -> Work:
        self._run_collective("broadcast", x, x, lambda parts: broadcast(parts, root), f"from rank {root}", root=root)
        if self.rank != root and not self.is_common(x):
            self.counters.moved_B += x.nbytes
        return DONE

    def _barrier(self) -> None:
        self._run_collective("barrier", None, None, lambda offers: None)

    def _split(self, color: int) -> Communicator:
        members = self.group.members

        def make(colors: list[int]) -> list[tuple[RankGroup, int]]:
            groups = {}
            for c in set(colors):
                chosen = tuple(r for r, own in zip(members, colors, strict=True) if own == c)
                groups[c] = RankGroup(chosen, f" of {format_ranks(chosen)}")
            return [(groups[c], groups[c].members.index(r)) for r, c in zip(members, colors, strict=True)]

        group, index = self._run_collective("split", None, color, make)
        return self.world.join(group, index)

    def _alone(self) -> Communicator:
        return self.world.join(RankGroup((self.world_rank,), f" of {format_ranks([self.world_rank])}"), 0)

    # -- common memory ---------------------------------------------------------------------------------------------

    def locks(self, count: int) -> list[Lock]:
        """Create locks that ranks acquire in the order of their requests."""
        shared = self.make_once(lambda: [LockState(f"lock {i}") for i in range(count)], "locks", count)
        return [self._lock(turns) for turns in shared]

    def board(self) -> Board:
        """Create per-rank progress counters in this process's memory that record when they last changed. Collective."""
        return self._board(self.make_once(lambda: BoardState(self.size), "board"))

    def make_once(self, make: Callable[[], object], what: str, count: int | None = None) -> Any:
        """Create one object that all ranks of the group share. Collective."""
        return self._run_collective("allocate", None, None, lambda _: [make()] * self.size, what, count)

    def _lock(self, turns: LockState) -> Lock:
        return InProcessLock(self, turns)

    def _board(self, counters: BoardState) -> Board:
        return InProcessBoard(self, counters)

    def _access(self, operation: str, x: Tensor, at: int) -> None:
        world = self.world
        me = self.world_rank
        priced = CommOperation(
            operation, x.nbytes, 2, (me,), me, self.group.members[at % self.size], True, self.context.purpose
        )
        with _OperationTimer(self, operation):
            with world.exclusive():
                ends, cost_s = world.charge(priced, (me,))
            world.wait(self, ElapsedTimeEvent(ends, operation, cost_s))
        self.counters.moved_B += x.nbytes

    # -- messages --------------------------------------------------------------------------------------------------

    def _send(self, x: Tensor, to: int, tag: int) -> Work:
        world = self.world
        group = self.group
        destination = group.members[to]
        ranks = self.world_rank, destination
        operation = CommOperation("send", x.nbytes, 2, ranks, *ranks, self.is_common(x), self.context.purpose)
        with _OperationTimer(self, f"send(to rank {destination}, tag {tag})"):
            copy = x.detach().clone()
            with world.exclusive():
                at, cost_s = world.charge(operation, (self.world_rank,))
                group.mailboxes[to][self.rank, tag].append(QueuedMessage(at, self.rank, copy))
                world.wake((destination,))
            world.wait(self, ElapsedTimeEvent(at, "send", cost_s))
        self.counters.moved_B += x.nbytes
        return DONE

    def _recv(self, like: Tensor, frm: int | None, tag: int) -> Received:
        receive = ReceiveEvent(self.group, self.rank, frm, tag)
        with _OperationTimer(self, str(receive)):
            self.world.wait(self, receive)
            with self.world.exclusive():
                _, source, tensor = receive.take()
            if tensor.shape != like.shape or tensor.dtype != like.dtype:
                raise CommunicationError(
                    f"rank {self.world_rank} in {receive} expects {format_payload(like.numel(), like.dtype)}, but rank "
                    f"{self.group.members[source]} sent {format_payload(tensor.numel(), tensor.dtype)}: the receiving "
                    "tensor must have the length and dtype of the message"
                )
            with torch.no_grad():
                like.copy_(tensor)
        return Received(source, like)

    def _arrived(self, tag: int) -> bool:
        with self.world.exclusive():
            return ReceiveEvent(self.group, self.rank, None, tag).get_ready_time() is not None

    # -- synchronizing ---------------------------------------------------------------------------------------------

    def _run_collective(
        self,
        name: str,
        x: Tensor | None,
        offer: object,
        move: Callable[[list[Any]], Any],
        detail: object = "",
        numel: int | None = None,
        dtype: torch.dtype | None = None,
        *,
        root: int | None = None,
    ) -> Any:
        """Run a collective and return this rank's result; the last to arrive calls ``move`` on all ranks' inputs."""
        world = self.world
        group = self.group
        if x is None:
            payload_B = 0
            common = False
        else:
            numel = x.numel()
            dtype = x.dtype
            payload_B = x.nbytes
            common = self.is_common(x)
        source = None if root is None else group.members[root]
        half = name == "all_reduce" and x is not None and x.element_size() == 2
        purpose = self.context.purpose
        operation = CommOperation(name, payload_B, self.size, group.members, source, None, common, purpose, half)
        with _OperationTimer(self, name):
            with world.exclusive():
                meeting = group.join(self.rank, operation, (name, numel, dtype, detail), offer)
                complete = len(meeting.offers) == self.size
                if meeting.error is not None:
                    meeting.at = world.now(self.world_rank)
                    world.wake(group.members)
            if meeting.error is None:
                if complete:
                    self._complete_collective(meeting, move)
                world.wait(self, meeting)
        if meeting.error is not None:
            raise CommunicationError(meeting.error)
        if meeting.raised is not None:
            raise _copy_error(meeting.raised)
        return None if meeting.results is None else meeting.results[self.rank]

    def _complete_collective(self, meeting: CollectiveEvent, move: Callable[[list[Any]], Any]) -> None:
        world = self.world
        group = self.group
        try:
            # Outside `exclusive`, so that ranks of other groups can continue. All ranks of this group are here.
            with torch.no_grad():
                meeting.results = move([meeting.offers[i] for i in range(self.size)])
        except Exception as e:
            meeting.raised = e
        with world.exclusive():
            meeting.at, meeting.cost_s = world.charge(meeting.operation, group.members)
            group.meeting = None
            world.wake(group.members)


class _OperationTimer:
    """A context manager that records its duration, less waiting, as communication time; it raises if the run is
    aborted.

    A class, because a generator takes twice as long.
    """

    __slots__ = ("_begun", "_comm", "_doing", "_waited")

    def __init__(self, comm: InProcessCommunicator, doing: str) -> None:
        self._comm = comm
        self._doing = doing

    def __enter__(self) -> None:
        comm = self._comm
        if comm.world.failure is not None:
            raise comm.world.make_abort_error(comm, self._doing)
        comm.world.settle(comm)
        self._begun = comm.world.now(comm.world_rank)
        self._waited = comm.context.counters.wait_s

    def __exit__(self, *_: object) -> None:
        comm = self._comm
        counters = comm.context.counters
        counters.communicate_s += comm.world.now(comm.world_rank) - self._begun - (counters.wait_s - self._waited)


class InProcessBoard:
    """One rank's handle on the progress counters (`Board`) shared by ranks that are threads of one process."""

    def __init__(self, comm: InProcessCommunicator, counters: BoardState) -> None:
        self._comm = comm
        self._counters = counters

    def post(self, value: int) -> None:
        comm = self._comm
        comm.world.settle(comm)
        with comm.world.exclusive():
            counters = self._counters
            if counters.post(comm.rank, value, comm.world.now(comm.world_rank)) and counters.waiting:
                comm.world.wake(sorted(counters.waiting))

    def read(self) -> list[int]:
        return list(self._counters.values)

    def wait(self, least: int, doing: str, *, rank: int | None = None) -> int:
        comm = self._comm
        self._wait_for(AllCountersEvent(self._counters, comm.group.members, least, doing, me=comm.rank, only=rank))
        return self._counters.least

    def wait_for_one(self, least: int, doing: str) -> None:
        comm = self._comm
        self._wait_for(AnyCounterEvent(self._counters, comm.group.members, least, doing, me=comm.rank))

    def _wait_for(self, event: AllCountersEvent) -> None:
        comm = self._comm
        counters = self._counters
        with _OperationTimer(comm, event.doing):
            with comm.world.exclusive():
                counters.careful += event.careful
                counters.waiting.add(comm.world_rank)
            try:
                comm.world.wait(comm, event)
            finally:
                with comm.world.exclusive():
                    counters.careful -= event.careful
                    counters.waiting.discard(comm.world_rank)


class InProcessLock:
    """One rank's handle on a first-come, first-served lock shared by ranks that are threads of one process."""

    def __init__(self, comm: InProcessCommunicator, turns: LockState) -> None:
        self._comm = comm
        self._turns = turns
        self._turn = LockEvent(turns, comm.rank, comm.world_rank)
        self.lost: list[int] = []  # a thread's death ends the world

    def __enter__(self) -> None:
        comm = self._comm
        turns = self._turns
        comm.world.settle(comm)
        with comm.world.exclusive():
            turns.queue.append(self._turn.me)
            free = len(turns.queue) == 1 and turns.free_at <= comm.world.now(comm.world_rank)
        if not free or comm.world.failure is not None:
            with _OperationTimer(comm, turns.label):
                comm.world.wait(comm, self._turn)

    def __exit__(self, *_: object) -> None:
        world = self._comm.world
        turns = self._turns
        with world.exclusive():
            turns.queue.popleft()
            turns.free_at = world.now(self._comm.world_rank)
            if turns.queue:
                turns.free_at += world.lock_wakeup_s
                world.wake([turns.queue[0][1]])


def _copy_error(e: Exception) -> Exception:
    """Copy ``e``: an error in a collective concerns all ranks, and each thread must raise its own instance."""
    copy = type(e).__new__(type(e))
    copy.__dict__.update(e.__dict__)
    copy.args = e.args
    return copy


# -- exchange ----------------------------------------------------------------------------------------------------------
# The data movement of each collective, for ranks whose tensors all live in one process.
#
# These pure functions take the ranks' tensors, in rank order, and fill them. Nothing here waits or knows about ranks:
# the last rank to arrive calls one of these functions for all. Sums use `reduction`, so they are
# bit-equal with every other transport that reduces by itself. Tensors on the meta device have no values and stay
# unchanged.


def all_reduce(parts: Sequence[Tensor], weights: Sequence[float | None]) -> None:
    """Set every rank's tensor to the sum (or weighted mean) of all, computed in the first tensor and then copied."""
    factors = normalize_weights(weights)
    if parts[0].is_meta:
        return
    _reduce(parts[0], parts, factors)
    for part in parts[1:]:
        _copy(part, parts[0])


def reduce_scatter(parts: Sequence[Tensor], weights: Sequence[float | None]) -> None:
    """Set slice p of rank p's tensor to that slice's sum (or weighted mean) over all ranks; keep the rest as it is."""
    factors = normalize_weights(weights)
    if parts[0].is_meta:
        return
    bounds = compute_slice_bounds(parts[0].numel(), len(parts))
    if len(parts) < MIN_RANKS_FOR_SINGLE_PASS:
        for part, (lo, hi) in zip(parts, bounds, strict=True):
            _reduce(part[lo:hi], [p[lo:hi] for p in parts], factors)
        return
    total = torch.empty_like(parts[0])
    reduce_into(total, parts, factors)
    for part, (lo, hi) in zip(parts, bounds, strict=True):
        part[lo:hi] = total[lo:hi]


def all_gather(parts: Sequence[Tensor], bounds: Sequence[tuple[int, int]]) -> None:
    """Copy the slice ``bounds[p]`` of each rank p's tensor into all ranks' tensors; leave other elements unchanged."""
    if parts[0].is_meta or all(_is_same_memory(part, parts[0]) for part in parts):
        return
    if len(parts) >= MIN_RANKS_FOR_SINGLE_PASS and all(a[1] == b[0] for a, b in itertools.pairwise(bounds)):
        first, last = bounds[0][0], bounds[-1][1]
        whole = torch.cat([part[lo:hi] for part, (lo, hi) in zip(parts, bounds, strict=True)])
        for part in parts:
            part[first:last] = whole
        return
    for source, (lo, hi) in zip(parts, bounds, strict=True):
        for part in parts:
            _copy(part[lo:hi], source[lo:hi])


def all_to_all(parts: Sequence[Tensor]) -> list[Tensor]:
    """Return each rank's all-to-all result: chunk p of rank q's result is chunk q of rank p's input tensor."""
    if parts[0].is_meta:
        return list(parts)
    shape = len(parts), parts[0].numel() // len(parts)
    results = [torch.empty_like(part) for part in parts]
    for q, result in enumerate(results):
        for chunk, part in zip(result.view(shape), parts, strict=True):
            chunk.copy_(part.view(shape)[q])
    return results


def broadcast(parts: Sequence[Tensor], root: int) -> None:
    """Copy the root rank's tensor into every rank's tensor."""
    if parts[0].is_meta:
        return
    for part in parts:
        _copy(part, parts[root])


def _reduce(out: Tensor, parts: Sequence[Tensor], factors: Sequence[float] | None) -> None:
    # Several ranks may pass the same common memory; a running sum would then read itself.
    if sum(_is_same_memory(out, part) for part in parts) > 1:
        scratch = torch.empty_like(out)
        reduce_into(scratch, parts, factors)
        out.copy_(scratch)
    else:
        reduce_into(out, parts, factors)


def _copy(to: Tensor, frm: Tensor) -> None:
    if not _is_same_memory(to, frm):
        to.copy_(frm)


def _is_same_memory(a: Tensor, b: Tensor) -> bool:
    return a.data_ptr() == b.data_ptr()
