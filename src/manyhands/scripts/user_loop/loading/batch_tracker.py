"""Tracks each prepared loader's current batch, to know which samples a backward pass or ``worker.sum`` covers.

Every batch is divided among the workers, so the loop has the batches and steps of a single process.
"""

import threading
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

import torch

from manyhands.errors import BadInput, OutOfStep
from manyhands.scripts.user_loop.loading.batch_shares import Divider, LoaderShare, RowCounts, is_divided
from manyhands.scripts.user_loop.loading.batch_statistics import BatchStatisticsCheck
from manyhands.scripts.user_loop.loading.epochs import LoaderPass, LoaderPasses
from manyhands.scripts.user_loop.loading.loader_coordinator import LoaderCoordinator
from manyhands.scripts.user_loop.loading.prepared_loader import DividedLoader, make_divided_loader
from manyhands.scripts.user_loop.step_times import StepTimes

__all__ = [
    "BatchTracker",
    "DividedLoader",
    "Divider",
    "FillerUsage",
    "LoaderCoordinator",
    "LoaderPasses",
    "LoaderShare",
    "is_divided",
    "make_divided_loader",
]

ACCELERATE_ADVICE = (
    "write `from manyhands.integrations.accelerate import Accelerator`, whose prepare() also does what "
    "worker.prepare() does"
)


class FillerUsage(NamedTuple):
    """Whether fillers (copies of other workers' samples) have entered a value that the loop sums over the workers."""

    only: bool  # the value is about fillers alone, so it is left out
    mixed: bool  # it may add up fillers and this worker's own samples


class BatchTracker(list[LoaderPasses]):
    """All prepared loaders of a worker, and which batch the loop has at the moment."""

    def __init__(self, meetings: LoaderCoordinator, times: StepTimes) -> None:
        super().__init__()
        self.meetings = meetings
        self.times = times
        self.statistics_check = BatchStatisticsCheck(meetings.warn_once)
        #: The pass that has yielded last.
        self.newest: LoaderPass | None = None
        #: The share of the batch that backward passes are about.
        self.training: LoaderShare | None = None
        #: Whether a trainer calls `select_training_share`.
        self.has_trainer = False
        #: Called with each pass that yields a batch to train on, and the time at which the loop has asked for it.
        self.on_batch: Callable[[LoaderPass, float | None], None] | None = None
        #: Samples of all workers in the batches that were trained on so far.
        self.samples = 0
        #: Whether there was a backward pass since the last batch.
        self.is_batch_used = False
        self._round = 0  # batches between two backward passes have the same round
        self._running: list[LoaderPass] = []  # in the order of their newest batches
        self._sources: list[LoaderPass] = []  # that backward passes may be about, in the same order
        self._evaluations: dict[LoaderPasses, LoaderPass] = {}  # the last of each loader since the last epoch began
        self._thread = threading.get_ident()

    def forget(self, passes: LoaderPasses) -> None:
        """Remove a loader, and drop all references to it."""
        self.remove(passes)
        passes.close()
        self._evaluations.pop(passes, None)
        self._running = [run for run in self._running if run.passes is not passes]
        self._sources = [run for run in self._sources if run.passes is not passes]
        if self.newest is not None and self.newest.passes is passes:
            self.newest = None

    def reorder(self, passes: LoaderPasses) -> bool:
        """Fetch worker 0's shuffle state for a loader, and return whether that worked. It is not tried from a
        background thread, since the loop may be communicating.
        """
        return threading.get_ident() == self._thread and self.meetings.reorder(self.index(passes))

    def has_running_stream(self, other_than: LoaderPasses) -> bool:
        """Return whether another streaming loader, which may draw random numbers for each batch, is being iterated."""
        return any(run.passes is not other_than and run.passes.reader.is_stream for run in self._running)

    def record_batch(self, run: LoaderPass, share: LoaderShare, asked_s: float | None = None) -> None:
        """Record that the loop gets a batch, for which it has asked at the time ``asked_s``."""
        run.share = share
        has_grad = torch.is_grad_enabled()
        if run is not self.newest:
            self.newest = run
            self._running = [*(other for other in self._running if other is not run), run]
        sources = self._sources
        # A batch without gradients is trained on only if there is no other, as when a frozen encoder reads the loader.
        if not has_grad and any(other.has_grad and other.running for other in sources):
            return
        if not sources or sources[-1] is not run:
            others = (other for other in sources if other.running and other is not run)
            sources = self._sources = [*(other for other in others if other.has_grad == has_grad), run]
        self._round += self.is_batch_used
        self.is_batch_used = False
        run.has_grad = has_grad
        run.round = self._round
        self.training = share if len(sources) == 1 else self._choose_share(run)
        if self.on_batch is not None:
            self.on_batch(run, asked_s)

    def is_unused(self, run: LoaderPass) -> bool:
        """Return whether the newest batch of the only pass to train on has had no backward pass."""
        if self.is_batch_used or self.has_trainer or run.passes.closed:
            return False
        return run.has_grad and self._sources == [run]

    def identify_batch(self) -> None:
        """Before a backward pass of a loop that reads ahead, select the batch that its models were called with."""
        if len(self._sources) == 1 and (batches := self._sources[0].passes.read_ahead) is not None:
            share = batches.take()
            self.training = self.training if share is None or self.has_trainer else share

    def select_training_share(self, share: LoaderShare | None) -> None:
        """Name the batch that the next backward passes are about; for trainers, which read ahead."""
        self.training = share
        self.has_trainer = True

    @property
    def sources(self) -> Sequence[LoaderPass]:
        """The passes whose batches a backward pass may be about; several if loaders are zipped."""
        return self._sources

    def _choose_share(self, newest: LoaderPass) -> LoaderShare:
        """Choose which of several zipped loaders' batches weights the loss: the newest, or the largest if the newest is
        too small to give every worker its own samples.

        Otherwise the workers with a filler would get no weight, and their rows of the other batches would be lost.
        """
        if not newest.passes.reader.divider.needs_fillers(newest.share.total):
            return newest.share
        return max((run.share for run in self._find_zipped()), key=lambda share: share.total)

    def _find_zipped(self) -> list[LoaderPass]:
        return [run for run in self._sources if run.round == self._round]

    def end_pass(self, run: LoaderPass) -> None:
        """Record the end of a loader iteration. After a nested evaluation, the outer iteration's batch is again the one
        being trained on.
        """
        self._running = [other for other in self._running if other is not run]
        if run.trained or run.passes.closed:
            return
        self._evaluations[run.passes] = run
        if run in self._sources and (self._running or (run.exhausted and not run.has_grad)):
            others = [other for other in self._sources if other is not run]
            if others or not run.has_grad:
                self._sources = others
                self.training = others[-1].share if others else None

    @property
    def current(self) -> LoaderShare | None:
        """This worker's share of the newest batch among the loaders being iterated, or None."""
        return self._running[-1].share if self._running else None

    @property
    def share_for_mean(self) -> LoaderShare | None:
        """The batch share that weights ``worker.mean``: `current`, or with zipped loaders the one that weights the
        loss.
        """
        is_zipped = len(self._sources) > 1 and bool(self._running) and self._running[-1] is self._sources[-1]
        return self._choose_share(self._sources[-1]) if is_zipped else self.current

    @property
    def weight_for_mean(self) -> float:
        """This worker's weight in ``worker.mean``: its samples of `share_for_mean`. Between passes it is 1, or its part
        of the last one relative to an equal share, if that was divided in other proportions.
        """
        if (share := self.share_for_mean) is not None:
            return float(share.own)
        run = self.newest
        if run is None or not run.shares or (proportions := run.divider.proportions) is None or proportions.is_equal:
            return 1.0
        own, total = sum(share.own for share in run.shares), sum(share.total for share in run.shares)
        return own / total * run.divider.workers

    def list_row_counts(self) -> dict[str, RowCounts]:
        """Return each loader's row counts per batch, which ``worker.gather`` uses to restore sample order. They cover
        the current batches, or whole iterations once the newest has ended.
        """
        if self.newest is not None and not self.newest.running:
            self.newest.summed = len(self.newest.shares)  # a later sum is about another pass
        shares = self.find_gathered_shares()
        return {key: [(share.hi - share.lo, share.own) for share in of_pass] for key, of_pass in shares.items()}

    def find_gathered_shares(self) -> dict[str, Sequence[LoaderShare]]:
        """Return the shares from which `list_row_counts` takes its counts, by loader."""
        if self.newest is None:
            return {}
        if self.newest.running:
            shares = [(run.passes, [run.share]) for run in self._running]
        else:
            shares = [(run.passes, run.shares) for run in (*self._evaluations.values(), *self._sources, self.newest)]
        runs: dict[str, Sequence[LoaderShare]] = {}
        for passes, of_pass in reversed(shares):
            runs.setdefault(str(self.index(passes)), of_pass)
        return runs

    def train_on_current(self) -> LoaderShare | None:
        """Record that the loop trains on the batch that it has; return its share, or None if no loader gave it."""
        if not self._running:
            self._check_rebuilt()
        for run in self._sources:
            if not run.trained:
                run.passes.mark_trained(run)
                self._evaluations.clear()
        share = self.training
        if share is not None:
            if not self.is_batch_used:
                self.samples += share.total
                self.is_batch_used = True
                if len(self._sources) > 1:
                    self._check_zipped(share)
            if not self._running and self.newest is not None and self.newest.exhausted:
                self.training = None  # the loop has read ahead, or has batches of its own
        return share

    def note_update(self) -> None:
        """Record that the weights have learned from all batches so far."""
        for run in self._sources:
            run.updated_position = run.position

    def _check_rebuilt(self) -> None:
        if any(passes.is_rebuilt and passes.reader.divider.workers > 1 for passes in self):
            raise BadInput(
                "The script trains on a new loader that was built from the attributes of a prepared one. It does not "
                "divide its batches, so every worker would train on all samples. Prepare the new loader instead. With "
                f"Accelerate, {ACCELERATE_ADVICE}, and skip batches with accelerator.skip_first_batches()."
            )

    def get_training_shares(self) -> list[LoaderShare]:
        """Return the shares of all batches that the current step may be about, one for each zipped loader."""
        if self.training is None:
            return []
        if len(self._sources) == 1:
            return [self.training]
        shares = [run.share for run in self._find_zipped()]
        return shares if self.training in shares else [self.training]

    def _check_zipped(self, chosen: LoaderShare) -> None:
        """Warn if a smaller zipped batch has too few samples for all workers, so that some count twice. A batch that
        every worker has in full is exempt, since its mean is exact.
        """
        for run in self._find_zipped():
            share, divider = run.share, run.passes.reader.divider
            is_whole = share.hi - share.lo == share.total
            if not divider.rank and share.total < chosen.total and divider.needs_fillers(share.total) and not is_whole:
                self.meetings.warn_once(
                    "zipped",
                    f"a step has batches of {share.total} and {chosen.total} samples from two loaders. The smaller one "
                    f"is too small for {divider.workers} workers, so some of its samples count twice. Use "
                    "drop_last=True or a larger batch, or leave that loader unprepared",
                )

    def find_fillers(self) -> FillerUsage:
        """Report whether repeated (filler) samples may have entered the value passed to ``worker.sum``. During a loader
        iteration this covers the batches since the last sum; afterwards, all of them.
        """
        if self._running:
            run = self._running[-1]
            shares = run.shares[run.summed :]
            run.summed = len(run.shares)
            if run in self._sources:
                shares += [other.share for other in self._find_zipped()]
            return FillerUsage(only=not run.share.own, mixed=len({bool(share.own) for share in shares}) > 1)
        if (newest := self.newest) is None:
            return FillerUsage(only=False, mixed=False)
        only = not newest.trained and newest.exhausted and not any(share.own for share in newest.shares)
        others = [run for run in self._evaluations.values() if run is not newest and run.exhausted and not run.summed]
        runs = others if only else [newest, *others]
        return FillerUsage(only=only, mixed=any(not share.own for run in runs for share in run.shares))

    def identify_evaluation(self) -> int:
        """Return an ID for the loader and sample order of the newest iteration if it is an evaluation, otherwise 0."""
        run = self.newest
        if run is None or run.trained or run.checksum is None or not (run.running or run.exhausted):
            return 0
        return 0 if run.passes.reader.divider.workers == 1 else (self.index(run.passes) + 1) << 32 | run.checksum

    def check_same_evaluation(self, of_workers: Iterable[float]) -> None:
        """Warn if the workers' results of `identify_evaluation` name the same loader with different orders."""
        evaluations = {int(number) for number in of_workers}
        if len(evaluations) > 1 and len({number >> 32 for number in evaluations}) == 1:
            self.meetings.warn_once(
                "evaluation order",
                "the workers have read a shuffled loader in different orders, so the result has some samples twice and "
                "others never. Evaluate with shuffle=False, or call worker.barrier() after a worker has read it alone",
            )

    def get_order_checksums(self) -> list[int | None]:
        """Return a checksum of the order of each loader that is trained on, and None for the others."""
        return [passes.checksum if passes.trained and not is_divided(passes.loader) else None for passes in self]

    def check_same_order(self, of_workers: Sequence[Sequence[int | None]]) -> None:
        """Raise `OutOfStep` if the workers' checksums show that they read a training loader in different orders."""
        if any(len(set(checksums) - {None}) > 1 for checksums in zip(*of_workers, strict=True)):
            raise OutOfStep(
                "The workers' loaders yield samples in different orders, so some were used twice and others never. A "
                "sampler with a random generator of its own needs a fixed seed, e.g. np.random.default_rng(0)."
            )
