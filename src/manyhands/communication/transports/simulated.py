"""Ranks in virtual time: real tensors, communication with a modeled cost, one rank running at a time.

    world = SimulatedWorld(64, price=lambda op: 1e-5 + op.payload_B / 1e9)
    results = world.run(worker)             # worker(comm), ordinary blocking code
    world.clocks                            # the virtual clock of each rank

Ranks are cooperatively scheduled threads. The rank whose virtual clock is earliest runs (ties: the lowest rank), and
ranks switch only inside an operation or `elapse`. This gives

- *determinism*: the order of everything, including reads of common memory and receives from any rank, depends on
  virtual times only. A receive from any rank waits until no rank could still send a message that arrives earlier;
- *deadlocks found at once*: when no rank can run, the error names every rank's operation;
- *cause before effect*: what a rank sees at virtual time t was written by ranks whose clocks were at most t.

What takes virtual time:

- A collective ends ``price(operation)`` after its last rank has arrived.
- A send occupies its sender for its cost and arrives then. So a rank's messages follow each other on its link, and
  nothing overlaps with computing (`overlaps` is False).
- Operations for which ``queue`` returns the same name (a server, a link) are served one after the other, in the order
  of asking.
- A background job (`communication.background`) has a clock of its own, which starts when it is submitted or when the
  previous job ends. Its computing delays the rank at once, its communication only a rank that waits for its end.
- Allocation and splitting are set-up and cost nothing.

`wait_s` and `communicate_s` count virtual seconds. ``observe`` is called after every wait.

Random numbers: every rank starts with a copy of the caller's generator state and continues with its own stream, swapped
at each switch. A run leaves the caller's state unchanged.
"""

import heapq
import math
import threading
from collections.abc import Callable, Hashable, Sequence
from contextlib import AbstractContextManager

import torch
from torch import Tensor

from manyhands.communication.background import BackgroundRunner
from manyhands.communication.communicator import Communicator, DeferredWork, Work
from manyhands.communication.topology import format_ranks
from manyhands.communication.transport import StartMethod, Transport
from manyhands.communication.transports.common.events import (
    CommOperation,
    ElapsedTimeEvent,
    RankGroup,
    ReceiveEvent,
    WaitEvent,
)
from manyhands.communication.transports.common.in_process import InProcessCommunicator
from manyhands.communication.transports.common.world import World
from manyhands.errors import BadInput, CommunicationError, Deadlock

Observer = Callable[[InProcessCommunicator, WaitEvent, float, float], None]

#: Set-up, not part of a step.
ZERO_COST_OPERATIONS = frozenset({"allocate", "split"})


class Simulated(Transport):
    """Threads that are scheduled by their virtual clocks."""

    name = "simulated"
    start = StartMethod.THREADS
    shares_memory = True
    virtual = True

    @classmethod
    def world(cls, size: int, *, timeout_s: float) -> SimulatedWorld:
        """Create a `SimulatedWorld` of ``size`` ranks; the timeout is ignored, since deadlocks are detected at once."""
        return SimulatedWorld(size)


class SimulatedCommunicator(InProcessCommunicator, BackgroundRunner):
    """One rank's communicator in a `SimulatedWorld`; usable only inside its `run`."""

    transport = Simulated.name
    world: SimulatedWorld
    _background_ends = 0.0  # the virtual time at which the newest background job ends

    @property
    def now(self) -> float:
        """This rank's virtual clock, in seconds."""
        return self.world.clocks[self.world_rank]

    def elapse(self, seconds: float, doing: str = "compute") -> None:
        """Advance this rank's virtual clock, e.g. by the cost of computing. Ranks that are then earlier run first."""
        if not seconds >= 0:
            raise BadInput(f"elapse({seconds}): virtual time only moves forward; give seconds from 0.")
        if self.world.failure is not None:
            raise self.world.make_abort_error(self, doing)
        self.world.wait(self, ElapsedTimeEvent(self.now + seconds, doing, seconds))

    def split_for_background(self) -> Communicator:
        return self

    def run_in_background(self, job: Callable[[], None], waiter: Communicator) -> Work:
        counters, submitted = self.counters, self.now
        wait_s, communicate_s = counters.wait_s, counters.communicate_s
        began = self.world.clocks[self.world_rank] = max(submitted, self._background_ends)
        self.context.in_background = True
        try:
            job()
        finally:
            self.context.in_background = False
        ends = self._background_ends = self.now
        hidden_s = counters.wait_s - wait_s + counters.communicate_s - communicate_s
        counters.wait_s, counters.communicate_s = wait_s, communicate_s
        self.world.clocks[self.world_rank] = submitted
        self.elapse(max(ends - began - hidden_s, 0.0))

        def catch_up() -> None:
            if (left_s := ends - self.now) > 0:
                self.counters.communicate_s += left_s
                self.elapse(left_s, "background exchange")

        return DeferredWork(catch_up)

    def _access(self, operation: str, x: Tensor, at: int) -> None:
        world = self.world
        me = self.world_rank
        if world.failure is not None:
            raise world.make_abort_error(self, operation)
        world.settle(self)
        place = self.group.members[at % self.size]
        priced = CommOperation(operation, x.nbytes, 2, (me,), me, place, True, self.context.purpose)
        ends, cost_s = world.charge(priced, (me,))
        world.wait(self, ElapsedTimeEvent(ends, operation, cost_s))
        counters = self.counters
        counters.communicate_s += cost_s
        counters.moved_B += x.nbytes

    def _arrived(self, tag: int) -> bool:
        """Return whether a message with ``tag`` has arrived by this rank's virtual time. No rank that runs later can
        send one that would have arrived by then.
        """
        self.world.settle(self)
        at = ReceiveEvent(self.group, self.rank, None, tag).get_ready_time()
        return at is not None and at <= self.now


class SimulatedWorld(World[InProcessCommunicator]):
    """A deterministic simulation that runs ``size`` ranks one at a time, each with a virtual clock that starts at 0.

    - ``price`` returns the cost of an operation in seconds (None: all are free).
    - ``queue`` names what an operation occupies while it lasts (None: nothing that others would wait for).
    - ``observe(comm, event, begun, ended)`` is called on a rank when it continues, with the event that it waited for.
    """

    def __init__(
        self,
        size: int,
        price: Callable[[CommOperation], float] | None = None,
        *,
        queue: Callable[[CommOperation], Hashable | None] | None = None,
        observe: Observer | None = None,
    ) -> None:
        super().__init__(size)
        self.price = price
        self.queue = queue
        self.observe = observe
        self.clocks = [0.0] * size
        self._free_at: dict[Hashable, float] = {}
        self._turn = [threading.Lock() for _ in range(size)]
        for lock in self._turn:
            lock.acquire()
        # (when it could continue, rank, number of its earlier waits). Only entries with the rank's current number
        # count, so an earlier event simply adds an entry, and the later one is skipped.
        self._ready: list[tuple[float, int, int]] = []
        self._turns = [0] * size
        self._lined_up = [math.inf] * size  # the earliest time entered for the current wait
        self._waits: list[tuple[InProcessCommunicator, WaitEvent] | None] = [None] * size
        self._active: set[int] = set()
        self._rng: list[Tensor] = []
        self._callers_rng = torch.empty(0)
        self._deadlock = ""
        self._no_lock = threading.RLock()  # never contended; entering it takes a tenth of the time of a `nullcontext`

    def join(self, group: RankGroup, index: int) -> SimulatedCommunicator:
        return SimulatedCommunicator(self, group, index)

    def exclusive(self) -> AbstractContextManager[object]:
        """Return an uncontended lock, since one rank runs at a time."""
        return self._no_lock

    def now(self, rank: int) -> float:
        """Return the virtual time of ``rank``."""
        return self.clocks[rank]

    def charge(self, operation: CommOperation, ranks: Sequence[int]) -> tuple[float, float]:
        """Return the virtual end time and duration of an operation that begins when all ``ranks`` have arrived."""
        return self._begin(operation, max([self.clocks[rank] for rank in ranks]))

    def _begin(self, operation: CommOperation, begins: float) -> tuple[float, float]:
        cost_s = 0.0 if self.price is None or operation.name in ZERO_COST_OPERATIONS else self.price(operation)
        if not cost_s >= 0:
            raise BadInput(f"the cost of {operation} is {cost_s}; it must be a number of seconds from 0.")
        occupied = None if self.queue is None or not cost_s else self.queue(operation)
        if occupied is not None:
            free_at = self._free_at.get(occupied, 0.0)
            if free_at > begins:
                begins = free_at
            self._free_at[occupied] = begins + cost_s
        return begins + cost_s, cost_s

    def wake(self, ranks: Sequence[int]) -> None:
        """Schedule those of the given blocked ranks whose awaited event now has a known completion time."""
        for rank in ranks:
            waits = self._waits[rank]
            if waits is not None:
                self._schedule(rank, waits[1])

    def wait(self, comm: InProcessCommunicator, event: WaitEvent) -> None:
        """Let other ranks run until ``event`` is due and this rank's clock is the earliest."""
        me = comm.world_rank
        before = self.clocks[me]
        due = event.get_ready_time()
        now = before if due is None or due < before else due
        if due is not None and self.failure is None and self._is_earliest(now, me):
            self.clocks[me] = now  # this rank keeps running
        else:
            self._waits[me] = comm, event
            self._schedule(me, event)
            self._switch_rank(me)
            self._waits[me] = None
            self._turns[me] += 1
            self._lined_up[me] = math.inf
            if self.failure is not None:
                raise self.make_abort_error(comm, str(event))
            now = self.clocks[me]
        waited = now - before - event.cost_s
        if waited > 0:  # rounding may leave less
            comm.counters.wait_s += waited
        if self.observe is not None:
            self.observe(comm, event, before, now)

    def make_abort_error(self, comm: InProcessCommunicator, doing: str) -> CommunicationError:
        """Return `Deadlock` after a deadlock, and otherwise an error that names the failed peer."""
        return Deadlock(self._deadlock) if self._deadlock else super().make_abort_error(comm, doing)

    def _is_earliest(self, clock: float, rank: int) -> bool:
        return not self._ready or (clock, rank) < self._ready[0]

    def _schedule(self, rank: int, event: WaitEvent) -> None:
        due = event.get_ready_time()
        at = self.clocks[rank]
        if due is None:
            return
        if due > at:
            at = due
        if at < self._lined_up[rank]:
            self._lined_up[rank] = at
            heapq.heappush(self._ready, (at, rank, self._turns[rank]))

    def _pick_next_rank(self) -> int | None:
        """Pick the rank that runs next; return None when all have returned."""
        if self.failure is None:
            while self._ready:
                clock, rank, turn = heapq.heappop(self._ready)
                if turn == self._turns[rank]:
                    self.clocks[rank] = clock
                    return rank
            if self._active:
                self._deadlock = self._describe_deadlock()
                self.failure = None, self._deadlock
        return min(self._active, default=None)  # in a failed world the ranks end one after the other

    def _switch_rank(self, me: int) -> None:
        chosen = self._pick_next_rank()
        if chosen == me:
            return
        assert chosen is not None, "a rank that waits is active"
        self._rng[me] = torch.get_rng_state()
        torch.set_rng_state(self._rng[chosen])
        self._turn[chosen].release()
        self._turn[me].acquire()

    def _describe_deadlock(self) -> str:
        lines = []
        for rank in sorted(self._active):
            waits = self._waits[rank]
            if waits is not None:
                comm, event = waits
                lines.append(
                    f"rank {rank} waits in {event}" + (f" at step {comm.step}" if comm.step is not None else "")
                )
        gone = [rank for rank in range(self.size) if rank not in self._active]
        if gone:
            lines.append(f"{format_ranks(gone)} {'have' if len(gone) > 1 else 'has'} returned")
        return "; ".join(lines)

    # -- the ranks' threads ----------------------------------------------------------------------------------------

    def _open(self) -> None:
        self._callers_rng = torch.get_rng_state()
        self._rng = [self._callers_rng] * self.size
        self._active = set(range(self.size))
        self._ready = [(self.clocks[rank], rank, self._turns[rank]) for rank in range(self.size)]
        heapq.heapify(self._ready)
        first = self._pick_next_rank()
        assert first is not None, "a world has ranks"
        self._turn[first].release()

    def _enter(self, rank: int) -> None:
        self._turn[rank].acquire()

    def _leave(self, rank: int) -> None:
        self._active.discard(rank)
        chosen = self._pick_next_rank()
        torch.set_rng_state(self._callers_rng if chosen is None else self._rng[chosen])
        if chosen is not None:
            self._turn[chosen].release()
