"""Streams: samples without indices, from an iterable data set or a `DataLoader` over one.

Every worker reads the whole stream and collates its shard of each batch, so all end together. The stream must be the
same for all workers: its draws from the shared generators are the same (`random_state`), and a factory must create the
same stream at every call. A resume restores the position of a stream with a ``state_dict``; otherwise the earlier
samples are read again and skipped.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset, default_collate

from manyhands._internal.torch_compat import tree_map
from manyhands.data.dataset import Collated, pair_of, rows_between, rows_in
from manyhands.data.loaders.open_handles import fresh
from manyhands.data.loaders.processes import METHOD, Begin, running
from manyhands.data.loaders.random_state import Apart
from manyhands.errors import BadInput

#: The assumed length of a stream that has none: neither small nor infinite.
UNKNOWN = 2**20
#: A test set is read once and kept in memory; a stream with more samples than this is assumed to be infinite.
MOST_TESTED = 10**6

#: Maps a number of samples to ``(first, last)`` of this worker's shard.
PartOf = Callable[[int], tuple[int, int]]


@dataclass(frozen=True, eq=False)
class Part:
    """A worker's rows of a batch that has been read."""

    inputs: Any
    target: Any
    count: int
    of: int  # the number of samples in the whole batch

    def __len__(self) -> int:
        return self.count


class Stream:
    """A stream as a `Dataset`, from which callers can get examples; training reads `batches`.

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

    @property
    def keeps_place(self) -> bool:
        """Whether the stream can save and restore its position. False if another process reads it."""
        processes = 0 if self._loader is None else self._loader.num_workers
        return not processes and all(hasattr(self.items, name) for name in ("state_dict", "load_state_dict"))

    def place(self) -> Any:
        """Return a copy of the stream's ``state_dict``."""
        return copy.deepcopy(self.items.state_dict())

    def __len__(self) -> int:
        """Return the length that the stream states, or `UNKNOWN`."""
        try:
            return len(self.items) or UNKNOWN
        except TypeError:
            return UNKNOWN

    def __getitem__(self, index: int, /) -> tuple[Any, Any]:
        return pair_of(self._example(0))

    def rows(self, indices: Any) -> tuple[Any, Any]:
        """Return the rows of a `Part`; for sample indices, return as many example samples from the stream's start."""
        if isinstance(indices, Part):
            return indices.inputs, indices.target
        numbers = indices.tolist()
        inputs, target = pair_of(self._join([self._example(i) for i in range(len(numbers) or 1)]))
        return (inputs, target) if numbers else (rows_between(inputs, 0, 0), rows_between(target, 0, 0))

    @property
    def _join(self) -> Callable[[list[Any]], Any]:
        """The function that collates items into a batch."""
        loader = self._loader
        return default_collate if loader is None or loader.batch_size is None else loader.collate_fn

    def _example(self, index: int) -> Any:
        if index >= len(self._examples):
            with Apart(0):
                self._examples = list(islice(self._read_all(), index + 1))
        if not self._examples:
            raise BadInput("data: a stream gives no sample; there is nothing to learn from.")
        return self._examples[index % len(self._examples)]

    def _read_all(self) -> Iterator[Any]:
        """Yield all samples from the start. A copy is read, so that the stream's position does not change."""
        if self._loader is None or self._loader.batch_size is not None:
            yield from fresh(self.items)
            return
        join = self._loader.collate_fn
        for batch in DataLoader(fresh(self.items), None, sampler=_sampler(self._loader), collate_fn=join):
            inputs, target = pair_of(batch)
            for i in range(rows_in(inputs)):
                yield tuple(_single_row(rows_between(x, i, i + 1)) for x in (inputs, target))

    def tested(self) -> Collated:
        """Read all samples into an indexed data set in memory."""
        with Apart(0):
            samples = list(islice(self._read_all(), MOST_TESTED + 1))
        if len(samples) > MOST_TESTED:
            raise BadInput(
                f"data: a stream of test samples has more than {MOST_TESTED}; an evaluation reads the whole test "
                "set, so it must end. Give fewer, or a data set with numbered samples."
            )
        return Collated(samples, self._join)

    def batches(
        self, size: int, part_of: PartOf, *, seed: int, place: Any = None, passed: int = 0, processes: int = 0
    ) -> Iterator[Part]:
        """Yield this worker's shard of every batch of ``size``, from the position ``place`` or from the start.

        The first ``passed`` samples are skipped. ``seed`` is for draws from the shared generators, and equal on all
        workers.
        """
        template = self._loader
        if template is None:
            items = Restarting(partial(islice, self.items, passed, None))
            passed = 0
            template = DataLoader(items, size, num_workers=min(processes, 1))  # each would read the whole stream
        loader = self._reader(template, part_of, seed)
        if place is not None:
            self.items.load_state_dict(place)
        apart = Apart(seed)
        if loader.num_workers:
            with running(loader) as shards:
                yield from _skip_samples(passed, shards)
            return
        with apart:
            shards = iter(loader)
        yield from _skip_samples(passed, _fetch_within(apart, shards))

    def _reader(self, template: DataLoader[Any], part_of: PartOf, seed: int) -> DataLoader[Any]:
        """Build a loader like ``template`` that collates only this worker's shard."""
        take_shard = _cut_part if template.batch_size is None else _join_part
        return DataLoader(
            template.dataset,
            batch_size=template.batch_size,
            sampler=_sampler(template),
            drop_last=template.drop_last,
            collate_fn=partial(take_shard, template.collate_fn, part_of),
            num_workers=template.num_workers,
            worker_init_fn=Begin(self.items, template.worker_init_fn),
            timeout=template.timeout,
            prefetch_factor=template.prefetch_factor,
            multiprocessing_context=METHOD if template.num_workers else None,
            generator=torch.Generator().manual_seed(seed),
        )


def _sampler(loader: DataLoader[Any]) -> Any:
    """Return the sampler of a loader whose indexed items are whole batches, else None."""
    return None if isinstance(loader.dataset, IterableDataset) else loader.sampler


def _single_row(tree: Any) -> Any:
    """Return the single row of a pytree of tensors."""
    return tree_map(lambda x: x[0] if isinstance(x, Tensor) else x, tree)


def _fetch_within(apart: Apart, shards: Iterator[Part]) -> Iterator[Part]:
    """Fetch each batch with the random state of ``apart``."""
    while True:
        with apart:
            shard = next(shards, None)
        if shard is None:
            return
        yield shard


def _skip_samples(passed: int, shards: Iterator[Part]) -> Iterator[Part]:
    """Skip the batches that hold the first ``passed`` samples."""
    for shard in shards:
        if passed <= 0:
            yield shard
        passed -= shard.of


class Restarting(IterableDataset[Any]):
    """The samples of a generator function, which is called each time the stream begins."""

    def __init__(self, make: Callable[[], Iterator[Any]]) -> None:
        self._make = make

    def __iter__(self) -> Iterator[Any]:
        return self._make()


def _join_part(collate: Callable[[Any], Any], part_of: PartOf, items: list[Any]) -> Part:
    """Collate one worker's shard of a batch's items."""
    first, last = part_of(len(items))
    inputs, target = pair_of(collate(items[first:last] or items[:1]))
    if first == last:
        inputs, target = rows_between(inputs, 0, 0), rows_between(target, 0, 0)
    return Part(inputs, target, last - first, len(items))


def _cut_part(collate: Callable[[Any], Any], part_of: PartOf, batch: Any) -> Part:
    """Slice one worker's shard out of a batch that the data set has collated itself."""
    inputs, target = pair_of(collate(batch))
    total = rows_in(inputs)
    first, last = part_of(total)
    return Part(rows_between(inputs, first, last), rows_between(target, first, last), last - first, total)
