"""Divide the batches of a data stream among the workers. A stream has no indices, so each share holds its samples.

The stream is read one batch ahead, to know which batch ends the epoch. Its position is saved as it was before that, so
a checkpoint continues with the very next sample; see `data.stream`.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from typing import Any

from manyhands.errors import BadInput
from manyhands.tasks.data.stream import UNKNOWN_LENGTH, BatchShard, SampleStream
from manyhands.training.sampling.sampler import BatchShare, Cursor, Sampler, derive_epoch_seed

log = logging.getLogger(__name__)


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
