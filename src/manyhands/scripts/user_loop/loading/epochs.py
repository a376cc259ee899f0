"""Tracks a worker's passes (iterations) over a prepared loader: their order, which are epochs, and where to resume.

A pass gets its order from worker 0 in one of three ways:

    the epoch after one that was trained on    all workers begin it together (`LoaderCoordinator.shuffle`)
    any other pass                             workers that have not begun it answer from wherever they wait, so one
                                               worker may look into a loader or evaluate alone
                                               (`LoaderCoordinator.reorder`)
    where workers cannot synchronize           it reuses the last order; without gradients, varied by the step
"""

import operator
import time
from collections.abc import Generator
from typing import Any, Protocol

import torch

from manyhands.scripts.user_loop.loading import batch_layout, selection
from manyhands.scripts.user_loop.loading.batch_order import BatchOrder, OrderRequest, SharedScope, vary_state
from manyhands.scripts.user_loop.loading.batch_reader import Batches, BatchReader
from manyhands.scripts.user_loop.loading.batch_shares import Divider, LoaderShare
from manyhands.scripts.user_loop.loading.batch_statistics import BatchStatisticsCheck
from manyhands.scripts.user_loop.loading.loader_coordinator import LoaderCoordinator
from manyhands.scripts.user_loop.loading.read_ahead import ReadAheadBatches
from manyhands.scripts.user_loop.step_times import StepTimes
from manyhands.training.sampling.sampler import iter_with_last_flag

#: Of a longer pass, the shares are not kept for `LoopWorker.gather`.
MAX_SHARES = 1_000_000


class LoaderPass:
    """One iteration over a prepared loader."""

    def __init__(self, passes: LoaderPasses, *, is_epoch: bool, resumes: bool) -> None:
        self.passes = passes
        self.divider = passes.reader.divider.copy_for_pass()
        #: False for a pass without gradients, until the loop trains on it.
        self.is_epoch = is_epoch
        #: Whether it continues the pass of a checkpoint, and how many batches that has done.
        self.resumes = resumes
        self.skips = 0
        #: The random state that it has begun with.
        self.order: dict[str, Any] = {}
        #: The sample indices of its first batches, and a checksum of its order.
        self.first_indices: list[Any] = []
        self.checksum: int | None = None
        self.running = self.trained = self.exhausted = False
        #: The number of batches that the loop has had, their shares, and the newest share.
        self.position = 0
        self.shares: list[LoaderShare] = []
        self.share = LoaderShare(0, 0, 0, 0)
        #: The position at the last update.
        self.updated_position = 0
        #: Whether the loop has got the newest batch with gradients enabled, and for which backward pass.
        self.has_grad = False
        self.round: int | None = None
        #: The length of `shares` at the last `LoopWorker.sum`.
        self.summed = 0

    def begin(self, *, is_random: bool = True, has_base_seed: bool = False) -> SharedScope:
        """Obtain the shuffle state for this iteration, and return its random scope. May be collective."""
        return self.passes.begin(self, is_random=is_random, has_base_seed=has_base_seed)


class PassTracker(Protocol):
    """The members of the `BatchTracker` that a loader's passes use."""

    meetings: LoaderCoordinator
    times: StepTimes
    statistics_check: BatchStatisticsCheck
    has_trainer: bool

    def index(self, passes: LoaderPasses, /) -> int:
        """Return a loader's number, which is the same on all workers."""

    def reorder(self, passes: LoaderPasses) -> bool:
        """Fetch worker 0's shuffle state, and return whether that worked."""

    def has_running_stream(self, other_than: LoaderPasses) -> bool:
        """Return whether another streaming loader is being iterated."""

    def record_batch(self, run: LoaderPass, share: LoaderShare, asked_s: float | None = None) -> None:
        """Record that the loop gets a batch."""

    def is_unused(self, run: LoaderPass) -> bool:
        """Return whether the newest batch of the only pass to train on has had no backward pass."""

    def end_pass(self, run: LoaderPass) -> None:
        """Record the end of an iteration."""


class LoaderPasses:
    """Manages one worker's iterations over a prepared loader: shuffle order, epoch count and resume position."""

    def __init__(self, loader: Any, divider: Divider, loaders: PassTracker, *, looks_ahead: bool) -> None:
        self.loader = loader
        self.order = BatchOrder(loader)
        self.reader = BatchReader(loader, divider, self.order)
        self.looks_ahead = looks_ahead
        self.epoch = 0  # of the current pass, or of the last one if that has ended
        self.trained = self.ended = self.closed = False
        #: Whether a new loader was built from this one's attributes since its last batch.
        self.is_rebuilt = False
        self.shares: list[LoaderShare] = []  # of the newest pass
        #: For a loader that is its own iterator, the pass that ``next`` continues.
        self.cursor: Generator[Any] | None = None
        #: None until the loop asks for a batch before it has used the last.
        self.read_ahead: ReadAheadBatches | None = None
        self._loaders = loaders
        self._epoch_pass: LoaderPass | None = None
        self._saved_at: tuple[LoaderPass, int] | None = None  # an unfinished epoch, and its position at the last save
        self._resumed_order: dict[str, Any] | None = None
        self._skips = 0  # batches that were done before a resume
        self._trains_without_grad = self.has_checked_roles = False
        self._layout = batch_layout.TimeFirstCheck(loaders.meetings)
        self._subset = selection.hash_subset(loader) if loaders.meetings.comm.rank == 0 else None
        self._sums = selection.sum_tensors(loader) if loaders.meetings.comm.rank == 0 else []

    def open(self, *, restarts: bool = True) -> Generator[Any]:
        """Start a new iteration over the loader, and return its batches; see `BatchReader.open`."""
        start = time.perf_counter()
        is_nested = self._epoch_pass is not None and self._epoch_pass.running
        is_epoch = torch.is_grad_enabled() or (self._trains_without_grad and not is_nested)
        run = LoaderPass(
            self, is_epoch=is_epoch, resumes=is_epoch and self._resumed_order is not None and not self.trained
        )
        self.order.adopt_seeds()
        batches = self.reader.open(run, restarts=restarts)
        self._loaders.times.data_s += time.perf_counter() - start
        return self._iter_batches(run, batches)

    def begin(self, run: LoaderPass, *, is_random: bool, has_base_seed: bool) -> SharedScope:
        """Set the shuffle state of a loader iteration, and return its random scope. May be collective."""
        start = time.perf_counter()
        if run.resumes and self._resumed_order is not None:
            run.order = self._resumed_order
            run.position = run.updated_position = run.skips = self._skips
        else:
            run.order = self._request_order(run, is_random=is_random, has_base_seed=has_base_seed)
        if run.is_epoch:
            self._epoch_pass = run
            self.ended = False
        self._loaders.times.data_s -= time.perf_counter() - start  # waiting for other workers is not loading
        # A loader that has drawn its base seed already loads its samples outside the common draws.
        return self.order.begin(run.order, self.epoch, is_sampler_only=has_base_seed)

    def _request_order(self, run: LoaderPass, *, is_random: bool, has_base_seed: bool) -> dict[str, Any]:
        loaders, order = self._loaders, self.order
        if self.closed:
            return order.state
        variation = 0
        order.request = OrderRequest(has_base_seed, self.reader.is_stream and loaders.has_running_stream(self))
        try:
            if run.is_epoch and self.trained:
                loaders.meetings.shuffle(loaders.index(self))
            elif is_random and not loaders.reorder(self) and not run.is_epoch:
                variation = loaders.meetings.comm.step or 0
        finally:
            order.request = None
        order.in_use = True
        return vary_state(order.state, variation) if variation else order.state

    def _iter_batches(self, run: LoaderPass, batches: Batches) -> Generator[Any]:
        loaders, times, clock = self._loaders, self._loaders.times, time.perf_counter
        if self.looks_ahead:
            batches = ((batch, share._replace(last=last)) for (batch, share), last in iter_with_last_flag(batches))
        shares = self.shares = run.shares
        is_shared = self.reader.divider.workers > 1
        checks_layout = not self.reader.collates and is_shared
        checks_statistics = is_shared and loaders.meetings.comm.rank == 0
        run.running = True
        start = clock()
        try:
            for batch, share in batches:
                if len(shares) < MAX_SHARES:
                    shares.append(share)
                run.position += 1
                self.is_rebuilt = False
                loaders.record_batch(run, share, start)
                if self.read_ahead is not None:
                    self.read_ahead.add(batch, share)
                times.data_s += clock() - start
                if checks_statistics and not loaders.meetings.comm.step:
                    loaders.statistics_check.watch(batch)
                else:
                    loaders.statistics_check.stop()
                if checks_layout:
                    checks_layout = False
                    with self._layout.watch(batch, share):
                        yield batch
                else:
                    yield batch
                if self.read_ahead is None and is_shared and loaders.is_unused(run):
                    self.read_ahead = ReadAheadBatches(loaders.meetings.models)
                    self.read_ahead.add(batch, share)
                start = clock()
            run.exhausted = True
        finally:
            run.running = False
            loaders.statistics_check.stop()
            loaders.end_pass(run)
        if run is self._epoch_pass:
            self._end_epoch(run)

    def _end_epoch(self, run: LoaderPass) -> None:
        self.ended = True
        self.trained |= bool(run.skips)
        self._resumed_order = None
        if self.trained and not self.closed:
            self._loaders.meetings.end_epoch()

    def mark_trained(self, run: LoaderPass) -> None:
        """Record that the loop trains on a loader iteration, which makes it an epoch even if read without gradients."""
        if not run.is_epoch:
            if self.trained:
                self.next_epoch()
            run.is_epoch = True
            self._epoch_pass = run
            self.ended = False
        self._check_saved_epoch()
        run.trained = self.trained = True
        self._trains_without_grad = not run.has_grad
        divider = self.reader.divider
        if divider.workers > 1 and divider.rank == 0 and not self.has_checked_roles:
            self.has_checked_roles = True
            batch_layout.check_row_roles(self.loader, run.first_indices, self._loaders.meetings)

    def note_save(self) -> None:
        """Record that a checkpoint holds the current position."""
        run = self._epoch_pass
        if run is not None and self.trained and run.position != operator.length_hint(self.loader, -1):
            self._saved_at = run, run.position

    def _check_saved_epoch(self) -> None:
        """Warn if the loop has left the last epoch where it saved. Until it trains on a new one, that looks the same as
        an interruption, after which the epoch has to go on. Trainers restore the position themselves.
        """
        if self._saved_at is None:
            return
        (run, position), self._saved_at = self._saved_at, None
        meetings = self._loaders.meetings
        if run.position == position and not (run.exhausted or self._loaders.has_trainer or meetings.comm.rank):
            meetings.warn_once(
                "short epoch",
                f"the script has left a loader after batch {position} (break, islice or zip), saved, and begun another "
                "epoch. worker.load() would continue the saved epoch instead, and repeat what follows it, such as "
                "scheduler.step(). Let the loader end there itself, e.g. with RandomSampler(data, num_samples=…)",
            )

    def next_epoch(self) -> None:
        """Advance the epoch counter, and reset the position for the loader's next iteration."""
        self.epoch += 1
        self.trained = self.ended = False
        self._epoch_pass = self._resumed_order = None
        self._skips = 0

    def close(self) -> None:
        """End persistent loader processes; later passes yield whole batches again."""
        self.closed = True
        self.cursor = None
        self._layout.stop()
        if self.read_ahead is not None:
            self.read_ahead.close()
        self.reader.close()

    def first_batch(self) -> Any:
        """Return a whole batch, without taking it from the next pass."""
        return self.reader.peek(self.order.begin(self.order.state, self.epoch))

    @property
    def checksum(self) -> int | None:
        """A checksum of the current epoch's order."""
        return None if self._epoch_pass is None else self._epoch_pass.checksum

    @property
    def is_over(self) -> bool:
        """Whether the loop has trained on the current epoch and consumed all of its batches."""
        run = self._epoch_pass
        left_at_the_end = run is not None and not run.running and run.position == operator.length_hint(self.loader, -1)
        return self.trained and (self.ended or left_at_the_end)

    def state_dict(self) -> dict[str, Any]:
        """Return the position that training has reached; the same on all workers, whatever their number."""
        run = self._epoch_pass
        return {
            "epoch": self.epoch,
            "position": run.position if run is not None and self.trained else self._skips,
            "ended": self.is_over,
            "order": run.order if run is not None else self._resumed_order or self.order.state,
            "begun": self._resumed_order is not None or (run is not None and run.running),
            "generators": [generator.get_state() for generator in self.order.generators],
            "trains_without_grad": self._trains_without_grad,
            "subset": self._subset if self.trained or self.epoch or self._skips else None,
            "sums": self._sums if self.trained or self.epoch or self._skips else [],
        }

    def describe_last_update(self) -> dict[str, Any]:
        """Return the `state_dict` without the batches that no update has used, since gradients are not saved."""
        run, state = self._epoch_pass, self.state_dict()
        if run is None or self.ended or run.position == run.updated_position or not (self.trained or self.epoch):
            return state
        return state | {"position": run.updated_position, "ended": False, "begun": True}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the loader's position for its next iteration. Older checkpoints lack the keys after ``order``."""
        has_other_indices = self._subset is not None and state.get("subset") not in (None, self._subset)
        if has_other_indices or selection.have_other_sums(state.get("sums", []), self._sums):
            self._loaders.meetings.warn_once(
                "subset",
                "the checkpoint was trained on another subset of the data, so the script may now validate on samples "
                "that it has trained on. Seed the split: random_split(…, generator=torch.Generator().manual_seed(0))",
            )
        self.epoch = state["epoch"]
        self.order.state = state["order"]
        self.trained = self.ended = state["ended"]
        self.cursor = self._epoch_pass = self._saved_at = None
        self._skips = 0 if self.ended else state["position"]
        resumes = not self.ended and (self._skips or state.get("begun", True))
        self._resumed_order = state["order"] if resumes else None
        self._trains_without_grad = state.get("trains_without_grad", False)
        own_states = state.get("generators", state["order"]["own"] if resumes else ())
        for generator, own_state in zip(self.order.generators, own_states, strict=False):
            generator.set_state(own_state)
