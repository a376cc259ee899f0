"""Divides the batches of prepared loaders in fixed proportions, or by the workers' measured speed.

Losses, gathers and buffers are weighted by each worker's samples in any case, so only the division changes. What has to
hold is that all workers divide the same batch in the same way. So they change the proportions only when all stand at
the same batch of one loader: for the passes that begin later, and for that pass from the first batch that none of them
has prefetched. `training.sampling.auto_shares` chooses the proportions.

A worker's own time runs from its request for a step's first batch to the end of the update, without its waits. What the
loop does between two steps, such as an evaluation on worker 0, does not depend on the shares and is left out.
"""

import threading
import time
from collections.abc import Callable, Sequence
from enum import IntEnum, auto
from typing import Any, Protocol

from manyhands.errors import BadInput
from manyhands.scripts.user_loop.coordination.messages import BalanceMessage, Event
from manyhands.scripts.user_loop.loading.batch_shares import LoaderShare, is_divided
from manyhands.scripts.user_loop.loading.batch_tracker import BatchTracker, Divider, LoaderCoordinator
from manyhands.scripts.user_loop.loading.epochs import LoaderPass
from manyhands.scripts.user_loop.losses.reader import LocalLoss
from manyhands.training.plan import ResolvedPlan
from manyhands.training.plan.shares import EQUAL_SHARES, HOST_SHARES, parse_proportions
from manyhands.training.sampling import auto_shares
from manyhands.training.sampling.proportions import Proportions

#: A measured share has at least this many samples: code that squeezes its outputs fails on a single one.
MIN_MEASURED_SAMPLES = 2

UNKNOWN_BATCH_WARNING = (
    "workers have unequal shares, but a backward pass is about a batch that no running pass of a prepared loader has "
    "given, so workers may be weighted as for equal shares. Loop over the prepared loader itself, or use --shares equal"
)


class Obstacle(IntEnum):
    """A reason why the shares of a loop cannot follow the workers' speed."""

    NONE = 0
    BATCHNORM = auto()
    READY_BATCHES = auto()
    READ_AHEAD = auto()
    STREAM = auto()
    ZIPPED = auto()
    DIVIDED = auto()
    NO_LOADER = auto()


_REASONS = {
    Obstacle.BATCHNORM: auto_shares.BATCHNORM_OBSTACLE,
    Obstacle.READY_BATCHES: "the loop may keep state for each row of its ready-made batches. If not, use --shares auto",
    Obstacle.READ_AHEAD: "the loop reads batches ahead, so it is not known which one a loss is about",
    Obstacle.STREAM: auto_shares.STREAM_OBSTACLE,
    Obstacle.ZIPPED: "a step has batches of several loaders. Give proportions, e.g. --shares 2,1",
    Obstacle.DIVIDED: "a DistributedSampler divides the data. Remove it, and give the loader the batch of all workers",
    Obstacle.NO_LOADER: "no prepared loader divides the batches",
}


class SharesCoordinator(LoaderCoordinator, Protocol):
    """The members of the `Coordinator` that unequal shares use."""

    plan: ResolvedPlan
    divider: Divider
    loaders: BatchTracker
    idle_handlers: dict[Event, Callable[[int, list[Any]], object]]

    def announce(self, event: Event, *, message: BalanceMessage) -> list[BalanceMessage | None]:
        """Announce a collective call, and return each worker's message."""

    def warn_main(self, kind: str, message: str) -> None:
        """Warn once, on worker 0."""


def start_loop_shares(coordinator: SharesCoordinator) -> LoopShares | None:
    """Set the proportions of the coordinator's divider; return None if batches stay divided equally. Collective."""
    plan, divider = coordinator.plan, coordinator.divider
    if plan.shares == EQUAL_SHARES or divider.workers == 1:
        return None
    if weights := parse_proportions(plan.shares):
        divider.proportions = Proportions(weights)
        return FixedShares(coordinator)
    hosts: list[str] = []
    if plan.shares == HOST_SHARES and not (hosts := auto_shares.gather_compared_hosts(coordinator.comm, plan.device)):
        return None
    divider.proportions = Proportions((1,) * divider.workers, MIN_MEASURED_SAMPLES)
    return MeasuredShares(coordinator, hosts)


class LoopShares:
    """Follows a loop whose workers may take unequal shares of each batch."""

    def __init__(self, coordinator: SharesCoordinator) -> None:
        self._coordinator = coordinator
        self._loaders = coordinator.loaders

    def check_loader(self, loader: Any) -> None:
        """Raise `BadInput` if a loader that is being prepared cannot be divided in these shares."""

    def check_pass(self, share: LoaderShare | None, loss: LocalLoss) -> None:
        """Warn if the weight of a loss needs this worker's ``share`` of the batch, and that is unknown."""
        coordinator, sources = self._coordinator, self._loaders.sources
        proportions = sources[-1].divider.proportions if share is None and sources else None
        if proportions is None or proportions.is_equal:
            return
        is_counted = all(term.reduction != "samples" for term in loss.reading.terms)
        if not (is_counted and coordinator.plan.strategy.aggregates_gradients):
            coordinator.warn_main("unknown batch", UNKNOWN_BATCH_WARNING)

    def end_step(self) -> None:
        """Note that the first optimizer has made a step. May be collective."""

    def _warn_of_small_batch(self, run: LoaderPass, batch: int) -> None:
        proportions = run.divider.proportions
        if proportions is not None and not proportions.can_split(batch):
            text = auto_shares.SMALL_BATCH_WARNING.format(self._coordinator.plan.shares, batch, proportions.least)
            self._coordinator.warn_main("small batch", text)


class FixedShares(LoopShares):
    """Rejects data that would not be divided in the proportions that the user has given."""

    def check_loader(self, loader: Any) -> None:
        if is_divided(loader):
            raise BadInput(
                f"shares={self._coordinator.plan.shares} with a DistributedSampler, which gives all workers equally "
                "many samples. Remove it, and give the loader the batch size of all workers together."
            )

    def check_pass(self, share: LoaderShare | None, loss: LocalLoss) -> None:
        self._check_has_loader()
        super().check_pass(share, loss)

    def end_step(self) -> None:
        if self._coordinator.comm.step == 1:
            self._check_has_loader()  # the loop may have set the gradients without a backward pass
            for run in self._loaders.sources:
                self._warn_of_small_batch(run, run.share.total)

    def _check_has_loader(self) -> None:
        if not self._loaders.samples:
            raise BadInput(
                f"shares={self._coordinator.plan.shares}, but the loop trains on batches that no prepared loader has "
                "divided. Give the loader to worker.prepare() and loop over the result, or leave shares out."
            )


class MeasuredShares(LoopShares):
    """Times this worker's steps, and changes the shares so that all workers end a step together.

    ``hosts`` is as for `SpeedComparison`.
    """

    def __init__(self, coordinator: SharesCoordinator, hosts: Sequence[str]) -> None:
        super().__init__(coordinator)
        self._comm = coordinator.comm
        self._hosts = hosts
        self._speeds = auto_shares.SpeedComparison(0, hosts)
        self._is_stopped = self._reads_ahead = False
        self._thread = threading.get_ident()
        self._step = self._batch = 0
        self._ended_s = time.perf_counter()
        self._began_s = self._read_own_clock()
        self._timed: LoaderPass | None = None  # that has given a batch for this step
        self._samples = 0  # in this step
        self._unused = 0  # batches of `_timed` since the last backward pass
        self._loaders.on_batch = self._note_batch
        coordinator.idle_handlers[Event.BALANCE] = lambda _, calls: self._rebalance(calls)

    def _read_own_clock(self) -> float:
        """Return the time on a clock that stands still while this worker waits or communicates."""
        counters = self._comm.counters
        return time.perf_counter() - counters.wait_s - counters.communicate_s

    def _note_batch(self, run: LoaderPass, asked_s: float | None) -> None:
        self._reads_ahead |= threading.get_ident() != self._thread
        if run is not self._timed:
            # The first batch of a pass waits for the other workers and for loader processes to start.
            fetch_s = 0.0 if asked_s is None or run.position == run.skips + 1 else time.perf_counter() - asked_s
            self._began_s = self._read_own_clock() - fetch_s
            self._timed = run
            self._samples = self._unused = 0
        self._samples += run.share.own
        self._unused += 1
        self._batch = max(self._batch, run.share.total)

    def check_pass(self, share: LoaderShare | None, loss: LocalLoss) -> None:
        # Only the first loss of a pass tells: a later one may follow batches that the loop has skipped.
        if (run := self._timed) is not None and 1 < self._unused == run.position - run.skips:
            self._reads_ahead = True
        self._unused = 0
        super().check_pass(share, loss)

    def end_step(self) -> None:
        if self._is_stopped or self._comm.lost_ranks:
            return
        step, now_s = self._comm.step or 0, time.perf_counter()
        if step <= self._step:  # an earlier checkpoint was loaded
            self._speeds.begin_window(step)
        own_s, step_s = self._read_own_clock() - self._began_s, now_s - self._ended_s
        if self._speeds.add_step(step, samples=self._samples, own_s=own_s, step_s=step_s):
            self._rebalance(self._coordinator.announce(Event.BALANCE, message=self._describe_position(step)))
        self._step = step
        self._timed = None
        self._samples = 0
        self._began_s = self._read_own_clock()
        self._ended_s = time.perf_counter()

    def _describe_position(self, step: int) -> BalanceMessage:
        obstacle = self._find_obstacle()
        for run in self._loaders.sources[-1:]:
            if run.divider.proportions is not None and run.divider.proportions.is_settled:
                return BalanceMessage(step, self._loaders.index(run.passes), run.position, self._batch, obstacle)
        return BalanceMessage(step, -1, 0, self._batch, obstacle)

    def _find_obstacle(self) -> Obstacle:
        sources = self._loaders.sources
        if not self._loaders.samples:
            return Obstacle.NO_LOADER
        if any(is_divided(run.passes.loader) for run in sources):
            return Obstacle.DIVIDED
        if len(sources) > 1:
            return Obstacle.ZIPPED
        if any(run.passes.reader.divides_in_processes for run in sources):
            return Obstacle.STREAM
        if self._reads_ahead and not self._loaders.has_trainer:
            return Obstacle.READ_AHEAD
        if self._hosts and not all(run.passes.reader.collates for run in sources):
            return Obstacle.READY_BATCHES
        if self._hosts and any(map(auto_shares.has_local_batchnorm, self._coordinator.models)):
            return Obstacle.BATCHNORM
        return Obstacle.NONE

    def _rebalance(self, calls: list[BalanceMessage | None]) -> None:
        """Compare the workers' speeds, and change the shares if that helps and all stand at one batch. Collective."""
        comm, common = self._comm, self._coordinator.divider.proportions
        assert common is not None
        messages = [call for call in calls if call is not None]
        obstacle = Obstacle(int(max(message.obstacle for message in messages)))
        if obstacle and not self._hosts:
            self._is_stopped = True
            text = f"shares=auto: batches are still divided as before, since {_REASONS[obstacle]}"
            self._coordinator.warn_main("shares", text)
            return
        places = {None if call is None or call.loader < 0 else (call.loader, call.position) for call in calls}
        run = self._loaders.sources[-1] if len(places) == 1 and None not in places else None
        proportions = common if run is None else run.divider.proportions or common
        step = int(max(message.step for message in messages))
        batch = int(max(message.batch for message in messages))
        change = self._speeds.compare(comm, step, proportions, batch)
        self._batch = 0
        if run is not None and not self._hosts:
            self._warn_of_small_batch(run, run.shares[0].total if run.shares else batch)
        if change is None or (run is None and not obstacle):
            return
        if comm.rank == 0:
            self._speeds.report(change, _REASONS.get(obstacle, ""))
        if obstacle or run is None:
            self._is_stopped = True
            return
        self._coordinator.divider.proportions = Proportions(change.weights, common.least)
        proportions.change(change.weights, change.first)
        prefetched = max(change.first - run.position, 0)
        self._speeds.begin_window(step + prefetched + 1)  # in the first step of a new size an engine records anew
