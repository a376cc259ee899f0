"""Reads this worker's share of each batch from the user's loader, using the loader's attributes as they are when an
iteration starts.

a DataLoader over a map-style set     the indices are divided; each sample is read once
a DataLoader over a stream            every worker reads the stream, and collates its part of each batch
anything else that yields batches     every worker reads each batch, and keeps its rows
"""

import contextlib
import functools
import inspect
import zlib
from collections import deque
from collections.abc import Callable, Iterator
from itertools import chain, islice, repeat
from typing import Any, NamedTuple, NoReturn, Protocol

from torch.utils.data import (
    BatchSampler,
    DataLoader,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    default_collate,
    get_worker_info,
)

from manyhands._internal.tensor_rows import has_plain_rows, select_rows
from manyhands._internal.torch_compat.loaders import PERSISTENT_ITERATOR
from manyhands.errors import BadInput
from manyhands.scripts.user_loop.loading.batch_order import BatchOrder, SharedScope
from manyhands.scripts.user_loop.loading.batch_shares import Divider, LoaderShare, is_divided
from manyhands.tasks.data.loaders import random_state
from manyhands.tasks.data.loaders.data_loader import BATCHES_PER_DRAW, draw_base_seed
from manyhands.tasks.data.loaders.processes import LoaderProcessInit
from manyhands.training.sampling.sampler import derive_worker_seed

Batches = Iterator[tuple[Any, LoaderShare]]


class ReadingPass(Protocol):
    """The members of a `LoaderPass` that a `BatchReader` uses."""

    divider: Divider
    is_epoch: bool
    resumes: bool
    skips: int
    checksum: int | None
    first_indices: list[Any]
    order: dict[str, Any]

    def begin(self, *, is_random: bool = True, has_base_seed: bool = False) -> SharedScope:
        """Obtain the shuffle state for this loader iteration, and set ``order`` and ``skips``."""


class _RequestedBatch(NamedTuple):
    """The indices of a whole batch, and this worker's share when it was divided among ``workers``."""

    indices: Any
    share: LoaderShare
    workers: int


class _RequestedBatches:
    """Divides the batches of indices of one pass, and remembers those that the loop has not got yet."""

    def __init__(self, divider: Divider) -> None:
        self.divider = divider
        self.undivided: Iterator[Any] = iter(())
        self.pending: deque[_RequestedBatch] = deque()

    def divide(self) -> Iterator[Any]:
        """Yield this worker's indices of each batch."""
        for indices in self.undivided:
            share = self.divider.share(len(indices))
            self.pending.append(_RequestedBatch(indices, share, self.divider.count_active()))
            yield indices[share.lo : share.hi]

    def take_back(self) -> None:
        """Let the next `divide` begin with the pending batches."""
        self.undivided = chain([batch.indices for batch in self.pending], self.undivided)
        self.pending.clear()


class BatchReader:
    """Creates iterators over this worker's share of each batch of ``loader``."""

    def __init__(self, loader: Any, divider: Divider, order: BatchOrder) -> None:
        self._loader = loader
        self._order = order
        self._rank = divider.rank
        self.divider = Divider(0, 1) if is_divided(loader) else divider
        self._index_batches = _IndexBatches(loader)
        self._overrides: dict[str, Any] = {PERSISTENT_ITERATOR: None, "in_order": True}
        self._unread: list[Any] = []  # the batch that `peek` has taken from an iterator

    @property
    def collates(self) -> bool:
        """Whether the loader is a DataLoader that collates samples, so that they can be divided before collation."""
        # Not isinstance: a wrapper may report the class of the loader inside it.
        return issubclass(type(self._loader), DataLoader) and self._loader.batch_sampler is not None

    @property
    def is_stream(self) -> bool:
        """Whether the loader is a stream, read in full by every worker, that may draw random numbers per batch."""
        if self.collates:
            return isinstance(self._loader.dataset, IterableDataset)
        return type(self._loader) not in (list, tuple)

    @property
    def divides_in_processes(self) -> bool:
        """Whether the loader's own processes divide its batches, each with a copy of the divider."""
        return self.collates and self.is_stream and self._loader.num_workers > 0

    def open(self, run: ReadingPass, *, restarts: bool = True) -> Batches:
        """Return an iterator of this worker's batches with their shares, like ``iter(loader)``. If ``restarts`` is
        False, a loader that is its own iterator continues where it stopped.
        """
        if self.collates and not self.is_stream:
            return self._open_indexed(run)
        return self._iter_stream(run) if self.collates else self._iter_rows(run, restarts)

    def close(self) -> None:
        """End persistent loader processes."""
        self._overrides[PERSISTENT_ITERATOR] = None
        self._index_batches.open = lambda: iter(())

    def peek(self, common: SharedScope) -> Any:
        """Return the whole first batch without consuming it."""
        if isinstance(self._loader, Iterator) and not inspect.isgeneratorfunction(type(self._loader).__iter__):
            self._unread = self._unread or [next(common.iterate(self._loader, 1))]
            return self._unread[0]
        with self._order.undo_draws():
            return next(common.iterate(self._loader, 1))

    def _iter_rows(self, run: ReadingPass, restarts: bool) -> Batches:
        loader = self._loader
        common = run.begin(is_random=self.is_stream or run.is_epoch)
        if not self.is_stream:
            listed, positions = self._order.arrange(run.order if run.is_epoch else {})
            run.checksum = _compute_checksum(positions)
            batches = iter(listed)
        elif restarts and not self._unread:
            batches = common.iterate(loader, 1)
        else:
            batches = chain(self._unread, common.iterate(iter(loader.__next__, object()), 1))
            self._unread = []
        yield from map(run.divider.rows, islice(batches, run.skips, None))

    def _iter_stream(self, run: ReadingPass) -> Batches:
        loader = self._loader
        collate = functools.partial(run.divider.collate, loader.collate_fn)
        view = self._make_view(loader.worker_init_fn, collate_fn=collate)
        yield from islice(run.begin().iterate(view, 1), run.skips, None)

    def _open_indexed(self, run: ReadingPass) -> Batches:
        """Open a map-style loader, drawing its base seed and its order when the plain loader would."""
        loader, sampler = self._loader, self._loader.batch_sampler
        view = self._make_view(
            functools.partial(_seed_process, self._rank, loader.worker_init_fn), batch_sampler=self._index_batches
        )
        requested = _RequestedBatches(run.divider)
        is_plain = type(loader).__iter__ is DataLoader.__iter__ and not loader.num_workers
        if is_plain and inspect.isgeneratorfunction(type(sampler).__iter__):
            indices = self._divide_indices(self._iter_late_indices(run), run, requested)
            self._index_batches.open = lambda: indices
            with self._order.undo_draws() if run.resumes else contextlib.nullcontext():
                batches: Iterator[Any] = iter(view)
            if _has_tensor_rows(loader):
                data = loader.dataset
                batches = (select_rows(data, own) or default_collate([data[i] for i in own]) for own in indices)
        else:
            common = run.begin()
            self._index_batches.open = lambda: self._divide_indices(
                common.iterate(sampler, _iter_block_sizes(sampler)), run, requested
            )
            with common:
                batches = iter(view)
        return self._iter_with_shares(batches, view, requested)

    def _iter_with_shares(self, batches: Iterator[Any], view: Any, requested: _RequestedBatches) -> Batches:
        """Yield each batch with its share. Those that were fetched ahead for more workers are fetched again."""
        while True:
            for batch in batches:
                if not requested.pending:
                    self._reject_own_batches()
                if requested.pending[0].workers != requested.divider.count_active():
                    break
                yield batch, requested.pending.popleft().share
            else:
                return
            requested.take_back()
            self._index_batches.open = requested.divide
            with self._order.undo_draws():
                batches = iter(view)

    def _reject_own_batches(self) -> NoReturn:
        raise BadInput(
            f"{type(self._loader).__name__} yields a batch that its batch_sampler was not asked for, so workers cannot "
            "divide it by its indices. If it wraps another DataLoader, prepare that one; or make it a plain iterable "
            "instead of a subclass of DataLoader, and its batches are divided by rows."
        )

    def _iter_late_indices(self, run: ReadingPass) -> Iterator[Any]:
        sampler = self._loader.batch_sampler
        is_sequential = type(sampler) is BatchSampler and type(sampler.sampler) is SequentialSampler
        common = run.begin(is_random=not is_sequential, has_base_seed=True)
        if is_sequential:
            yield from sampler
            return
        if not run.order.get("has_base_seed"):  # the state is from before iter(loader)
            with common:
                draw_base_seed(self._loader.generator)
        yield from common.iterate(sampler, _iter_block_sizes(sampler))

    def _divide_indices(self, batches: Iterator[Any], run: ReadingPass, requested: _RequestedBatches) -> Iterator[Any]:
        run.first_indices = list(islice(batches, next(_iter_block_sizes(self._loader.batch_sampler))))
        run.checksum = _compute_checksum(
            [int(n) for batch in run.first_indices[:1] for n in batch if hasattr(n, "__index__")]
        )
        requested.undivided = islice(chain(run.first_indices, batches), run.skips, None)
        yield from requested.divide()

    def _make_view(self, worker_init_fn: Any, **changes: Any) -> Any:
        """Return a loader that shares all attributes with the user's, except for those that divide its batches."""
        loader = self._loader
        self._overrides.update(changes, worker_init_fn=LoaderProcessInit(loader.dataset, worker_init_fn))
        kind: type = type(loader)
        view: Any = object.__new__(_make_view_class(kind, tuple(self._overrides)))
        object.__setattr__(view, "__dict__", vars(loader))
        object.__setattr__(view, "_manyhands_overrides", self._overrides)
        return view


@functools.lru_cache(maxsize=64)
def _make_view_class(kind: type, names: tuple[str, ...]) -> type:
    def override(name: str) -> property:
        return property(
            lambda view: view._manyhands_overrides[name],
            lambda view, value: view._manyhands_overrides.update({name: value}),
        )

    members = {name: override(name) for name in names}
    return type(kind)(kind.__name__, (kind,), {"__slots__": ("_manyhands_overrides",), **members})


class _IndexBatches:
    """A batch sampler that yields what `open` returns. Persistent loader processes keep it from pass to pass."""

    def __init__(self, loader: DataLoader[Any]) -> None:
        self._loader = loader
        self.open: Callable[[], Iterator[Any]] = lambda: iter(())

    def __iter__(self) -> Iterator[Any]:
        return self.open()

    def __len__(self) -> int:
        return len(self._loader.batch_sampler)  # type: ignore[arg-type]

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader.batch_sampler, name)


def _iter_block_sizes(sampler: Any) -> Iterator[int]:
    """Yield how many batches of indices to take from the sampler at a time; switching random states is slow.

    Torch's samplers draw again when they end, which a pass that is left early must not do. So their last batch is drawn
    only when it is needed. The length of another sampler is not asked for, since computing it may draw numbers.
    """
    if type(sampler) is BatchSampler and type(sampler.sampler) is RandomSampler:
        for left in range(len(sampler) - 1, 0, -BATCHES_PER_DRAW):
            yield min(left, BATCHES_PER_DRAW)
        yield 1
    yield from repeat(BATCHES_PER_DRAW)


def _compute_checksum(numbers: list[int]) -> int:
    return zlib.crc32(repr(numbers).encode())


def _has_tensor_rows(loader: DataLoader[Any]) -> bool:
    """Return whether a batch consists only of rows of the data set's tensors."""
    is_plain = type(loader) is DataLoader and loader.collate_fn is default_collate and not loader.pin_memory
    return is_plain and has_plain_rows(loader.dataset)


def _seed_process(rank: int, user_init_fn: Callable[[int], None] | None, worker_id: int) -> None:
    """Give a loader's process other random numbers than those of other workers, so that they augment differently."""
    info = get_worker_info()
    if rank and info is not None:
        object.__setattr__(info, "seed", derive_worker_seed(info.seed % 2**32, rank, 0))
        random_state.seed_all(info.seed)
    if user_init_fn is not None:
        user_init_fn(worker_id)
