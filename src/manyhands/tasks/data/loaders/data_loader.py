"""Use an existing `torch.utils.data.DataLoader` as a data set, keeping its order, batches and fetching options."""

import copy
from collections import deque
from collections.abc import Callable, Iterator
from functools import cached_property
from itertools import islice
from multiprocessing.reduction import ForkingPickler
from typing import Any

import torch
from torch.utils.data import DataLoader, DistributedSampler, Subset, TensorDataset, default_collate

from manyhands.errors import BadInput
from manyhands.tasks.data.dataset import Arrays, CollatedDataset
from manyhands.tasks.data.loaders.random_state import SeededScope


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


# -- order -------------------------------------------------------------------------------------------------------------
# The batches from a `DataLoader`'s own sampler, epoch by epoch, the same for every worker.
#
# A loader with its own generator yields exactly the batches of a plain loop over it. Otherwise the order depends only
# on the seed and the epoch, whatever the sampler draws from. The user's loader is not changed.


def _reduce_generator(generator: torch.Generator) -> tuple[Any, ...]:
    return _rebuild_generator, (str(generator.device), generator.get_state().numpy().tobytes())


def _rebuild_generator(device: str, state: bytes) -> torch.Generator:
    generator = torch.Generator(device)
    generator.set_state(torch.frombuffer(bytearray(state), dtype=torch.uint8))
    return generator


# Lets generators be sent to worker processes: torch 2.13 sends the state in shared memory that may be freed too early.
ForkingPickler.register(torch.Generator, _reduce_generator)

#: The number of batches that are drawn at a time.
BATCHES_PER_DRAW = 64


def list_samplers(batch_sampler: Any) -> list[Any]:
    """Return a batch sampler and the sampler that it groups, which is None if it has none."""
    return [batch_sampler, getattr(batch_sampler, "sampler", None)]


def draw_base_seed(generator: torch.Generator | None) -> None:
    """Advance a loader's generator (None: torch's) as ``iter(loader)`` does, which draws a seed for its processes."""
    torch.empty((), dtype=torch.int64).random_(generator=generator)


class LoaderBatchOrder:
    """The batches of a loader's sampler in each epoch, as lists of indices; ``seed_of(epoch)`` gives the seed."""

    def __init__(self, loader: DataLoader[Any], seed_of: Callable[[int], int]) -> None:
        self._loader, self._seed_of = loader, seed_of
        self._next: int | None = None  # the epoch that the generators are ready for
        self._sampler: Any = None
        self._generator: torch.Generator | None = None
        self._by_user = False  # whether the order is drawn from a generator of the user's

    def epoch(self, epoch: int) -> Iterator[list[Any]]:
        """Return an iterator over the batches of an epoch."""
        if self._next != epoch:
            self._reset_sampler()
            if self._by_user:  # whose state continues from one epoch to the next
                for before in range(epoch):
                    deque(self._batches(before), maxlen=0)
        return self._batches(epoch)

    def _reset_sampler(self) -> None:
        loader = self._loader
        # Copy the sampler, but not the samples that it refers to.
        samples = {id(x): x for x in (loader.dataset, getattr(loader.sampler, "data_source", None))}
        try:
            self._sampler, self._generator = copy.deepcopy((loader.batch_sampler, loader.generator), samples)
        except Exception:  # a user's class may raise anything when it is copied
            self._sampler, self._generator = loader.batch_sampler, loader.generator
        drawn_from = [self._generator, *(getattr(part, "generator", None) for part in list_samplers(self._sampler))]
        self._by_user = any(generator is not None for generator in drawn_from)

    def _batches(self, epoch: int) -> Iterator[list[Any]]:
        self._next, seed = None, self._seed_of(epoch)
        for part in list_samplers(self._sampler):
            if callable(getattr(part, "set_epoch", None)):
                part.set_epoch(epoch)
            if hasattr(part, "generator") and not self._by_user:  # another thread may be using the shared one
                part.generator = torch.Generator().manual_seed(seed)
        scope = SeededScope(seed)
        with scope:
            batches = scope.iterate(self._sampler, BATCHES_PER_DRAW)
            if self._generator is not None:
                draw_base_seed(self._generator)
            first = list(islice(batches, 1))  # in the same block, as threads may share the sampler
        yield from first
        yield from batches
        self._next = epoch + 1
