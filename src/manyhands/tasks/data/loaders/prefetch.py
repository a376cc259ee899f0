"""Fetch and collate the next batches in loader processes while a worker computes."""

from __future__ import annotations

from collections.abc import Generator, Iterable
from typing import Any

import torch
from torch.utils.data import DataLoader

from manyhands.tasks.data.dataset import CollatedDataset
from manyhands.tasks.data.loaders.data_loader import LoaderDataset
from manyhands.tasks.data.loaders.open_handles import find_open_handle
from manyhands.tasks.data.loaders.processes import (
    START_METHOD,
    DataTransfer,
    LoaderProcessInit,
    open_loader,
    probe_transfer,
)
from manyhands.tasks.data.loaders.random_state import seed_all

#: The sample numbers of a batch, and a seed for its random draws, so that results do not depend on the process.
BatchRequest = tuple[Any, int]


class _BatchDataset(torch.utils.data.Dataset[Any]):
    """A data set whose items are whole batches, one for each request."""

    def __init__(self, data: CollatedDataset) -> None:
        self._data = data

    def __getitem__(self, request: BatchRequest) -> tuple[Any, Any]:
        numbers, seed = request
        seed_all(seed)
        return self._data.rows(numbers)


def _keep_batch(batch: Any) -> Any:
    return batch


def can_fetch(data: Any) -> bool:
    """Return whether `DataLoader` subprocesses may prefetch batches from this data set.

    It must be a user's map-style data set that is not just tensors in memory and holds no open handle: processes that
    read from an already open file would share its position.
    """
    if isinstance(data, LoaderDataset) and data.arrays is not None:
        return False
    return isinstance(data, CollatedDataset) and find_open_handle(data.copy_unopened().items) is None


def probe_fetching(data: CollatedDataset) -> DataTransfer:
    """Find out how the processes of `prefetch_batches` would get this data set."""
    return probe_transfer(data.copy_unopened(), data.loader.worker_init_fn if isinstance(data, LoaderDataset) else None)


def prefetch_batches(
    data: CollatedDataset, requests: Iterable[BatchRequest], processes: int, *, pinned: bool
) -> Generator[tuple[Any, Any]]:
    """Yield a batch for each (indices, seed) request, in order, prefetched by `DataLoader` subprocesses. By default
    each subprocess runs up to two batches ahead.

    Every process reads from a copy of the data set made before its first item was fetched.
    """
    user_loader = data.loader if isinstance(data, LoaderDataset) else None
    separate = data.copy_unopened()
    loader: DataLoader[Any] = DataLoader(
        _BatchDataset(separate),
        batch_size=None,  # an item of `_BatchDataset` is a batch
        sampler=requests,
        num_workers=processes,
        collate_fn=_keep_batch,
        pin_memory=pinned,
        worker_init_fn=LoaderProcessInit(separate.items, None if user_loader is None else user_loader.worker_init_fn),
        timeout=0 if user_loader is None else user_loader.timeout,
        prefetch_factor=None if user_loader is None else user_loader.prefetch_factor,
        multiprocessing_context=START_METHOD,
        generator=torch.Generator(),  # the shared generator is for the model
    )
    with open_loader(loader) as batches:
        yield from batches
