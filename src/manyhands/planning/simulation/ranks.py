"""Run the ranks of a simulated world as greenlets, so that one thread holds many workers.

If ranks are threads that take turns, every turn costs a switch by the operating system; greenlets are functions in one
thread that can be suspended and resumed. State that torch keeps per thread is saved and restored with each turn: random
numbers and grad mode. Autograd's own stack cannot be, so nothing may communicate inside a backward pass; replicas of
whole models do not.
"""

import functools
import gc
import heapq
import traceback
from collections.abc import Callable
from typing import Any

import torch
from greenlet import getcurrent
from torch import Tensor

from manyhands._internal.greenlets import make_greenlet
from manyhands.communication.communicator import Board, Lock
from manyhands.communication.transports.common.events import (
    BoardState,
    CommOperation,
    ElapsedTimeEvent,
    LockState,
    RankGroup,
)
from manyhands.communication.transports.common.in_process import InProcessBoard, InProcessCommunicator, InProcessLock
from manyhands.communication.transports.simulated import SimulatedCommunicator, SimulatedWorld
from manyhands.errors import ManyhandsError, WorkerFailed
from manyhands.planning.simulation.sized import tensors


class GreenletWorld(SimulatedWorld):
    """A `SimulatedWorld` that runs all its ranks as greenlets in one thread."""

    def run(self, fn: Callable[..., Any], *args: Any) -> list[Any]:
        """Run ``fn`` on every rank; re-raise the first error unchanged if it is a `ManyhandsError`."""
        results: dict[int, Any] = {}
        failed: list[tuple[int, BaseException, int | None]] = []
        caller_state = torch.get_rng_state(), torch.is_grad_enabled()

        def body(rank: int) -> None:
            hub.switch()
            comm = self.communicator(rank)
            self._restore_torch_state(*caller_state)
            try:
                results[rank] = fn(comm, *args)
            except BaseException as e:
                if not failed:
                    failed.append((rank, e, comm.step))
                self.abort(rank, f"{type(e).__name__}: {e}")
            self._active.discard(rank)

        hub = getcurrent()
        self._ranks = [make_greenlet(functools.partial(body, rank), hub) for rank in range(self.size)]
        self._ready = [(self.clocks[rank], rank, self._turns[rank]) for rank in range(self.size)]
        self._active = set(range(self.size))
        for coroutine in self._ranks:
            coroutine.switch()  # runs to its first line now, so that it does not start inside another's stack
        try:
            while (chosen := self._pick_next_rank()) is not None:
                self._ranks[chosen].switch()  # returns when some rank has finished
        finally:
            self._ranks.clear()
            self.common.clear()
            self._restore_torch_state(*caller_state)
        if not failed:
            return [results[rank] for rank in range(self.size)]
        rank, error, step = failed[0]
        if isinstance(error, ManyhandsError) or not isinstance(error, Exception):
            raise error
        text = "".join(traceback.format_exception(error))
        raise WorkerFailed(rank, step, f"{type(error).__name__}: {error}", text) from error

    def _switch_rank(self, me: int) -> None:
        chosen = self._pick_next_rank()
        if chosen == me:
            return
        assert chosen is not None, "a rank that waits is active"
        own_state = torch.get_rng_state(), torch.is_grad_enabled()
        self._ranks[chosen].switch()
        self._restore_torch_state(*own_state)

    @staticmethod
    def _restore_torch_state(generator: Tensor, grad: bool) -> None:
        torch.set_rng_state(generator)
        torch.set_grad_enabled(grad)


class SizedCommunicator(SimulatedCommunicator):
    """A communicator for simulations without tensor values, which advances its clock without yielding to other ranks.

    This is safe without values: no other rank can notice it before this rank's next operation.
    """

    world: SizedWorld

    @property
    def queues_server_accesses(self) -> bool:  # type: ignore[override]
        """Whether parameter server requests are queued and served in order, with no cost for waking a waiting rank."""
        return self.world.queue is not None and not self.world.lock_wakeup_s

    def elapse(self, seconds: float, doing: str = "compute") -> None:
        world, me = self.world, self.world_rank
        start = world.clocks[me]
        ended = world.clocks[me] = start + seconds
        if world.observe is not None:
            world.observe(self, ElapsedTimeEvent(ended, doing, seconds), start, ended)

    def _access(self, operation: str, x: Tensor, at: int) -> None:
        me, moved_B, context = self.world_rank, x.nbytes, self.context
        place = self.group.members[at % self.size]
        cost_s = self.world.run_operation(
            self, CommOperation(operation, moved_B, 2, (me,), me, place, True, context.purpose)
        )
        counters = context.counters
        counters.communicate_s += cost_s
        counters.moved_B += moved_B

    def _lock(self, turns: LockState) -> Lock:
        return SizedLock(self, turns)

    def _board(self, counters: BoardState) -> Board:
        return SizedBoard(self, counters)


class SizedLock(InProcessLock):
    """A simulated lock with a fast path for when no other rank holds it or waits for it."""

    def __enter__(self) -> None:
        comm, turns = self._comm, self._turns
        comm.world.settle(comm)
        if turns.queue or turns.free_at > comm.world.now(comm.world_rank):
            super().__enter__()
        else:
            turns.queue.append(self._turn.me)

    def __exit__(self, *_: object) -> None:
        turns = self._turns
        if len(turns.queue) > 1:
            super().__exit__()
        else:
            turns.queue.popleft()
            turns.free_at = self._comm.world.now(self._comm.world_rank)


class SizedBoard(InProcessBoard):
    """Simulated progress counters whose `wait` returns at once if all are already high enough, as is usual."""

    def wait(self, least: int, doing: str, *, rank: int | None = None) -> int:
        counters = self._counters
        self._comm.world.settle(self._comm)
        if counters.least >= least:
            return counters.least
        return super().wait(least, doing, rank=rank)


class SizedWorld(GreenletWorld):
    """A simulated group of ranks whose floating-point communication buffers have a size but no values, except in
    float64.
    """

    def run(self, fn: Callable[..., Any], *args: Any) -> list[Any]:
        """Run ``fn`` on every rank with the garbage collector off: ranks create no reference cycles."""
        # What each rank will do when it is the earliest.
        self._requested: list[CommOperation | None] = [None] * self.size
        self._cost_s = [0.0] * self.size  # cost of the operation that each rank began last
        collecting = gc.isenabled()
        gc.disable()
        try:
            return super().run(fn, *args)
        finally:
            if collecting:
                gc.enable()

    def join(self, group: RankGroup, index: int) -> SizedCommunicator:
        return SizedCommunicator(self, group, index)

    def zeros(self, numel: int, dtype: torch.dtype) -> Tensor:
        return tensors.zeros(numel, dtype)

    def run_operation(self, comm: InProcessCommunicator, operation: CommOperation) -> float:
        """Simulate a communication operation once the calling rank has the earliest clock, and return its cost in
        seconds.
        """
        me = comm.world_rank
        before = at = self.clocks[me]
        if self.failure is None:
            ready = self._ready
            if ready and ready[0] < (before, me):
                self._requested[me] = operation
            else:
                at, self._cost_s[me] = self._begin(operation, before)
            self._resume_at(at, me)
        cost_s = self._cost_s[me]
        self._end_wait(comm, operation.name, before, cost_s)
        return cost_s

    def settle(self, comm: InProcessCommunicator) -> None:
        """Suspend the calling rank until all ranks with an earlier virtual clock have run."""
        me, ready = comm.world_rank, self._ready
        clock = self.clocks[me]
        if self.failure is None:
            if not ready or (clock, me) < ready[0]:
                return
            self._resume_at(clock, me)
        self._end_wait(comm, "to be the earliest", clock, 0.0)

    def _resume_at(self, at: float, me: int) -> None:
        """Suspend the calling rank until the given virtual time.

        Unlike in other waits, no other rank needs to wake this one: it is in the queue already.
        """
        ready = self._ready
        if not ready or (at, me) < ready[0]:
            self.clocks[me] = at  # the turn stays here
        else:
            heapq.heappush(ready, (at, me, self._turns[me]))
            self._switch_rank(me)

    def _switch_rank(self, me: int) -> None:
        """Switch to the next rank without saving torch's state, which does not change if nothing is computed."""
        chosen = self._pick_next_rank()
        if chosen != me:
            assert chosen is not None, "a rank that waits is active"
            self._ranks[chosen].switch()

    def _pick_next_rank(self) -> int | None:
        """Choose the next rank as `SimulatedWorld` does, first starting requested operations in time order."""
        ready = self._ready
        while ready and self.failure is None:
            clock, rank, turn = heapq.heappop(ready)
            if turn == self._turns[rank]:
                self.clocks[rank] = clock
                operation = self._requested[rank]
                if operation is None:
                    return rank
                self._requested[rank] = None
                ends, self._cost_s[rank] = self._begin(operation, clock)
                heapq.heappush(ready, (ends, rank, turn))
        return super()._pick_next_rank()

    def _end_wait(self, comm: InProcessCommunicator, doing: str, before: float, cost_s: float) -> None:
        """Add a finished wait to the rank's counters and trace; raise if another rank has failed meanwhile."""
        if self.failure is not None:
            raise self.make_abort_error(comm, doing)
        now = self.clocks[comm.world_rank]
        waited = now - before - cost_s
        if waited > 0:  # rounding may leave less
            comm.context.counters.wait_s += waited
        if self.observe is not None:
            self.observe(comm, ElapsedTimeEvent(now, doing, cost_s), before, now)
