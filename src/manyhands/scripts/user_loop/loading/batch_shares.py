"""Assigns the samples of a batch to the workers.

If a batch has too few samples, some workers get a *filler*: other workers' samples, which count for nothing.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from torch.utils.data import DistributedSampler

from manyhands.communication.topology import split_evenly
from manyhands.scripts.user_loop.loading.batch_rows import count_plain_rows, count_rows, take_rows
from manyhands.training.sampling.proportions import Proportions


class LoaderShare(NamedTuple):
    """A worker's slice ``[lo, hi)`` of a batch of ``total`` samples. ``own`` is the number that count toward the loss:
    0 for a filler, which only repeats another worker's samples.
    """

    lo: int
    hi: int
    own: int
    total: int
    last: bool = False  # of the pass; known only where the loader looks ahead


@dataclasses.dataclass
class Divider:
    """Selects one worker's slice of each batch: at least `Divider.min_samples` samples, or, if the batch is too small,
    a filler that repeats another worker's samples.
    """

    rank: int
    workers: int
    min_samples: int = 1
    #: Of the workers' shares; None: they are equal. A pass counts its batches in a copy of its own.
    proportions: Proportions | None = None
    #: The workers that get no share any more. The list may grow during a pass.
    lost: Sequence[int] = ()

    def count_active(self) -> int:
        """Return the number of workers that get shares."""
        return self.workers - len(self.lost)

    def copy_for_pass(self) -> Divider:
        """Return the divider for a new pass, which begins with the current proportions."""
        if self.proportions is None:
            return self
        least = max(self.proportions.least, self.min_samples)
        return dataclasses.replace(self, proportions=Proportions(self.proportions.weights, least))

    def share(self, total: int) -> LoaderShare:
        """Return this worker's share of the next batch, which has ``total`` samples."""
        if self.lost:
            left = [rank for rank in range(self.workers) if rank not in self.lost]
            proportions = self.proportions and self.proportions.select_ranks(left)
            return Divider(left.index(self.rank), len(left), self.min_samples, proportions).share(total)
        if self.proportions is not None and (
            bounds := self.proportions.bounds(total, self.rank, self.proportions.undivided)
        ):
            lo, hi = bounds
            return LoaderShare(lo, hi, hi - lo, total)
        return _compute_share(total, self.rank, self.workers, self.min_samples)

    def needs_fillers(self, total: int) -> bool:
        """Return whether a batch of ``total`` samples is so small that some workers must repeat others' samples."""
        return max(total // self.min_samples, 1) < self.count_active()

    def collate(self, collate: Callable[[Any], Any], samples: Sequence[Any]) -> tuple[Any, LoaderShare]:
        """Collate this worker's part of ``samples``; return the batch and its share."""
        share = self.share(len(samples))
        return collate(samples[share.lo : share.hi]), share

    def rows(self, batch: Any) -> tuple[Any, LoaderShare]:
        """Return this worker's rows of a batch, and its share."""
        if self.workers > 1 and (total := count_plain_rows(batch)) is not None:
            share = self.share(total)
            rows = slice(share.lo, share.hi)
            return type(batch)([tensor[rows] for tensor in batch]), share
        share = self.share(count_rows(batch, alike=self.workers > 1))
        return batch if self.workers == 1 else take_rows(batch, slice(share.lo, share.hi), share.total), share


@functools.lru_cache(maxsize=256)
def _compute_share(total: int, rank: int, workers: int, fewest: int) -> LoaderShare:
    busy = min(workers, max(total // fewest, 1))
    lo, hi = split_evenly(total, busy)[rank % busy]
    return LoaderShare(lo, hi, hi - lo if rank < busy else 0, total)


def is_divided(loader: Any) -> bool:
    """Return whether the loader has a `DistributedSampler`, and so already yields only this worker's samples."""
    samplers = getattr(loader, "sampler", None), getattr(getattr(loader, "batch_sampler", None), "sampler", None)
    return any(isinstance(sampler, DistributedSampler) and sampler.num_replicas > 1 for sampler in samplers)
