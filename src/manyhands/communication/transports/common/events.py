"""The events that ranks of one process wait for: a collective, a message, a lock, a counter, or elapsed time.

Pure bookkeeping: nothing here blocks. An event knows when it is due, which ranks it still needs, and its text in "rank
0 waits in …". How a rank waits until then is defined by its `world.World`.
"""

from abc import ABC, abstractmethod
from collections import defaultdict, deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from torch import Tensor

from manyhands.communication.topology import format_ranks


class CommOperation(NamedTuple):
    """One collective or message, as a cost function sees it. Ranks are those of the world, also inside a group."""

    #: all_reduce, reduce_scatter, all_gather, all_to_all, broadcast, barrier, send; allocate and split are free
    name: str
    payload_B: int  # n in the table of reference algorithms: the bytes of one rank's tensor
    size: int  # number of ranks that take part
    ranks: tuple[int, ...]  # the ranks that take part; for a send, source and destination
    source: int | None = None  # sender or root
    destination: int | None = None  # receiver of a send; the rank that holds the place of a pull or push
    common: bool = False  # the tensor is memory that all these ranks see as one copy
    purpose: str = "step"  # counting.py lists the purposes
    half: bool = False  # an all-reduce of 16-bit floats, for which gloo and nccl take another algorithm


class WaitEvent(ABC):
    """Base class of the conditions on which an in-process rank blocks; its `str` completes "rank 0 waits in …"."""

    cost_s = 0.0  # the part of the wait that is the operation itself, not waiting for peers (virtual time only)

    @abstractmethod
    def get_ready_time(self) -> float | None:
        """Return the time (real or simulated) at which the event occurs, or None if it still depends on other ranks."""

    def describe_missing_ranks(self) -> str:
        """Describe the ranks that must act before the event can happen."""
        return "nobody"

    def give_up(self, rank: int) -> None:
        """Record that ``rank`` has stopped waiting; only collectives and locks need to know."""
        return


@dataclass(eq=False)
class CollectiveEvent(WaitEvent):
    """A collective in progress: the ranks that have arrived, and their inputs."""

    group: RankGroup
    operation: CommOperation
    terms: tuple[object, ...]
    number: int
    first: int  # world rank of the first to arrive, for the message about a mismatch
    offers: dict[int, Any] = field(default_factory=dict)
    results: Any = None
    at: float | None = None
    raised: Exception | None = None  # from moving the data: every rank raises it, and the group continues
    error: str | None = None  # the ranks called different operations: the group is unusable from now on

    def __str__(self) -> str:
        return f"{self.operation.name} #{self.number}{self.group.label}"

    def get_ready_time(self) -> float | None:
        """Return the time at which the collective completed, or None."""
        return self.at

    def describe_missing_ranks(self) -> str:
        """Describe the ranks that have not arrived."""
        members = self.group.members
        return format_ranks([r for i, r in enumerate(members) if i not in self.offers] or members)

    def give_up(self, rank: int) -> None:
        """Invalidate the collective: completing it would write into the memory of a rank that has left."""
        self.error = self.error or f"{self}: rank {rank} has given up waiting for {self.describe_missing_ranks()}"


class QueuedMessage(NamedTuple):
    """A point-to-point message in a mailbox; a receive from any rank takes the earliest, then the lowest sender's."""

    at: float
    source: int
    tensor: Tensor


@dataclass(eq=False)
class ReceiveEvent(WaitEvent):
    """A rank waiting for a message with ``tag`` from ``frm`` (None: from any rank)."""

    group: RankGroup
    rank: int
    frm: int | None
    tag: int

    def __str__(self) -> str:
        frm = "anyone" if self.frm is None else f"rank {self.group.members[self.frm]}"
        return f"recv(from {frm}, tag {self.tag}){self.group.label}"

    def _candidates(self) -> list[QueuedMessage]:
        box = self.group.mailboxes[self.rank]
        sources = range(len(self.group.members)) if self.frm is None else (self.frm,)
        return [box[s, self.tag][0] for s in sources if box.get((s, self.tag))]

    def get_ready_time(self) -> float | None:
        """Return the earliest arrival of a matching message."""
        return min((m.at for m in self._candidates()), default=None)

    def describe_missing_ranks(self) -> str:
        """Describe the awaited message and its sender."""
        members = self.group.members
        return "a message from anyone" if self.frm is None else f"a message from rank {members[self.frm]}"

    def take(self) -> QueuedMessage:
        """Remove and return the first matching message: by arrival, then by the sender's rank."""
        message = min(self._candidates(), key=lambda m: m[:2])
        self.group.mailboxes[self.rank][message.source, self.tag].popleft()
        return message


@dataclass
class ElapsedTimeEvent(WaitEvent):
    """A wait that ends at a known time, representing how long a rank's own computation or transfer takes."""

    at: float
    doing: str
    cost_s: float

    def __str__(self) -> str:
        return self.doing

    def get_ready_time(self) -> float | None:
        """Return the end time, which is known from the start."""
        return self.at


class LockState:
    """The shared state of a lock among in-process ranks: its holder and the waiting ranks, in request order."""

    def __init__(self, label: str) -> None:
        self.label = label
        self.queue: deque[tuple[int, int]] = deque()  # (index in the group, rank in the world); the first has the lock
        self.free_at = 0.0  # when the last holder released it, on the world's clock


class LockEvent(WaitEvent):
    """A rank waiting to acquire a lock."""

    def __init__(self, turns: LockState, index: int, rank: int) -> None:
        self.turns = turns
        self.me = (index, rank)

    def __str__(self) -> str:
        return self.turns.label

    def get_ready_time(self) -> float | None:
        """Return the time at which the lock became free for this rank, or None."""
        return self.turns.free_at if self.turns.queue[0] == self.me else None

    def describe_missing_ranks(self) -> str:
        """Describe the rank that holds the lock."""
        return f"{format_ranks([self.turns.queue[0][1]])}, which holds it"

    def give_up(self, rank: int) -> None:
        """Remove this rank from the lock's queue of waiting ranks."""
        self.turns.queue.remove(self.me)


class BoardState:
    """The shared state of a `Board`: all ranks' progress counters, their extremes, and the time of the last update."""

    def __init__(self, size: int) -> None:
        self.values = [0] * size
        self.least = self.most = 0
        self.changed_at = 0.0
        self._at = {0: size}  # how many counters have each value
        #: Current waits that depend on more than the minimum and the maximum.
        self.careful = 0
        #: World ranks that wait.
        self.waiting: set[int] = set()

    def post(self, index: int, value: int, at: float) -> bool:
        """Set one rank's progress counter, and return whether the change may unblock a waiting rank."""
        before, self.values[index] = self.values[index], value
        self.changed_at = at
        counts = self._at
        counts[value] = counts.get(value, 0) + 1
        counts[before] -= 1
        changed = self.careful > 0
        if not counts[before]:
            del counts[before]
            if before == self.least:  # it was the lowest of all
                self.least = min(counts)
                changed = True
        if value > self.most:
            self.most = value
            changed = True
        return changed


class AllCountersEvent(WaitEvent):
    """A wait until the progress counter of every other rank, or of the single rank ``only``, reaches ``least``.

    Usually the waiting rank's own counter is that high already. Then the minimum of all counters decides, and neither
    asking nor posting takes longer with more ranks. The event is due at the last change: a rank that already waits is
    checked at every relevant change, and one that comes later continues at once.
    """

    def __init__(
        self, counters: BoardState, members: Sequence[int], least: int, doing: str, *, me: int, only: int | None = None
    ) -> None:
        self.counters = counters
        self.members = members
        self.least = least
        self.doing = doing
        self._me = me
        self._only = only
        self.careful = only is not None or counters.values[me] < least

    def __str__(self) -> str:
        return self.doing

    @property
    def among(self) -> Sequence[int]:
        """The ranks whose counters are waited for."""
        return [p for p in range(len(self.members)) if p != self._me] if self._only is None else [self._only]

    def get_ready_time(self) -> float | None:
        """Return the time at which the last awaited counter reached ``least``, or None."""
        counters = self.counters
        least = self.least
        if self.careful:
            return counters.changed_at if all([counters.values[i] >= least for i in self.among]) else None
        return counters.changed_at if counters.least >= least else None

    def describe_missing_ranks(self) -> str:
        """Name, for an error message, the ranks whose progress counters are still below the awaited value."""
        return format_ranks([self.members[i] for i in self.among if self.counters.values[i] < self.least])


class AnyCounterEvent(AllCountersEvent):
    """A wait until at least one rank's progress counter reaches ``least``."""

    def __init__(self, counters: BoardState, members: Sequence[int], least: int, doing: str, *, me: int) -> None:
        super().__init__(counters, members, least, doing, me=me)
        self.careful = False

    @property
    def among(self) -> Sequence[int]:
        """The ranks whose progress counters can end the wait: all ranks of the group."""
        return range(len(self.members))

    def get_ready_time(self) -> float | None:
        """Return the time at which the first counter reached ``least``, or None."""
        return self.counters.changed_at if self.counters.most >= self.least else None


class RankGroup:
    """The ranks of one communicator, with their current collective and their mailboxes."""

    def __init__(self, members: tuple[int, ...], label: str = "") -> None:
        self.members = members
        self.label = label
        self.meeting: CollectiveEvent | None = None
        self.meeting_counts: dict[str, int] = defaultdict(int)  # collectives so far, by operation
        self.mailboxes: list[dict[tuple[int, int], deque[QueuedMessage]]] = [defaultdict(deque) for _ in members]

    def join(self, index: int, operation: CommOperation, terms: tuple[object, ...], offer: object) -> CollectiveEvent:
        """Join the current collective, or start one."""
        meeting = self.meeting
        me = self.members[index]
        if meeting is None:
            self.meeting_counts[operation.name] += 1
            meeting = self.meeting = CollectiveEvent(self, operation, terms, self.meeting_counts[operation.name], me)
        elif meeting.error is None and meeting.terms != terms:
            meeting.error = (
                f"rank {me} called {describe_call(terms)}, but rank {meeting.first} is in {meeting}, called as "
                f"{describe_call(meeting.terms)}: all ranks of a group must call the same collectives in the same "
                "order, with equal shapes and dtypes"
            )
        if meeting.error is None:
            meeting.offers[index] = offer
        return meeting


def format_payload(numel: object, dtype: object) -> str:
    """Format a length and a dtype, as ``3 float32``."""
    return f"{numel} {str(dtype).removeprefix('torch.')}"


def describe_call(terms: tuple[object, ...]) -> str:
    """Format a collective call for an error message, as ``all_reduce(3 float32, weighted)``."""
    name, numel, dtype, detail = terms
    how = f"slices {detail}" if isinstance(detail, tuple) else str(detail)
    return f"{name}({', '.join(x for x in ('' if numel is None else format_payload(numel, dtype), how) if x)})"
