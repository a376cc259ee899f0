"""The batches from a `DataLoader`'s own sampler, epoch by epoch, the same for every worker.

A loader with its own generator yields exactly the batches of a plain loop over it. Otherwise the order depends only on
the seed and the epoch, whatever the sampler draws from. The user's loader is not changed.
"""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Callable, Iterator
from itertools import islice
from multiprocessing.reduction import ForkingPickler
from typing import Any

import torch
from torch.utils.data import DataLoader

from manyhands.tasks.data.loaders.random_state import SeededScope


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
