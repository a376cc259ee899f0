"""Streams: samples without indices, from an iterable data set or a `DataLoader` over one.

Every worker reads the whole stream and collates its shard of each batch, so all end together. The stream must be the
same for all workers: its draws from the shared generators are the same (`random_state`), and a factory must create the
same stream at every call. A resume restores the position of a stream with a ``state_dict`` that the worker reads
itself; otherwise the earlier samples are read again and skipped.
"""

import contextlib
import copy
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import islice
from operator import itemgetter
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset, default_collate

from manyhands._internal.torch_compat.trees import tree_map_only
from manyhands.errors import BadInput
from manyhands.tasks.data.dataset import CollatedDataset, count_batch_rows, slice_samples, unpack_batch
from manyhands.tasks.data.loaders.open_handles import copy_dataset
from manyhands.tasks.data.loaders.processes import START_METHOD, LoaderProcessInit, open_loader
from manyhands.tasks.data.loaders.random_state import SeededScope

#: The assumed length of a stream that has none: neither small nor infinite.
UNKNOWN_LENGTH = 2**20
#: A test set is read once and kept in memory; a stream with more samples than this is assumed to be infinite.
MAX_TEST_SAMPLES = 10**6

#: Maps a number of samples to ``(first, last)`` of this worker's shard.
ShardRangeFn = Callable[[int], tuple[int, int]]


@dataclass(frozen=True, eq=False)
class BatchShard:
    """One worker's collated shard of a global batch from a stream, with the sizes of the shard and the whole batch."""

    inputs: Any
    target: Any
    count: int
    global_count: int  # the number of samples in the whole batch

    def __len__(self) -> int:
        return self.count


class SampleStream:
    """A `Dataset` adapter for an iterable of samples. Indexing returns only examples; training uses `iter_batches`.

    ``source`` is an iterable that begins again at every ``iter``, or a `DataLoader` without indexed samples.
    """

    def __init__(self, source: Any) -> None:
        self.source = source
        self._loader: DataLoader[Any] | None = source if isinstance(source, DataLoader) else None
        self.items: Any = source if self._loader is None else self._loader.dataset
        self._examples: list[Any] = []

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.source,)

    @property
    def batch_size(self) -> int | None:
        """The size of a global batch, if the source is a loader that has one."""
        return None if self._loader is None else self._loader.batch_size

    def is_stateful(self, fetchers: int = 0) -> bool:
        """Return whether the stream can save and restore its position. False if another process reads it."""
        processes = fetchers if self._loader is None else self._loader.num_workers
        return not processes and all(hasattr(self.items, name) for name in ("state_dict", "load_state_dict"))

    def get_position(self) -> Any:
        """Return a copy of the stream's ``state_dict``."""
        return copy.deepcopy(self.items.state_dict())

    def __len__(self) -> int:
        """Return the length that the stream states, or `UNKNOWN_LENGTH`."""
        try:
            return len(self.items) or UNKNOWN_LENGTH
        except TypeError:
            return UNKNOWN_LENGTH

    def __getitem__(self, index: int, /) -> tuple[Any, Any]:
        return unpack_batch(self._get_example(0))

    def rows(self, indices: Any) -> tuple[Any, Any]:
        """Return a `BatchShard`'s inputs and target; given indices, return as many examples from the stream's start."""
        if isinstance(indices, BatchShard):
            return indices.inputs, indices.target
        numbers = indices.tolist()
        inputs, target = unpack_batch(self._collate_fn([self._get_example(i) for i in range(len(numbers) or 1)]))
        return (inputs, target) if numbers else (slice_samples(inputs, 0, 0), slice_samples(target, 0, 0))

    @property
    def _collate_fn(self) -> Callable[[list[Any]], Any]:
        """The function that collates items into a batch."""
        loader = self._loader
        return default_collate if loader is None or loader.batch_size is None else loader.collate_fn

    def _get_example(self, index: int) -> Any:
        if index >= len(self._examples):
            with SeededScope(0):
                self._examples = list(islice(self._read_all(), index + 1))
        if not self._examples:
            raise BadInput("data: a stream gives no sample; there is nothing to learn from.")
        return self._examples[index % len(self._examples)]

    def _read_all(self) -> Iterator[Any]:
        """Yield all samples from the start. A copy is read, so that the stream's position does not change."""
        if self._loader is None or self._loader.batch_size is not None:
            yield from copy_dataset(self.items)
            return
        join = self._loader.collate_fn
        for batch in DataLoader(copy_dataset(self.items), None, sampler=_get_sampler(self._loader), collate_fn=join):
            inputs, target = unpack_batch(batch)
            for i in range(count_batch_rows(inputs)):
                yield tree_map_only(Tensor, itemgetter(i), (inputs, target))

    def read_test_set(self) -> CollatedDataset:
        """Read all samples into an indexed data set in memory."""
        with SeededScope(0):
            samples = list(islice(self._read_all(), MAX_TEST_SAMPLES + 1))
        if len(samples) > MAX_TEST_SAMPLES:
            raise BadInput(
                f"data: a stream of test samples has more than {MAX_TEST_SAMPLES}; an evaluation reads the whole test "
                "set, so it must end. Give fewer, or a data set with numbered samples."
            )
        return CollatedDataset(samples, self._collate_fn)

    def iter_batches(
        self, size: int, part_of: ShardRangeFn, *, seed: int, place: Any = None, passed: int = 0, processes: int = 0
    ) -> Iterator[BatchShard]:
        """Yield this worker's shard of every batch of ``size``, from the position ``place`` or from the start.

        The first ``passed`` samples are skipped. ``seed`` is for draws from the shared generators, and equal on all
        workers.
        """
        template = self._loader
        if template is None:
            items = GeneratorDataset(partial(islice, self.items, passed, None))
            passed = 0
            template = DataLoader(items, size, num_workers=min(processes, 1))  # each would read the whole stream
        loader = self._make_shard_loader(template, part_of, seed)
        if place is not None:
            self.items.load_state_dict(place)
        if loader.num_workers:
            with open_loader(loader) as shards:
                yield from _skip_samples(passed, shards)
            return
        shards = SeededScope(seed).iterate(loader, 1)  # so that the model's random state is unaffected
        try:
            yield from _skip_samples(passed, shards)
        finally:
            if place is not None:
                _clear_loaded_state(self.items)

    def _make_shard_loader(self, template: DataLoader[Any], part_of: ShardRangeFn, seed: int) -> DataLoader[Any]:
        """Build a loader like ``template`` that collates only this worker's shard."""
        take_shard = _slice_shard if template.batch_size is None else _collate_shard
        return DataLoader(
            template.dataset,
            batch_size=template.batch_size,
            sampler=_get_sampler(template),
            drop_last=template.drop_last,
            collate_fn=partial(take_shard, template.collate_fn, part_of),
            num_workers=template.num_workers,
            worker_init_fn=LoaderProcessInit(self.items, template.worker_init_fn),
            timeout=template.timeout,
            prefetch_factor=template.prefetch_factor,
            multiprocessing_context=START_METHOD if template.num_workers else None,
            generator=torch.Generator().manual_seed(seed),
        )


def _clear_loaded_state(items: Any) -> None:
    """Let a Hugging Face stream, or one that ``items`` holds, begin at its start again.

    Before datasets 5.3, it applies a loaded state at every ``iter`` until ``set_epoch`` is called, which would also
    change its order. Later ones apply it once, and refuse an empty state.
    """
    stream_class: Any = getattr(sys.modules.get("datasets.iterable_dataset"), "IterableDataset", ())
    for part in (items, *getattr(items, "__dict__", {}).values()):
        if isinstance(part, stream_class):
            with contextlib.suppress(KeyError):
                part.load_state_dict({})


def _get_sampler(loader: DataLoader[Any]) -> Any:
    """Return the sampler of a loader whose indexed items are whole batches, else None."""
    return None if isinstance(loader.dataset, IterableDataset) else loader.sampler


def _skip_samples(passed: int, shards: Iterator[BatchShard]) -> Iterator[BatchShard]:
    """Skip the batches that hold the first ``passed`` samples."""
    for shard in shards:
        if passed <= 0:
            yield shard
        passed -= shard.global_count


class GeneratorDataset(IterableDataset[Any]):
    """The samples of a generator function, which is called each time the stream begins."""

    def __init__(self, make: Callable[[], Iterator[Any]]) -> None:
        self._make = make

    def __iter__(self) -> Iterator[Any]:
        return self._make()


def _collate_shard(collate: Callable[[Any], Any], part_of: ShardRangeFn, items: list[Any]) -> BatchShard:
    """Collate one worker's shard of a batch's items."""
    first, last = part_of(len(items))
    inputs, target = unpack_batch(collate(items[first:last] or items[:1]))
    if first == last:
        inputs, target = slice_samples(inputs, 0, 0), slice_samples(target, 0, 0)
    return BatchShard(inputs, target, last - first, len(items))


def _slice_shard(collate: Callable[[Any], Any], part_of: ShardRangeFn, batch: Any) -> BatchShard:
    """Slice one worker's shard out of a batch that the data set has collated itself."""
    inputs, target = unpack_batch(collate(batch))
    total = count_batch_rows(inputs)
    first, last = part_of(total)
    return BatchShard(slice_samples(inputs, first, last), slice_samples(target, first, last), last - first, total)
