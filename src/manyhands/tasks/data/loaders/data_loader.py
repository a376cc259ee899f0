"""Use an existing `torch.utils.data.DataLoader` as a data set, keeping its order, batches and fetching options."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from itertools import islice
from typing import Any

import torch
from torch.utils.data import DataLoader, DistributedSampler, Subset, TensorDataset, default_collate

from manyhands.errors import BadInput
from manyhands.tasks.data.dataset import Arrays, CollatedDataset
from manyhands.tasks.data.loaders.order import LoaderBatchOrder


class LoaderDataset(CollatedDataset):
    """A data set that indexes a `DataLoader`'s samples and applies its ``collate_fn``. Each of the loader's batches is
    a global batch, which the workers divide among themselves.
    """

    def __init__(self, loader: DataLoader[Any]) -> None:
        super().__init__(loader.dataset, loader.collate_fn)
        self.loader = loader
        #: The samples if they are tensors in memory; a batch is then a single indexing operation.
        self.arrays: Arrays | None = None
        if type(loader.dataset) is TensorDataset and len(loader.dataset.tensors) == 2:
            self.arrays = Arrays(*loader.dataset.tensors) if loader.collate_fn is default_collate else None

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.loader,)

    def rows(self, indices: Any) -> tuple[Any, Any]:
        if self.arrays is None:
            return super().rows(indices)
        return self.arrays.rows(torch.as_tensor(indices, dtype=torch.int64))

    @property
    def processes(self) -> int:
        """The number of processes in which the user's loader fetches items."""
        return self.loader.num_workers

    def order(self, seed_of: Callable[[int], int]) -> LoaderBatchOrder:
        """Return the `LoaderBatchOrder` of the batches that the loader's own sampler yields."""
        return LoaderBatchOrder(self.loader, seed_of)

    @cached_property
    def batch_size(self) -> int:
        """The size of a global batch; if a batch sampler varies it, the largest of the first 1000 batches."""
        stated = self.loader.batch_size or getattr(self.loader.batch_sampler, "batch_size", None)
        if stated is not None:
            return int(stated)
        return max((len(batch) for batch in islice(self.order(_zero_seed).epoch(0), 1000)), default=1)

    @cached_property
    def epoch_steps(self) -> int | None:
        """The number of batches in an epoch; None if the sampler has no length."""
        try:
            return len(self.loader)
        except TypeError:
            return None

    @cached_property
    def epoch_samples(self) -> int:
        """The number of samples in an epoch's batches, without those that ``drop_last`` leaves out."""
        if self.epoch_steps is None:
            return len(self)
        if self.loader.batch_size is None:
            return sum(len(batch) for batch in self.order(_zero_seed).epoch(0)) or 1
        samples = self.epoch_steps * self.loader.batch_size
        return samples if self.loader.drop_last else min(samples, len(self.loader.sampler))  # type: ignore[arg-type]


def _zero_seed(epoch: int) -> int:
    return 0


def index_single_pass(loader: DataLoader[Any]) -> CollatedDataset:
    """Return the samples that a test loader yields in one pass, as an indexable data set."""
    chosen = [number for batch in LoaderBatchOrder(loader, _zero_seed).epoch(0) for number in batch]
    if all(isinstance(number, int) for number in chosen):
        chosen.sort()  # so that all workers have the same order, also if the test set is shuffled
    return CollatedDataset(Subset(loader.dataset, chosen), loader.collate_fn)


def check_loader(loader: DataLoader[Any], name: str) -> None:
    """Reject a `DataLoader` whose `DistributedSampler` has several replicas, since manyhands shards batches itself."""
    for sampler in (loader.sampler, getattr(loader.batch_sampler, "sampler", None)):
        if isinstance(sampler, DistributedSampler) and sampler.num_replicas > 1:
            raise BadInput(
                f"data {name}: its DataLoader has a DistributedSampler, which selects the samples of one process. "
                "Here every worker takes its part of each batch itself. Make the loader without that sampler, with "
                "shuffle=True and the global batch size."
            )
