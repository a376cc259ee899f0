"""Choose each worker's samples: one permutation per (seed, epoch), split into batches and then into shares.

    order(epoch)      = permutation of 0 … n-1, drawn from (seed, epoch) alone
    step's positions  = [p, min(p + B, n))             p = cursor.position, B = global batch
    rank's share      = the rank-th of ``workers`` contiguous parts; parts differ by at most one sample,
                        unless the sampler has `Proportions`

The number of workers divides a batch but never changes it: for any number, a step sees the same samples. Nothing is
dropped or padded, so the last batch of an epoch may be short and a worker's share may be empty; shares have to be
weighted by their size. A `Cursor` is all that a checkpoint needs. As it counts samples and not steps, a run may resume
in the middle of an epoch, on another number of workers and with another batch size, and still see every sample exactly
once per epoch (guarantee).

Cost: 8 bytes per sample and worker for the order, one ``torch.randperm`` an epoch, one slice a step.
"""

import hashlib
import logging
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor

from manyhands.communication.topology import split_evenly
from manyhands.errors import BadInput
from manyhands.tasks.data.loaders.data_loader import LoaderDataset
from manyhands.tasks.data.stream import UNKNOWN_LENGTH, BatchShard, SampleStream
from manyhands.training.sampling.proportions import Proportions

log = logging.getLogger(__name__)


class Cursor(NamedTuple):
    """Where a run stands: ``position`` samples of ``epoch`` are done, after ``step`` steps since the start.

    Always normalized: the end of an epoch is the start of the next one.
    """

    epoch: int = 0
    position: int = 0
    step: int = 0


START = Cursor()

#: Steps whose shares are sliced in one call, which takes torch half as long as one by one (0.5 µs against 0.9 µs).
STEPS_PER_BLOCK = 64


class BatchShare(NamedTuple):
    """One worker's share of the global batch of one step."""

    before: Cursor
    after: Cursor
    indices: Any  # for `Dataset.rows`: an int64 view of the epoch's order (do not write to it), or a stream's part
    global_count: int  # samples of the step over all workers


def split_evaluation_set(n: int, workers: int) -> list[tuple[int, int]]:
    """Return the bounds of each worker's part of an evaluation set, in the data's own order.

    Nothing is padded: every sample counts once, so sums and counts over the workers give the exact metric.
    """
    _require(n >= 0 and workers >= 1, f"{n} evaluation samples over {workers} workers: at least 1 worker is needed.")
    return split_evenly(n, workers)


def make_permutation(n: int, seed: int, epoch: int) -> Tensor:
    """Return the permutation of 0 … n-1 for (seed, epoch); torch's global generator is not touched.

    `_hash_seed` never changes. The shuffle is ``torch.randperm`` on a CPU generator, which torch does not promise to
    keep between releases; a golden test watches it.
    """
    return torch.randperm(n, generator=torch.Generator().manual_seed(_hash_seed("order", seed, epoch)))


def derive_epoch_seed(seed: int, epoch: int) -> int:
    """Return the seed of a user's sampler or stream in an epoch: the same on all workers."""
    return _hash_seed("order", seed, epoch)


def derive_fetch_seed(seed: int, rank: int, step: int) -> int:
    """Return the seed for loading one worker's samples of one step independently of that worker's own generators."""
    return (_hash_seed("fetch", seed, step) + rank) % 2**63


def derive_worker_seed(seed: int, rank: int, epoch: int) -> int:
    """Return the seed of a worker's own random numbers (dropout, augmentation) in an epoch, for ``torch.manual_seed``.

    Guarantee: it depends on these three numbers alone, and different ranks of an epoch start different streams (the
    low 32 bits, all that torch's CPU and NumPy's legacy generators take, differ). Seeding at the start of each epoch
    makes a resume at an epoch's start exact without a stored generator state; a resume in mid-epoch needs that state.
    """
    return (_hash_seed("worker", seed, epoch) + rank) % 2**63


def _hash_seed(purpose: str, seed: int, epoch: int) -> int:
    """Return 63 bits of SHA-256 over the text ``manyhands/purpose/seed/epoch``, least significant byte first.

    A hash, because torch's CPU generator reads only the low 32 bits of a seed (2.13: seeds 5 and 5 + 2**32 shuffle
    equally) and because seed + epoch would let epoch 1 of seed 0 repeat epoch 0 of seed 1.
    """
    digest = hashlib.sha256(f"manyhands/{purpose}/{seed}/{epoch}".encode()).digest()
    return int.from_bytes(digest[:8], "little") >> 1


def steps_per_epoch(n: int, batch_size: int) -> int:
    """Return the steps of an epoch; the last may be short."""
    return -(-n // batch_size)


class Sampler:
    """Yields one worker's share of each shuffled global batch; it stores only the current epoch's permutation.

    >>> sampler = Sampler(10, batch_size=4, workers=2, rank=0, seed=7)
    >>> [(len(share.indices), share.global_count) for share in sampler.batches(epochs=1)]
    [(2, 4), (2, 4), (1, 2)]
    """

    def __init__(
        self, n: int, *, batch_size: int, workers: int = 1, rank: int = 0, seed: int = 0, fewest: int = 1
    ) -> None:
        _require(n >= 1, "The data set is empty: training needs at least one sample.")
        _require(batch_size >= 1, f"batch_size={batch_size}: a global batch holds at least 1 sample.")
        _require(0 <= rank < workers, f"rank {rank} of {workers} workers: ranks go from 0 to workers - 1.")
        self.n, self.batch_size, self.workers, self.rank, self.seed = n, batch_size, workers, rank, seed
        #: A worker gets at least this many samples of a batch, or none.
        self.fewest = fewest
        #: Of the workers' shares; None: they are equal.
        self.proportions: Proportions | None = None
        self._epoch = -1
        self._order = torch.empty(0, dtype=torch.int64)

    @property
    def full_batch(self) -> int:
        """Size of a batch that the end of an epoch does not shorten."""
        return min(self.batch_size, self.n)

    @property
    def largest(self) -> int:
        """The most samples that any worker gets when a full batch is split evenly; the same on all workers."""
        return -(-self.full_batch // self.workers)

    @property
    def epoch_steps(self) -> int | None:
        """Steps of an epoch; None if unknown."""
        return steps_per_epoch(self.n, self.batch_size)

    def seen(self, cursor: Cursor) -> int:
        """Return the number of samples that all workers together have consumed at ``cursor``."""
        return cursor.epoch * self.n + cursor.position

    def epochs(self, cursor: Cursor) -> float:
        """Return the epochs that are done at ``cursor``, with the fraction of the current one."""
        return cursor.epoch + cursor.position / self.n

    def get_position(self, cursor: Cursor) -> Any:
        """Return the stream position that a checkpoint stores with ``cursor``; None for indexed data."""
        return None

    def restore_position(self, place: Any) -> None:
        """Resume from a stream position returned by `get_position`; do nothing for indexed data."""

    def batches(
        self, cursor: Cursor = START, *, epochs: int | None = None, steps: int | None = None
    ) -> Iterator[BatchShare]:
        """Yield this worker's share of each global batch, starting at ``cursor``.

        ``epochs`` or ``steps`` is the length of the whole run, counted from its start and not from the cursor, so that
        a resumed run is given the same number as the one it continues.
        """
        if (epochs is None) == (steps is None):
            raise BadInput(f"epochs={epochs}, steps={steps}: give exactly one of them.")
        self._check(cursor)
        return self._batches(cursor, epochs, steps)

    def _check(self, cursor: Cursor) -> None:
        """Reject a cursor that lies outside this data set."""
        _require(min(cursor) >= 0, f"{cursor} is no place in a run: nothing in it may be negative.")
        _require(
            cursor.position < self.n,
            f"The checkpoint is at sample {cursor.position} of epoch {cursor.epoch}, but the data set has {self.n} "
            "samples: it is another data set. Resume with the one the run began with.",
        )

    def _batches(self, before: Cursor, epochs: int | None, steps: int | None) -> Iterator[BatchShare]:
        while epochs is None or before.epoch < epochs:
            epoch, position, step = before
            for indices, global_count in self._split_epoch(self._get_epoch_order(epoch)[position:], step):
                if steps is not None and step >= steps:
                    return
                position += global_count
                step += 1
                after = Cursor(epoch, position, step) if position < self.n else Cursor(epoch + 1, 0, step)
                yield BatchShare(before, after, indices, global_count)
                before = after

    def _split_epoch(self, samples: Tensor, first: int) -> Iterator[tuple[Tensor, int]]:
        """Yield (this rank's share, global count) for each remaining step of an epoch, from step ``first`` on."""
        size = self.full_batch
        if self.proportions is not None:  # step by step, as they may change
            n = len(samples)
            for step, start in enumerate(range(0, n, size), first):
                count = min(size, n - start)
                lo, hi = self._get_share_bounds(count, step)
                yield samples[start + lo : start + hi], count
            return
        lo, hi = self._get_share_bounds(size)
        for start in range(0, len(samples), STEPS_PER_BLOCK * size):
            block = samples[start : start + STEPS_PER_BLOCK * size]
            steps, last = divmod(len(block), size)
            for indices in block[: steps * size].view(steps, size)[:, lo:hi].unbind():
                yield indices, size
            if last:
                lo, hi = self._get_share_bounds(last)
                yield block[steps * size + lo : steps * size + hi], last

    def _get_share_bounds(self, count: int, step: int = 0) -> tuple[int, int]:
        """Return this rank's index range in a batch of ``count`` samples; a tiny batch goes to the first ranks."""
        if self.proportions is not None and (bounds := self.proportions.bounds(count, self.rank, step)):
            return bounds
        active_workers = self.workers if count >= self.fewest * self.workers else max(count // self.fewest, 1)
        return split_evenly(count, active_workers)[self.rank] if self.rank < active_workers else (count, count)

    def _get_epoch_order(self, epoch: int) -> Tensor:
        if epoch != self._epoch:
            self._epoch, self._order = epoch, make_permutation(self.n, self.seed, epoch)
        return self._order


def _require(condition: bool, message: str) -> None:
    if not condition:
        raise BadInput(message)


# -- loader sampler ----------------------------------------------------------------------------------------------------
# Divide the batches that a `DataLoader`'s own sampler gives among the workers.
#
# The loader's batches are the global ones, of any size, and are divided into shares like any other. Every worker draws
# the same order by itself, see `data.loaders.data_loader`.


class LoaderSampler(Sampler):
    """A `Sampler` that takes its sample order and batches from the user's `DataLoader` (`LoaderDataset`)."""

    def __init__(self, data: LoaderDataset, *, workers: int, rank: int, seed: int, fewest: int = 1) -> None:
        super().__init__(
            data.epoch_samples, batch_size=data.batch_size, workers=workers, rank=rank, seed=seed, fewest=fewest
        )
        self._steps = data.epoch_steps
        self._batches_of = data.order(lambda epoch: derive_epoch_seed(seed, epoch)).epoch

    @property
    def epoch_steps(self) -> int | None:
        return self._steps

    def _batches(self, before: Cursor, epochs: int | None, steps: int | None) -> Iterator[BatchShare]:
        while epochs is None or before.epoch < epochs:
            epoch, position, step = before
            done = 0
            for numbers, is_last in iter_with_last_flag(self._batches_of(epoch)):
                done += len(numbers)
                if done <= position:  # these were done before the resume
                    continue
                if steps is not None and step >= steps:
                    return
                step += 1
                after = Cursor(epoch + 1, 0, step) if is_last else Cursor(epoch, done, step)
                lo, hi = self._get_share_bounds(len(numbers), before.step)
                own = numbers[lo:hi]
                yield BatchShare(before, after, _as_tensor(own), len(numbers))
                before = after
            if before.epoch == epoch:
                raise BadInput(
                    f"The DataLoader's sampler gives {done} samples in epoch {epoch}, and {position} of them are done, "
                    "so no sample is left. Use a sampler that starts again in every epoch."
                )


def _as_tensor(numbers: list[object]) -> object:
    """Return integer keys as a tensor, which every data set takes; other keys go to the user's data set unchanged."""
    return torch.tensor(numbers, dtype=torch.int64) if all(type(n) is int for n in numbers) else numbers


def iter_with_last_flag[T](items: Iterable[T]) -> Iterator[tuple[T, bool]]:
    """Yield each item, and whether it is the last.

    >>> list(iter_with_last_flag("ab"))
    [('a', False), ('b', True)]
    """
    iterator = iter(items)
    for item in iterator:
        for following in iterator:
            yield item, False
            item = following
        yield item, True


# -- stream sampler ----------------------------------------------------------------------------------------------------
# Divide the batches of a data stream among the workers. A stream has no indices, so each share holds its samples.
#
# The stream is read one batch ahead, to know which batch ends the epoch. Its position is saved as it was before that,
# so a checkpoint continues with the very next sample; see `data.stream`.


class StreamSampler(Sampler):
    """A `Sampler` that reads its batches from a `SampleStream`."""

    def __init__(
        self,
        data: SampleStream,
        *,
        batch_size: int,
        workers: int,
        rank: int,
        seed: int,
        processes: int = 0,
        fewest: int = 1,
    ) -> None:
        super().__init__(
            len(data), batch_size=data.batch_size or batch_size, workers=workers, rank=rank, seed=seed, fewest=fewest
        )
        self._data, self._processes = data, processes
        self._is_stateful = data.is_stateful(processes)
        #: For the newest cursors: the number of samples in all finished epochs, and the stream's position.
        self._marks: dict[Cursor, tuple[int, Any]] = {}
        self._first: tuple[int, Any] = 0, None

    @property
    def epoch_steps(self) -> int | None:
        return None if self.n == UNKNOWN_LENGTH else super().epoch_steps

    def seen(self, cursor: Cursor) -> int:
        """Return the number of samples consumed at ``cursor``, as counted while reading the stream."""
        return self._get_mark(cursor)[0] + cursor.position

    def epochs(self, cursor: Cursor) -> float:
        """Return the epochs done at ``cursor``; only completed ones if the stream's length is unknown."""
        return float(cursor.epoch) if self.n == UNKNOWN_LENGTH else super().epochs(cursor)

    def get_position(self, cursor: Cursor) -> Any:
        return list(self._get_mark(cursor))

    def _get_mark(self, cursor: Cursor) -> tuple[int, Any]:
        return self._marks.get(cursor, self._first)

    def restore_position(self, place: Any) -> None:
        if place is not None:
            ended, at = place
            self._first = ended, at

    def _check(self, cursor: Cursor) -> None:
        """Accept any cursor position, because a stream may be longer than its declared length."""

    def _batches(self, before: Cursor, epochs: int | None, steps: int | None) -> Iterator[BatchShare]:
        while (epochs is None or before.epoch < epochs) and (steps is None or before.step < steps):
            epoch, position, step = before
            parts = self._iter_parts(before)
            part = next(parts, None)
            if part is None and position == 0:
                raise BadInput(
                    f"The stream gives no sample in epoch {epoch}: every epoch reads it from the start. Let its "
                    "__iter__ begin at the first sample each time, or give fewer steps= (--steps), so that one pass is "
                    "enough."
                )
            while part is not None:
                position, step = position + part.global_count, step + 1
                place = self._data.get_position() if self._is_stateful else None
                ends = steps is not None and step >= steps  # then it is not read any further
                following = None if ends else next(parts, None)
                mark = self._get_mark(before)
                after = Cursor(epoch, position, step)
                self._marks = {before: mark, after: (mark[0], place)}
                if following is None and not ends:
                    after = Cursor(epoch + 1, 0, step)
                    self._marks = {before: mark, after: (mark[0] + position, None)}
                yield BatchShare(before, after, part, part.global_count)
                if ends:
                    return
                before, part = after, following
            if before.epoch == epoch:  # the run was resumed exactly at the end of the stream
                ended = self._get_mark(before)[0] + position
                before = Cursor(epoch + 1, 0, step)
                self._marks = {before: (ended, None)}

    def _iter_parts(self, cursor: Cursor) -> Iterator[BatchShard]:
        """Yield this worker's shard of each batch from ``cursor`` on, by seeking or by skipping used samples."""
        place = self._get_mark(cursor)[1] if self._is_stateful else None
        passed = cursor.position if place is None else 0
        if passed and self.rank == 0:
            log.warning(
                "the stream cannot resume at a position: its first %s samples are read again and skipped", f"{passed:,}"
            )
        return self._data.iter_batches(
            self.batch_size,
            self._get_share_bounds,
            seed=derive_epoch_seed(self.seed, cursor.epoch),
            place=place,
            passed=passed,
            processes=self._processes,
        )
