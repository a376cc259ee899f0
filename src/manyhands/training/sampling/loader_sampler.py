"""Divide the batches that a `DataLoader`'s own sampler gives among the workers.

The loader's batches are the global ones, of any size, and are divided into shares like any other. Every worker draws
the same order by itself, see `data.loaders.order`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TypeVar

import torch

from manyhands.errors import BadInput
from manyhands.tasks.data.loaders.data_loader import LoaderDataset
from manyhands.training.sampling.sampler import BatchShare, Cursor, Sampler, derive_epoch_seed

T = TypeVar("T")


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


def iter_with_last_flag(items: Iterable[T]) -> Iterator[tuple[T, bool]]:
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
