"""The shared random number generators: torch's, Python's ``random`` and NumPy's ``np.random``.

A user's sampler or stream must draw the same from them on every worker, or some samples would be used twice and others
never. A model's own draws must not depend on that. So samplers and streams draw inside a `RandomScope`.

Workers that are threads share Python's and NumPy's generators. For those (``has_own_process`` false) only torch's is
seeded, captured and restored.
"""

from __future__ import annotations

import contextlib
import random
import threading
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice, repeat
from typing import Any, NamedTuple, TypeVar

import numpy as np
import torch
from torch import Generator, Tensor

T = TypeVar("T")

#: Threads share these generators, so only one may use them inside `SeededScope` at a time.
_LOCK = threading.RLock()


def seed_all(seed: int, *, own_process: bool = True) -> None:
    """Seed all three generators, and those of the GPUs."""
    torch.manual_seed(seed)
    if own_process:
        seed_python_and_numpy(seed)


def seed_python_and_numpy(seed: int) -> None:
    """Seed Python's and NumPy's generators."""
    random.seed(seed)
    np.random.seed(seed % 2**32)


class GeneratorStates(NamedTuple):
    """States in the generators' own form. It is faster than that of `capture`, and some loaders need it per batch."""

    torch: Tensor
    python: Any  # None, like ``numpy``, if only torch's generators are concerned
    numpy: Any
    extra: tuple[tuple[Generator, Tensor], ...] = ()  # further generators, such as a loader's, each with its state


def get_states(extra: Sequence[Generator] = (), *, is_torch_only: bool = False) -> GeneratorStates:
    """Return the states of the shared generators and of ``extra``.

    ``is_torch_only`` leaves out Python's and NumPy's generators, whose states are slow to copy.
    """
    return GeneratorStates(
        torch=torch.get_rng_state(),
        python=None if is_torch_only else random.getstate(),
        numpy=None if is_torch_only else np.random.get_state(legacy=False),
        extra=tuple((generator, generator.get_state()) for generator in extra),
    )


def set_states(saved: GeneratorStates) -> None:
    """Restore the result of `get_states`."""
    torch.set_rng_state(saved.torch)
    if saved.python is not None:
        random.setstate(saved.python)
        np.random.set_state(saved.numpy)
    for generator, state in saved.extra:
        generator.set_state(state)


@contextlib.contextmanager
def preserve(extra: Sequence[Generator] = ()) -> Iterator[None]:
    """Undo all draws from the shared generators and from ``extra`` at the end of the block."""
    before = get_states(extra)
    try:
        yield
    finally:
        set_states(before)


def capture(device: str, *, own_process: bool) -> dict[str, Any]:
    """Return the states of all generators, with that of the worker's GPU, in a form for checkpoints."""
    current = get_states()
    state: dict[str, Any] = {"torch": current.torch.view(torch.uint8)}
    if device != "cpu":
        state["cuda"] = torch.cuda.get_rng_state(device)
    if own_process:
        _, words, gauss = current.python
        state["python"] = {"words": torch.tensor(words, dtype=torch.int64), "gauss": gauss}
        if current.numpy["bit_generator"] == "MT19937":  # a user may have replaced it
            state["numpy"] = {
                "words": torch.from_numpy(current.numpy["state"]["key"].astype(np.int64)),
                "position": int(current.numpy["state"]["pos"]),
                "has_gauss": int(current.numpy["has_gauss"]),
                "gauss": float(current.numpy["gauss"]),
            }
    return state


def restore(state: Mapping[str, Any], device: str, *, own_process: bool) -> None:
    """Restore the result of `capture`; generators that were not captured do not change."""
    torch.set_rng_state(state["torch"])
    if device != "cpu" and "cuda" in state:
        torch.cuda.set_rng_state(state["cuda"], device)
    if own_process and "python" in state:
        python = state["python"]
        random.setstate((3, tuple(python["words"].tolist()), python["gauss"]))
    if own_process and "numpy" in state:
        numpy_state = state["numpy"]
        words = numpy_state["words"].numpy().astype(np.uint32)
        np.random.set_state(("MT19937", words, numpy_state["position"], numpy_state["has_gauss"], numpy_state["gauss"]))


class RandomScope(ABC):
    """Inside ``with``, the generators have a separate state, which continues when the scope is entered again.

    It covers the shared generators and ``extra``; see `get_states` for ``is_torch_only``. Nested blocks count as one.
    """

    _outside: GeneratorStates  # at the entry to the current block

    def __init__(self, extra: Sequence[Generator] = (), *, is_torch_only: bool = False) -> None:
        self._extra = extra
        self._is_torch_only = is_torch_only
        self._inside: GeneratorStates | None = None  # at the end of the last block
        self._depth = 0

    @abstractmethod
    def _set_initial_states(self) -> None:
        """Give the generators the states with which the first block begins."""

    def __enter__(self) -> None:
        self._depth += 1
        if self._depth == 1:
            self._outside = self._get_states()
            if self._inside is None:
                self._set_initial_states()
            else:
                set_states(self._inside)

    def __exit__(self, *_: object) -> None:
        self._depth -= 1
        if self._depth == 0:
            self._inside = self._get_states()
            set_states(self._choose_states_after(self._inside))

    def _get_states(self) -> GeneratorStates:
        return get_states(self._extra, is_torch_only=self._is_torch_only)

    def _choose_states_after(self, inside: GeneratorStates) -> GeneratorStates:
        """Return the states with which to continue after a block that has ended with ``inside``."""
        return self._outside

    def iterate(self, items: Iterable[T], block: int | Iterable[int]) -> Iterator[T]:
        """Iterate over ``items``, of which ``block`` at a time are made inside the scope; it may be a series of sizes.

        ``iter(items)`` is called at once, inside the scope.
        """
        with self:
            iterator = iter(items)
        # islice calls iter() on its argument, which would rewind a loader that is its own iterator.
        return self._iter_blocks(iter(iterator.__next__, object()), repeat(block) if isinstance(block, int) else block)

    def _iter_blocks(self, iterator: Iterator[T], sizes: Iterable[int]) -> Iterator[T]:
        for size in sizes:
            with self:
                drawn = list(islice(iterator, size))
            yield from drawn
            if len(drawn) < size:
                return


class SeededScope(RandomScope):
    """A `RandomScope` of the shared generators that begins with ``seed``. Workers that are threads may use it."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        self._seed = seed

    def __enter__(self) -> None:
        _LOCK.acquire()
        super().__enter__()

    def __exit__(self, *_: object) -> None:
        super().__exit__()
        _LOCK.release()

    def _set_initial_states(self) -> None:
        torch.default_generator.manual_seed(self._seed)  # `torch.manual_seed` would also seed the GPUs
        seed_python_and_numpy(self._seed)
