"""Seed, save and isolate the global random number generators of torch, Python's ``random`` and NumPy.

A user's sampler or stream must draw the same from them on every worker, or some samples would be used twice and others
never. A model's own draws must not depend on that. So samplers and streams draw inside a `RandomScope`.

Workers that are threads share Python's and NumPy's generators. For those (``own_process`` false) only torch's is
seeded, captured and restored.
"""

import contextlib
import random
import threading
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice, repeat
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Generator, Tensor

#: Threads share these generators, so only one at a time may seed and use them, as in `SeededScope`.
GENERATOR_LOCK = threading.RLock()


def seed_all(seed: int, *, own_process: bool = True) -> None:
    """Seed torch's CPU and GPU random generators and, if ``own_process``, the global ones of Python and NumPy."""
    torch.manual_seed(seed)
    if own_process:
        seed_python_and_numpy(seed)


def seed_python_and_numpy(seed: int) -> None:
    """Seed Python's and NumPy's generators."""
    random.seed(seed)
    np.random.seed(seed % 2**32)


class GeneratorStates(NamedTuple):
    """A snapshot of the torch, Python and NumPy random states in their native formats. It is faster to take than the
    checkpoint format of `capture`, which matters for loaders that need one per batch.
    """

    torch: Tensor
    python: Any  # None, like ``numpy``, if only torch's generators are concerned
    numpy: Any
    extra: tuple[tuple[Generator, Tensor], ...] = ()  # further generators, such as a loader's, each with its state


def get_states(extra: Sequence[Generator] = (), *, is_torch_only: bool = False) -> GeneratorStates:
    """Return the states of the global torch, Python and NumPy random generators, and of the ``extra`` generators.

    ``is_torch_only`` leaves out Python's and NumPy's generators, whose states are slow to copy.
    """
    return GeneratorStates(
        torch=torch.get_rng_state(),
        python=None if is_torch_only else random.getstate(),
        numpy=None if is_torch_only else np.random.get_state(legacy=False),
        extra=tuple((generator, generator.get_state()) for generator in extra),
    )


def set_states(saved: GeneratorStates) -> None:
    """Restore the random generators to the states that `get_states` returned."""
    torch.set_rng_state(saved.torch)
    if saved.python is not None:
        random.setstate(saved.python)
        np.random.set_state(saved.numpy)
    for generator, state in saved.extra:
        generator.set_state(state)


@contextlib.contextmanager
def preserve(extra: Sequence[Generator] = ()) -> Iterator[None]:
    """Restore the global torch, Python and NumPy random generators, and the ``extra`` ones, when the block exits."""
    before = get_states(extra)
    try:
        yield
    finally:
        set_states(before)


@contextlib.contextmanager
def borrow_python_and_numpy(seed: int) -> Iterator[None]:
    """Seed Python's and NumPy's generators for the block, and restore them when it exits."""
    before = get_states()
    seed_python_and_numpy(seed)
    try:
        yield
    finally:
        set_states(before._replace(torch=torch.get_rng_state()))


def capture(device: str, *, own_process: bool) -> dict[str, Any]:
    """Return the worker's random states in a form for checkpoints: torch's on the CPU and its GPU and, if
    ``own_process``, Python's and NumPy's.
    """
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
    """Restore the random states that `capture` saved; generators that were not captured do not change."""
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
    """A context manager that gives the random generators a private state, which resumes at each later entry.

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
        """Set the random generators to the states that they have when the scope is first entered."""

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
        """Return the random states to install on leaving the scope; by default those from before it was entered."""
        return self._outside

    def iterate[T](self, items: Iterable[T], block: int | Iterable[int]) -> Iterator[T]:
        """Iterate over ``items``, fetching them in chunks under this scope's random state. ``block`` is the chunk size,
        or an iterable of successive sizes.

        ``iter(items)`` is called at once, inside the scope.
        """
        with self:
            iterator = iter(items)
        # islice calls iter() on its argument, which would rewind a loader that is its own iterator.
        return self._iter_blocks(iter(iterator.__next__, object()), repeat(block) if isinstance(block, int) else block)

    def _iter_blocks[T](self, iterator: Iterator[T], sizes: Iterable[int]) -> Iterator[T]:
        for size in sizes:
            with self:
                drawn = list(islice(iterator, size))
            yield from drawn
            if len(drawn) < size:
                return


class SeededScope(RandomScope):
    """A thread-safe `RandomScope` in which the global random generators start from ``seed``."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        self._seed = seed

    def __enter__(self) -> None:
        GENERATOR_LOCK.acquire()
        super().__enter__()

    def __exit__(self, *_: object) -> None:
        super().__exit__()
        GENERATOR_LOCK.release()

    def _set_initial_states(self) -> None:
        torch.default_generator.manual_seed(self._seed)  # `torch.manual_seed` would also seed the GPUs
        seed_python_and_numpy(self._seed)
