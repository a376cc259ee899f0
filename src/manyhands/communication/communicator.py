"""The interface of every transport: collectives, messages and shared memory, with each operation counted.

A transport subclasses `Communicator` and implements the underscored methods. Checking arguments, counting bytes and
naming the operation in error messages are done here, once.

The module counting.py defines what is counted, and for which purpose. This file is long because it holds all
that a strategy, a partitioned model or a benchmark may ask of a transport.

Bytes are counted under one reference algorithm, whatever the transport does. Averages are weighted, because shares
differ; an infinite weight raises on all ranks in the same step.
"""

import contextlib
import itertools
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import ClassVar, Protocol

import torch
from torch import Tensor

from manyhands.communication.counting import CommContext, CommCounters, compute_reference_bytes
from manyhands.communication.reduction import check_veto, compute_slice_bounds
from manyhands.communication.topology import Mesh
from manyhands.errors import BadInput, CommunicationError

#: Dtypes that can be summed. Gather, broadcast and messages take every dtype that the transport's library knows.
SUMMABLE_DTYPES = (torch.float32, torch.float64, torch.float16, torch.bfloat16, torch.int64)

#: The counter on a `Board` of a rank that has died: higher than any real counter.
FAILED_RANK_COUNTER = 2**62


class Work(Protocol):
    """A handle on an asynchronous communication operation; `wait` blocks until it ends, and raises its error if any."""

    def wait(self) -> None:
        """Block until the operation has finished."""


class Lock(Protocol):
    """A mutex shared by all ranks, used as a context manager. If acquiring it times out, the error names the holder."""

    #: Ranks known to have died while they held it: this rank took the lock after them.
    lost: list[int]

    def __enter__(self) -> None: ...

    def __exit__(self, *_: object) -> None: ...


#: Takes this rank's row, and returns the concatenated rows of all ranks, which have equal lengths. Collective.
GatherRows = Callable[[bytes], bytes]


class ProgressCounters(Protocol):
    """One increasing progress counter per rank, which all ranks can read. An update may become visible with a delay,
    but at the latest when the updating rank has called `read`.
    """

    def post(self, value: int) -> None:
        """Set this rank's counter."""

    def read(self) -> list[int]:
        """Return all counters, in rank order."""


class Board(ProgressCounters, Protocol):
    """Per-rank progress counters whose updates all ranks see immediately, and on which a rank can block."""

    def wait(self, least: int, doing: str, *, rank: int | None = None) -> int:
        """Block until the counter of every other rank (or only of ``rank``) reaches ``least``; return the lowest
        counter.

        The deadline's message names the ranks that are behind.
        """

    def wait_for_one(self, least: int, doing: str) -> None:
        """Block until at least one rank's progress counter reaches ``least``."""


class Relay(Protocol):
    """Carries each rank's newest short message to rank 0, beside the collectives and without being counted.

    It is meant for one background thread of each rank. A message may be replaced by the next before it is collected.
    """

    def post(self, message: bytes) -> None:
        """Send a message of this rank without waiting for rank 0."""

    def flush(self) -> None:
        """Block until the last message has left this rank."""

    def collect(self) -> dict[int, bytes]:
        """On rank 0, return the newest message of each rank that has posted one."""


#: The position of a part in a window, in bytes from the window's beginning; for a matrix, the position of each row.
WindowOffset = int | Tensor


class OneSidedWindow(Protocol):
    """Memory of each rank that the others read and write without its help (one-sided communication).

    When a call returns, all ranks see what it moved. The caller uses locks to decide who may write when.
    """

    def get(self, frm: int, *parts: tuple[WindowOffset, Tensor]) -> None:
        """Read from rank ``frm``'s window into local tensors, given as (byte offset, tensor) pairs."""

    def put(self, to: int, *parts: tuple[WindowOffset, Tensor]) -> None:
        """Write local tensors, given as (byte offset, tensor) pairs, into rank ``to``'s window."""


class CompletedWork:
    """The `Work` of an operation that had finished when the call returned."""

    def wait(self) -> None:
        return


DONE = CompletedWork()


@dataclass(frozen=True)
class DeferredWork:
    """The `Work` of an operation that does the ``rest`` of its job in `wait`, which is called once."""

    rest: Callable[[], object]

    def wait(self) -> None:
        self.rest()


@dataclass(frozen=True)
class Received:
    """The result of a point-to-point receive: the sender's rank and the caller's buffer, now filled."""

    source: int
    tensor: Tensor


class Communicator(ABC):
    """One rank's handle on a group of ranks, like a process group in torch.distributed.

    All ranks of the group must call collectives in the same order, with equal shapes and dtypes. Tensors are
    contiguous. A tensor from `allocate` is *symmetric*: some transports work on it without a copy.
    """

    transport: ClassVar[str]
    #: Whether `allocate` with ``common=True`` gives one copy that all ranks see, as HOGWILD and others need.
    shares_memory: ClassVar[bool] = False
    #: Whether accesses to a server queue without a lock, as in a simulation that uses tensor sizes only.
    queues_server_accesses: bool = False
    #: Whether `window` works, with locks and boards to coordinate access to it.
    one_sided: ClassVar[bool] = False
    #: Whether the transport fills in ``counters.moved_B``.
    counts_moved_bytes: ClassVar[bool] = False
    #: Whether operations that return `Work` continue while the caller computes, so that bucketed overlap can save time.
    overlaps: bool = False
    #: Whether `gather_out_of_band` works.
    supports_out_of_band_gather: ClassVar[bool] = False
    #: Whether collectives go on when a rank dies, which is then added to `lost_ranks`.
    outlasts_losses: ClassVar[bool] = False
    #: Whether the group can still communicate. Some libraries end a group at its first failure.
    usable: bool = True

    def __init__(self, rank: int, size: int, *, timeout_s: float = 60.0) -> None:
        self.rank = rank
        self.size = size
        self.timeout_s = timeout_s
        #: Where there are server ranks: the group of all ranks, workers first; see `split_off_servers`.
        self.servers: Communicator | None = None
        #: Where `outlasts_losses`, the ranks that have died; the list grows in the same collective on all others.
        self.lost_ranks: list[int] = []
        self.context = CommContext()
        self._mesh = Mesh(data=size)
        self._groups: dict[frozenset[str], Communicator] | None = None  # groups of this mesh; None: not made yet
        self._open_groups: list[Communicator] = []  # groups to be closed, of this mesh or the last one

    @property
    def mesh(self) -> Mesh:
        """The named axes along which the ranks are arranged.

        All ranks set the same mesh; groups of the previous one then end.
        """
        return self._mesh

    @mesh.setter
    def mesh(self, mesh: Mesh) -> None:
        if mesh.size != self.size:
            raise BadInput(
                f"{mesh} on {self.size} ranks: this mesh needs {mesh.size}, as a mesh arranges all ranks of a group."
            )
        self._mesh = mesh
        self._groups = None

    @property
    def counters(self) -> CommCounters:
        """This rank's communication statistics, including those of the groups split from this communicator."""
        return self.context.counters

    @property
    def step(self) -> int | None:
        """The training step, for error messages."""
        return self.context.step

    @step.setter
    def step(self, value: int | None) -> None:
        self.context.step = value
        self._publish_step(value)

    # -- memory ----------------------------------------------------------------------------------------------------

    def allocate(self, numel: int, dtype: torch.dtype = torch.float32, *, common: bool = False) -> Tensor:
        """Allocate a zeroed flat tensor on every rank, which some transports can communicate without a copy.
        Collective.

        ``common=True`` promises that the caller keeps the contents equal on all ranks, so one copy can serve them all.
        Where `shares_memory` is true there is one copy; elsewhere each rank gets its own.
        """
        if numel < 0:
            raise BadInput(f"allocate({numel}): the size must be an integer from 0.")
        return self._allocate(numel, dtype, common)

    def is_common(self, x: Tensor) -> bool:
        """Return whether ``x`` lies in memory that all ranks see as one copy."""
        return False

    def window(self, size_B: int) -> OneSidedWindow:
        """Allocate ``size_B`` zeroed bytes on this rank that all ranks can read and write. Collective.

        Only where `one_sided`. It is freed at the next `release`, or when this group is closed.
        """
        raise BadInput(
            f"transport={self.transport} has no windows (memory that other workers read and write). Use transport=mpi."
        )

    def locks(self, count: int) -> list[Lock]:
        """Create ``count`` locks shared by all ranks, to guard shared memory or one-sided windows. Collective.

        Only where `shares_memory` or `one_sided`; a strategy that needs locks declares it when the plan is made.
        """
        raise BadInput(f"transport={self.transport} has no memory that its workers share, so it has no locks.")

    def board(self) -> Board:
        """Create a `Board`: one progress counter per rank, initially 0, on which ranks can block. Collective; requires
        `shares_memory` or `one_sided`.
        """
        raise BadInput(f"transport={self.transport} has no memory that its workers share, so it has no board.")

    @contextlib.contextmanager
    def open_progress_counters(self) -> Iterator[ProgressCounters]:
        """Yield one progress counter per rank, initially 0, even on transports that lack `board`. Collective."""
        yield self.board()

    def open_small_gather(self) -> contextlib.AbstractContextManager[GatherRows | None]:
        """Return a context manager that yields a fast all-gather function for a few bytes, or None if the transport has
        none. Collective.
        """
        return contextlib.nullcontext()

    def open_relay(self) -> Relay | None:
        """Return a `Relay`, or None on all ranks if the transport has none. All ranks call it, but none waits."""
        return None

    def sleep(self, seconds: float) -> None:
        """Sleep between two polls of the other ranks, and count that as waiting."""
        with self._count_wait_time():
            time.sleep(seconds)

    def record_access(self, operation: str, x: Tensor, *, at: int = 0) -> None:
        """Count ``x`` as payload read from (``pull``) or written to (``push``) an in-memory parameter server.

        Call it before touching the memory. In a simulation, virtual time advances by the cost of the access, ranks that
        are earlier go first, and accesses to the same place (number ``at``, modulo the ranks) are served one after the
        other.
        """
        self._count(operation, x, 1)
        if self.size > 1:
            self._access(operation, x, at)

    def mark(self) -> int:
        """Return a marker of the current allocations, for `release`. Collective over all ranks, not a subgroup."""
        return 0

    def release(self, mark: int) -> None:
        """Free the memory and the subgroups created since the given `mark`. Collective; may be repeated for one mark.

        For ranks that run one job after another. Memory on which some rank still has a tensor (or a group) stays until
        a later release finds it unused. The mesh becomes ``data=size`` again, and groups from `get_axis_group` end.
        """
        self.mesh = Mesh(data=self.size)
        if self.size > 1:
            self._barrier()  # others may still be using one of the groups
        self._close_groups()

    # -- collectives -----------------------------------------------------------------------------------------------

    def all_reduce(self, x: Tensor, *, weight: float | None = None) -> Work:
        """Replace ``x`` on every rank by its sum over all ranks, or by the weighted mean if each rank passes a weight.

        Do not touch ``x`` before ``wait()``. Either every rank gives a weight or none does; the weight travels with the
        data and is not counted as payload.

        - Weight 0 excludes a rank, whatever its ``x`` holds; if all weights are 0, the result is 0.
        - A weight that is not finite is a veto: every rank raises `Vetoed`, in this call or in ``wait()``.
        - With a single rank, ``x`` stays the same bit for bit.
        """
        _check_sum(x, weight)
        self._count("all_reduce", x, 2 * (self.size - 1))
        if self.size == 1:
            check_veto([weight])
            return DONE
        return self._all_reduce(_flatten(x), weight)

    def reduce_scatter(self, x: Tensor, *, weight: float | None = None) -> tuple[int, int]:
        """Reduce as `all_reduce` does, but only this rank's slice; return its bounds ``(lo, hi)`` in ``x.view(-1)``.

        ``x[lo:hi]`` then holds the result; the rest of ``x`` is undefined. Peers may still be reading ``x`` when this
        returns, so do not write outside ``[lo, hi)`` before the group's next collective.
        """
        _check_sum(x, weight)
        self._count("reduce_scatter", x, self.size - 1)
        if self.size == 1:
            check_veto([weight])
            return 0, x.numel()
        self._reduce_scatter(_flatten(x), weight)
        return compute_slice_bounds(x.numel(), self.size)[self.rank]

    def all_gather(self, x: Tensor, bounds: Sequence[tuple[int, int]] | None = None) -> Work:
        """All-gather ``x`` in place, each rank contributing its slice in ``bounds`` (by default as in
        `reduce_scatter`).

        On common memory there is only one copy, so this is just a barrier.
        """
        self._count("all_gather", x, self.size - 1)
        if bounds is not None and len(bounds) != self.size:
            raise BadInput(f"all_gather with {len(bounds)} bounds for {self.size} ranks: every rank needs one pair.")
        if self.size == 1:
            return DONE
        return self._all_gather(_flatten(x), compute_slice_bounds(x.numel(), self.size) if bounds is None else bounds)

    def all_to_all(self, x: Tensor) -> Tensor:
        """Split ``x`` into one equal chunk per rank, exchange the chunks, and return those received, in rank order."""
        if x.numel() % self.size:
            raise BadInput(
                f"all_to_all of {x.numel()} elements over {self.size} ranks: every rank gets an equal chunk, so the "
                f"number of elements must be a multiple of {self.size}."
            )
        self._count("all_to_all", x, self.size - 1)
        return x.clone() if self.size == 1 else self._all_to_all(_flatten(x)).view(x.shape)

    def broadcast(self, x: Tensor, root: int = 0) -> Work:
        """Copy the root's ``x`` into ``x`` on every rank."""
        self._check_rank(root)
        self._count("broadcast", x, 1, place=(self.rank - root) % self.size)
        return DONE if self.size == 1 else self._broadcast(_flatten(x), root)

    def barrier(self) -> None:
        """Block until every rank of the group has reached this barrier."""
        self.counters.tallies[self.context.purpose]["barrier"].calls += 1
        if self.size > 1:
            self._barrier()

    # -- messages --------------------------------------------------------------------------------------------------

    def send(self, x: Tensor, to: int, tag: int = 0) -> Work:
        """Send ``x``, which must not change before ``wait()``. Messages with equal sender and tag arrive in order."""
        self._check_rank(to)
        self._count("send", x, 1)
        return self._send(_flatten(x), to, tag)

    def recv(self, like: Tensor, frm: int | None = None, tag: int = 0) -> Received:
        """Receive a message into ``like`` from rank ``frm`` (None: any rank); return the sender's rank and the tensor.

        A message whose length differs from ``like``'s is an error; `GlooCommunicator` documents how gloo handles it.
        """
        if frm is not None:
            self._check_rank(frm)
        return Received(self._recv(_flatten(like), frm, tag).source, like)

    def start_recv(self, like: Tensor, frm: int, tag: int = 0) -> Work:
        """Receive from another rank as `recv` does, by the time that ``wait()`` returns.

        Gloo moves a message only once it is asked for, so there this lets it travel while both ranks compute.
        """
        return DeferredWork(lambda: self.recv(like, frm, tag))

    def has_message(self, tag: int = 0) -> bool:
        """Return whether a message with ``tag`` has arrived from any rank, so that `recv` would not wait.

        Use it to choose what to do first, never to end a wait: where a transport cannot tell (gloo, nccl) it is False.
        """
        return self.size > 1 and self._arrived(tag)

    def listen(self, like: Tensor, frm: Collection[int], tag: int = 0) -> Received:
        """Receive from any of the ranks ``frm`` without a deadline, as a server does.

        Raises `PeerLost` when one of them fails. All calls on one rank use the same ``like`` and tag.
        """
        return Received(self._listen(_flatten(like), frm, tag).source, like)

    # -- groups ----------------------------------------------------------------------------------------------------

    def split_off_servers(self, servers: int) -> Communicator:
        """Split the group into workers and parameter servers (the last ``servers`` ranks); return this rank's subgroup.

        The `servers` attribute of either group is this communicator. Collective. The group ends with this one, or at
        its next `release`.
        """
        group = self.split(int(self.rank >= self.size - servers))
        group.servers = self
        self._open_groups.append(group)
        return group

    def split(self, color: int) -> Communicator:
        """Return the group of the ranks that passed the same ``color``, in rank order. Collective over this group."""
        group = self._split(color)
        group.context = self.context
        return group

    def split_with_mesh(self, mesh: Mesh) -> Communicator:
        """Create a communicator over the same ranks with another mesh, to be closed with this one. Collective."""
        group = self.split(0)
        group.mesh = mesh
        self._open_groups.append(group)
        return group

    def get_axis_group(self, axes: frozenset[str]) -> Communicator:
        """Return the group of ranks that differ from this one only along ``axes``; cached until the mesh changes.

        If the mesh has several axes, the first call after it was set is collective and makes all groups, so that later
        calls may ask for any of them in any order.
        """
        if self._groups is None:
            self._groups = self._make_groups()
        key = frozenset(a for a in axes if self._mesh[a] > 1)
        if key not in self._groups:  # along no axis: this rank alone
            alone = self._groups[key] = self._alone()
            alone.context = self.context
            alone.mesh = Mesh()
            self._open_groups.append(alone)
        return self._groups[key]

    def _make_groups(self) -> dict[frozenset[str], Communicator]:
        mesh = self._mesh
        long = [a for a in mesh if mesh[a] > 1]
        groups: dict[frozenset[str], Communicator] = {frozenset(long): self}
        new: list[Communicator] = []
        for count in range(1, len(long)):
            for axes in map(frozenset, itertools.combinations(long, count)):
                group = groups[axes] = self.split(mesh.color(self.rank, axes))
                group.mesh = Mesh((a, mesh[a]) for a in mesh if a in axes)
                # Groups over fewer axes contain the same ranks, whether reached from here or from the whole mesh.
                group._groups = {a: g for a, g in groups.items() if a <= axes}
                new.append(group)
                self._close_groups()  # all ranks have split, so none still uses a group of the last mesh
        self._open_groups += new
        return groups

    def _close_groups(self) -> None:
        while self._open_groups:
            self._open_groups.pop().close()

    def get_failed_ranks(self) -> list[int]:
        """Return the ranks of this group that the launcher has reported dead so far, while the others continue.

        See `Strategy.survives_worker_loss`. A message from or to one of them raises `PeerLost`.
        """
        return []

    def continues_without(self, rank: int) -> bool:
        """Wait for the launcher's decision, and return whether the job continues without the failed ``rank``."""
        return rank in self.get_failed_ranks()

    def sync_failed_ranks(self) -> list[int]:
        """Return a list of failed ranks that is identical on all surviving ranks, each of which must call this method.
        Pass the list to `exclude_ranks`.

        Rank 0 is never in the list. Nor is a rank that dies after it has entered this call: the next operation with it
        raises `PeerLost`.
        """
        return []

    def exclude_ranks(self, lost: Sequence[int]) -> Communicator:
        """Create a communicator without the ``lost`` ranks, in the same order. All remaining ranks must call this."""
        raise BadInput(f"transport={self.transport} cannot continue when a rank is lost.")

    def run_on_survivors[T](self, function: Callable[[Communicator], T]) -> T:
        """Call ``function`` with the group that lacks the `lost_ranks`, and again if more are lost. Collective."""
        return function(self)

    def gather_out_of_band(self, value: int, within_s: float) -> list[int]:
        """Gather every rank's ``value`` while another operation may be in progress; one thread at a time.

        Only where `supports_out_of_band_gather`. Raises RuntimeError if some rank has not answered within ``within_s``.
        """
        raise BadInput(
            f"transport={self.transport} cannot exchange numbers outside its collectives. Use transport=gloo."
        )

    def fail(self) -> None:
        """Notify the peers that this rank has failed, where the transport can, so that they stop waiting for it."""
        return

    def close(self) -> None:
        """Free the resources of this communicator and its groups; safe to call twice.

        On mpi this is collective over each group, because MPI frees windows and groups only on all their ranks at once.
        """
        self._close_groups()

    # -- counting --------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def count_as(self, purpose: str) -> Iterator[None]:
        """Record the traffic inside the block under ``purpose`` instead of ``step``; counting.py lists the purposes."""
        before, self.context.purpose = self.context.purpose, purpose
        try:
            yield
        finally:
            self.context.purpose = before

    def _count(self, operation: str, x: Tensor, messages: int, *, place: int = 0) -> None:
        """Add one operation to the traffic statistics; ``place`` is the rank's distance from the
        root of a broadcast.
        """
        context = self.context
        size = self.size
        tally = context.counters.tallies[context.purpose][operation]
        tally.calls += 1
        if size > 1:
            tally.messages += messages
            tally.sent_B += compute_reference_bytes(operation, x.nbytes, size, place)

    def _check_rank(self, rank: int) -> None:
        if not 0 <= rank < self.size:
            raise BadInput(f"rank {rank}: this group has ranks 0 to {self.size - 1}.")

    @contextlib.contextmanager
    def _count_wait_time(self) -> Iterator[None]:
        """Add the duration of the ``with`` block to this rank's time spent waiting for peers."""
        t0 = time.perf_counter()
        try:
            yield
        finally:
            self.counters.wait_s += time.perf_counter() - t0

    def _publish_step(self, step: int | None) -> None:
        """Make a changed training step visible to the peers, on transports that can."""
        return

    # -- what a transport implements: x is contiguous and flat, size > 1 ---------------------------------------------

    def _access(self, operation: str, x: Tensor, at: int) -> None:
        return

    def _allocate(self, numel: int, dtype: torch.dtype, common: bool) -> Tensor:
        return torch.zeros(numel, dtype=dtype)

    @abstractmethod
    def _all_reduce(self, x: Tensor, weight: float | None) -> Work: ...

    @abstractmethod
    def _reduce_scatter(self, x: Tensor, weight: float | None) -> None: ...

    @abstractmethod
    def _all_gather(self, x: Tensor, bounds: Sequence[tuple[int, int]]) -> Work: ...

    @abstractmethod
    def _all_to_all(self, x: Tensor) -> Tensor: ...

    @abstractmethod
    def _broadcast(self, x: Tensor, root: int) -> Work: ...

    @abstractmethod
    def _barrier(self) -> None: ...

    @abstractmethod
    def _send(self, x: Tensor, to: int, tag: int) -> Work: ...

    @abstractmethod
    def _recv(self, like: Tensor, frm: int | None, tag: int) -> Received: ...

    def _arrived(self, tag: int) -> bool:
        return False

    def _listen(self, like: Tensor, frm: Collection[int], tag: int) -> Received:
        raise BadInput(f"transport={self.transport} has no ranks that serve others. Use transport=gloo.")

    @abstractmethod
    def _split(self, color: int) -> Communicator: ...

    @abstractmethod
    def _alone(self) -> Communicator:
        """Return a communicator containing only this rank, without involving other ranks; also called if size is 1."""


def start_gather(rows: Tensor, comm: Communicator) -> Work:
    """Begin to fill a tensor that has one row for each rank, and this rank's already. Collective."""
    length = rows.numel() // comm.size
    return comm.all_gather(rows, [(rank * length, (rank + 1) * length) for rank in range(comm.size)])


def make_length_error(rank: int, source: int, tag: int, sent_B: int, like: Tensor) -> CommunicationError:
    """Build the error for a message whose size differs from that of the receive buffer; ranks are world ranks."""
    return CommunicationError(
        f"rank {rank} received {sent_B} bytes from rank {source} (tag {tag}) into a tensor of {like.numel()} × "
        f"{like.element_size()} bytes: that tensor must have the length and dtype of the message"
    )


def _check_sum(x: Tensor, weight: float | None) -> None:
    if x.dtype not in SUMMABLE_DTYPES:
        known = ", ".join(str(d).removeprefix("torch.") for d in SUMMABLE_DTYPES)
        raise BadInput(
            f"a sum of {x.dtype}: only {known} can be summed. Convert the tensor, or view complex numbers as real ones."
        )
    if weight is not None and not x.dtype.is_floating_point:
        raise BadInput(f"a weighted mean of {x.dtype}: integers can only be summed. Leave the weight out.")


def _flatten(x: Tensor) -> Tensor:
    if not x.is_contiguous():
        raise BadInput(f"a tensor of shape {tuple(x.shape)} is not contiguous. Pass x.contiguous().")
    return x if x.dim() == 1 else x.view(-1)
