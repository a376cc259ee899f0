"""Divides every batch of a loader among the workers, so the loop has the batches and steps of a single process.

    a DataLoader with numbered samples    the numbers are divided; each sample is read once
    a DataLoader over a stream            every worker reads the stream, and collates its part of each batch
    anything else that yields batches     every worker reads each batch, and keeps its rows

If a batch has too few samples, some workers get a *filler*: other workers' samples, which count for nothing.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import operator
import time
import zlib
from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch
from torch.utils.data import (
    DataLoader,
    DistributedSampler,
    IterableDataset,
    TensorDataset,
    default_collate,
    get_worker_info,
)

from manyhands.communication.topology import shares
from manyhands.data import random_state
from manyhands.data.order import BLOCK
from manyhands.data.processes import Begin
from manyhands.errors import OutOfStep
from manyhands.own_loop.batch_order import BatchOrder, CommonDraws
from manyhands.own_loop.batch_rows import count_rows, take_rows
from manyhands.own_loop.step_times import StepTimes
from manyhands.training.samples.loader_sampler import with_last
from manyhands.training.samples.sampler import worker_seed

#: Of a longer pass, the shares are not kept for `LoopWorker.gather`.
MOST_SHARES = 1_000_000


class Share(NamedTuple):
    """A worker's part of a batch of ``total`` samples: it gets ``[lo, hi)``, of which ``own`` are its own."""

    lo: int
    hi: int
    own: int
    total: int
    last: bool = False  # of the pass; known only where the loader looks ahead


@dataclass
class Divider:
    """Which samples of a batch worker ``rank`` gets: at least ``fewest``, or a filler."""

    rank: int
    workers: int
    fewest: int = 1

    def share(self, total: int) -> Share:
        """This worker's share of ``total`` samples."""
        return _share(total, self.rank, self.workers, self.fewest)

    def collate(self, collate: Callable[[Any], Any], samples: Sequence[Any]) -> tuple[Any, Share]:
        """This worker's part of ``samples`` as a batch, and its share."""
        share = self.share(len(samples))
        return collate(samples[share.lo : share.hi]), share

    def rows(self, batch: Any) -> tuple[Any, Share]:
        """This worker's rows of a batch, and its share."""
        share = self.share(count_rows(batch, alike=self.workers > 1))
        return batch if self.workers == 1 else take_rows(batch, slice(share.lo, share.hi), share.total), share


@functools.lru_cache(maxsize=256)
def _share(total: int, rank: int, workers: int, fewest: int) -> Share:
    busy = min(workers, max(total // fewest, 1))
    lo, hi = shares(total, busy)[rank % busy]
    return Share(lo, hi, hi - lo if rank < busy else 0, total)


class Meetings(Protocol):
    """What loaders need of the `Coordinator`."""

    def agree(self) -> None:
        """A pass that was trained on has ended."""

    def shuffle(self, index: int) -> None:
        """Loader ``index`` needs the order of its next pass."""


class Passes:
    """The passes of one worker over the user's ``loader``."""

    def __init__(self, loader: Any, divider: Divider, loaders: Loaders, *, looks_ahead: bool) -> None:
        self.loader, self.order = loader, BatchOrder(loader)
        self.epoch = 0  # of the current pass, or of the last one if that has ended
        self.position = 0  # batches that the loop has had in it
        self.trained = self.ended = False
        self.running = 0  # iterators that the loop holds
        self.shares: list[Share] = []  # of the newest pass
        self.checksum: int | None = None  # of its first batch's numbers
        self._skips = 0  # batches that were done before a resume
        self._unfinished_evaluations = 0
        self._loaders, self._looks_ahead = loaders, looks_ahead
        self._divider = Divider(0, 1) if is_divided(loader) else divider
        self._numbers: Iterator[Any] = iter(())
        self._inner, self._read = loader, self._whole_batches
        if isinstance(loader, DataLoader) and loader.batch_sampler is not None:
            self._inner = copy.copy(loader)
            changes: dict[str, Any] = {"_iterator": None, "in_order": True}
            begin = loader.worker_init_fn
            if isinstance(loader.dataset, IterableDataset):
                changes["collate_fn"] = functools.partial(self._divider.collate, loader.collate_fn)
                self._read = self._streamed
            else:
                changes["batch_sampler"] = _Lazily(lambda: self._numbers, loader)
                begin = functools.partial(_seed_process, divider.rank, begin)
                self._read = self._numbered
            forks = loader.multiprocessing_context is None
            vars(self._inner).update(changes, worker_init_fn=Begin(loader.dataset, begin) if forks else begin)

    def __iter__(self) -> Iterator[Any]:
        loaders = self._loaders
        if self._inner is None:
            return iter(self.loader)
        if not torch.is_grad_enabled():
            return self._evaluation()
        if self.trained:
            loaders.meetings.shuffle(loaders.index(self))
        return self._training()

    def close(self) -> None:
        """End persistent loader processes; later passes yield whole batches again."""
        self._inner = None

    def next_epoch(self) -> None:
        """The next pass is another epoch."""
        self.epoch, self.checksum = self.epoch + 1, None
        self.trained, self.ended, self.position, self._skips = False, False, 0, 0

    def _training(self) -> Iterator[Any]:
        self.position, self.ended, epoch = self._skips, False, self.epoch
        with contextlib.closing(self._batches(self._skips, 0)) as batches:
            for position, batch in enumerate(batches, self._skips + 1):
                self.position = position
                yield batch
        self.ended = True
        self.trained |= bool(self._skips) and epoch == self.epoch
        if self.trained and self._inner is not None:
            self._loaders.meetings.agree()

    def _evaluation(self) -> Iterator[Any]:
        """A pass without gradients is no epoch. After one that the loop leaves early, the next has another order."""
        checksum, self._unfinished_evaluations = self.checksum, self._unfinished_evaluations + 1
        try:
            yield from self._batches(0, self._unfinished_evaluations - 1)
            self._unfinished_evaluations -= 1
        finally:
            self.checksum = checksum

    def _batches(self, skips: int, variation: int) -> Generator[Any]:
        loaders, times, clock = self._loaders, self._loaders.times, time.perf_counter
        began = clock()
        if not skips:
            self.order.draw_as_torch()
        batches = self._read(self.order.begin(self.epoch, variation), skips)
        if self._looks_ahead:
            batches = ((batch, share._replace(last=last)) for (batch, share), last in with_last(batches))
        shares_so_far = self.shares = []
        self.running += 1
        try:
            for batch, share in batches:
                if len(shares_so_far) < MOST_SHARES:
                    shares_so_far.append(share)
                loaders.hand_out(self, share)
                times.data_s += clock() - began
                yield batch
                began = clock()
        finally:
            self.running -= 1
            loaders.end_pass(self)

    def _numbered(self, common: CommonDraws, skips: int) -> Iterator[tuple[Any, Share]]:
        requested: deque[Share] = deque()

        def numbers() -> Iterator[Any]:
            for k, batch in enumerate(common.of(self.loader.batch_sampler, BLOCK)):
                if k == 0:
                    self.checksum = zlib.crc32(repr([int(n) for n in batch if hasattr(n, "__index__")]).encode())
                if k >= skips:
                    requested.append(share := self._divider.share(len(batch)))
                    yield batch[share.lo : share.hi]

        self._numbers = numbers()
        with common:  # the loader draws the seed of its processes first, as in a plain loop
            batches: Iterator[Any] = iter(self._inner)
        if tensors := _tensors_of(self.loader):  # one index a batch, instead of one a sample
            rows = (_row_numbers(own, len(tensors[0])) for own in self._numbers)
            batches = ([tensor.index_select(0, own) for tensor in tensors] for own in rows)
        for batch in batches:
            yield batch, requested.popleft()

    def _streamed(self, common: CommonDraws, skips: int) -> Iterator[tuple[Any, Share]]:
        return islice(common.of(self._inner, 1), skips, None)

    def _whole_batches(self, common: CommonDraws, skips: int) -> Iterator[tuple[Any, Share]]:
        return map(self._divider.rows, self._streamed(common, skips))

    def first_batch(self) -> Any:
        """The first batch of the next pass, whole."""
        with torch.random.fork_rng(devices=[]):
            return next(self.order.begin(self.epoch).of(self.loader, 1))

    def state_dict(self) -> dict[str, Any]:
        """The place that training has reached; the same on all workers, whatever their number."""
        position = self.position if self.trained else self._skips
        return {"epoch": self.epoch, "position": position, "ended": self.is_over, "order": self.order.state}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue at that place with the next pass."""
        self.epoch, self.order.state, self.checksum = state["epoch"], state["order"], None
        self.trained = self.ended = state["ended"]
        self.position = self._skips = 0 if self.ended else state["position"]

    @property
    def is_over(self) -> bool:
        """Whether the loop has had all batches of `epoch`."""
        left_at_the_end = not self.running and self.position == operator.length_hint(self.loader, -1)
        return self.trained and (self.ended or left_at_the_end)


class _Lazily:
    """A batch sampler that yields what ``batches`` returns when a pass begins."""

    def __init__(self, batches: Callable[[], Iterator[Any]], loader: DataLoader[Any]) -> None:
        self._batches, self._loader = batches, loader

    def __iter__(self) -> Iterator[Any]:
        return self._batches()

    def __len__(self) -> int:
        return len(self._loader)


def _row_numbers(indices: Any, rows: int) -> torch.Tensor:
    """A sampler's indices for ``index_select``, which takes no negative ones."""
    numbers = np.array(indices, dtype=np.int64)
    return torch.from_numpy(np.where(numbers < 0, numbers + rows, numbers))


def _tensors_of(loader: DataLoader[Any]) -> Sequence[torch.Tensor]:
    """The data set's tensors, if a batch is nothing but rows of them."""
    plain = type(loader) is DataLoader and loader.collate_fn is default_collate
    if not plain or loader.num_workers or loader.pin_memory or type(loader.dataset) is not TensorDataset:
        return ()
    tensors = loader.dataset.tensors
    return tensors if all(x.is_cpu and x.layout is torch.strided for x in tensors) else ()


def _seed_process(rank: int, users: Callable[[int], None] | None, number: int) -> None:
    """Give a loader's process other random numbers than those of other workers, so that they augment differently."""
    info = get_worker_info()
    if rank and info is not None:
        object.__setattr__(info, "seed", worker_seed(info.seed % 2**32, rank, 0))
        random_state.seed_all(info.seed)
    if users is not None:
        users(number)


def is_divided(loader: Any) -> bool:
    """Whether the loader has a `DistributedSampler`, and so yields only this worker's samples already."""
    samplers = getattr(loader, "sampler", None), getattr(getattr(loader, "batch_sampler", None), "sampler", None)
    return any(isinstance(sampler, DistributedSampler) and sampler.num_replicas > 1 for sampler in samplers)


class DividedLoader:
    """Stands for the user's loader, with its length and attributes, and yields this worker's part of each batch."""

    passes: Passes

    def __iter__(self) -> Iterator[Any]:
        return iter(self.passes)

    def __len__(self) -> int:
        return len(self.passes.loader)

    def __reduce__(self) -> tuple[Any, ...]:
        return copy.copy, (self.passes.loader,)  # a copy is the user's plain loader

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "passes").loader, name)


def divided_loader(passes: Passes) -> DividedLoader:
    """What the loop iterates over; for a `DataLoader` it is an instance of that loader's class."""
    kind = type(passes.loader)
    is_torchs = issubclass(kind, DataLoader)
    result: DividedLoader = object.__new__(
        type(kind.__name__, (DividedLoader, kind), {}) if is_torchs else DividedLoader
    )
    vars(result).update(vars(passes.loader) if is_torchs else {}, passes=passes)
    return result


class Loaders(list[Passes]):
    """All prepared loaders of a worker, and which batch the loop has at the moment."""

    def __init__(self, meetings: Meetings, times: StepTimes) -> None:
        super().__init__()
        self.meetings, self.times = meetings, times
        #: The loader that has yielded last.
        self.newest: Passes | None = None
        #: The share of the batch that backward passes are about; a trainer that reads ahead sets it.
        self.training: Share | None = None
        #: Samples of all workers in the batches that were trained on so far.
        self.samples = 0
        self._counted = False
        self._shares: dict[Passes, Share] = {}  # of each loader's newest batch, the newest last
        self._feeding: set[Passes] = set()

    def hand_out(self, passes: Passes, share: Share) -> None:
        """The loop gets a batch."""
        if passes is not self.newest:
            self.newest = passes
            self._shares = {p: s for p, s in self._shares.items() if p.running and p is not passes}
            self._feeding = {p for p in self._feeding if p.running}
        self._shares[passes] = share
        if torch.is_grad_enabled():
            self.training, self._counted = share, False
            self._feeding.add(passes)

    def end_pass(self, passes: Passes) -> None:
        """A pass is over; if it was an evaluation within another pass, training is about that one's batch again."""
        if not passes.trained and self.current is not None and passes in self._feeding:
            self._feeding.remove(passes)
            self.training = self.current

    @property
    def current(self) -> Share | None:
        """The share of the newest batch of a pass that is still under way."""
        return next((share for passes, share in reversed(self._shares.items()) if passes.running), None)

    def train_on_current(self) -> Share | None:
        """The loop trains on the batch that it has; return its share, or None if no prepared loader gave it."""
        for passes in self._feeding:
            passes.trained = True
        share = self.training
        if share is not None:
            self.samples, self._counted = self.samples + (0 if self._counted else share.total), True
            if self.newest is not None and self.newest.ended and self.current is None:
                self.training = None  # the loop has read ahead, or has batches of its own
        return share

    def training_shares(self) -> list[Share]:
        """Return the shares of all batches that the current step may be about, one for each zipped loader."""
        shares = [share for passes, share in self._shares.items() if passes in self._feeding]
        return [] if self.training is None else shares if self.training in shares else [self.training]

    def orders(self) -> list[int | None]:
        """For each loader that is trained on, a checksum of its order."""
        return [passes.checksum if passes.trained and not is_divided(passes.loader) else None for passes in self]

    def check_same_order(self, of_workers: Sequence[Sequence[int | None]]) -> None:
        """Raise if the workers' `orders` differ."""
        if any(len(set(checksums) - {None}) > 1 for checksums in zip(*of_workers, strict=True)):
            raise OutOfStep(
                "The workers' loaders yield samples in different orders, so some were used twice and others never. A "
                "sampler with a random generator of its own needs a fixed seed, e.g. np.random.default_rng(0)."
            )
