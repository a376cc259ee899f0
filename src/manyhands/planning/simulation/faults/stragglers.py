"""Model workers that are slow, sometimes or always: random factors on a step's computing time.

    lognormal(sigma=0.3)         each step anew: e^{σz − σ²/2}, z standard normal; similar to steps on shared hosts
    exponential()                each step anew; the mean of the largest of P is H_P = 1 + 1/2 + … + 1/P
    pareto(alpha=2.5)            each step anew, heavy tail: P(x > k x_m) = k^{−α}; rarely late, but then very late
    slow(workers=1, factor=3)    the last workers, always

The first three have mean 1, so that the mean cost of a step does not change. Several kinds are multiplied. Every worker
has its own random stream, seeded by (seed, place in the list, rank), so the order of drawing does not matter.
"""

import functools
import itertools
import math
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
from numpy.typing import NDArray

from manyhands._internal.factories import build_from_spec
from manyhands._internal.grammar import format_description
from manyhands._internal.number_checks import is_int_at_least, is_positive
from manyhands.planning.simulation.faults.registry import stragglers

#: Factors drawn at once.
DRAW_BLOCK_SIZE = 256


class Stragglers(ABC):
    """A model of slow workers; comparable, printable and parseable."""

    name: ClassVar[str]

    def __str__(self) -> str:
        return format_description(self.name, self)

    @abstractmethod
    def draw(self, generator: np.random.Generator, n: int, *, rank: int, workers: int) -> NDArray[np.float64]:
        """Draw the next ``n`` slowdown factors of a worker."""

    def rows(self, generator: np.random.Generator, workers: int) -> Iterator[NDArray[np.float64]]:
        """Yield one array of all workers' slowdown factors per step, without end, from a single random generator."""
        while True:
            yield from np.stack(
                [self.draw(generator, DRAW_BLOCK_SIZE, rank=p, workers=workers) for p in range(workers)], axis=1
            )


class RandomStragglers(Stragglers):
    """A straggler model whose slowdown factors are independent and identically distributed over workers and steps."""

    def rows(self, generator: np.random.Generator, workers: int) -> Iterator[NDArray[np.float64]]:
        while True:
            yield self.draw(generator, workers, rank=0, workers=workers)


@dataclass(frozen=True)
class Lognormal(RandomStragglers):
    """Each step takes e^{σz − σ²/2} times as long, with z standard normal; the mean is 1."""

    name: ClassVar[str] = "lognormal"
    sigma: float = 0.3

    def __post_init__(self) -> None:
        if not (is_positive(self.sigma) and self.sigma <= 5):
            raise ValueError(f"sigma={self.sigma!r}: the spread of the logarithm is a number above 0 and up to 5")

    def draw(self, generator: np.random.Generator, n: int, *, rank: int, workers: int) -> NDArray[np.float64]:
        return np.exp(self.sigma * generator.standard_normal(n) - self.sigma**2 / 2)


@dataclass(frozen=True)
class Exponential(RandomStragglers):
    """Each step takes an exponentially distributed factor as long; the mean is 1."""

    name: ClassVar[str] = "exponential"

    def draw(self, generator: np.random.Generator, n: int, *, rank: int, workers: int) -> NDArray[np.float64]:
        return generator.standard_exponential(n)


@dataclass(frozen=True)
class Pareto(RandomStragglers):
    """Each step takes x_m U^{−1/α} times as long, x_m = (α − 1)/α; the mean is 1, with rare but very long delays."""

    name: ClassVar[str] = "pareto"
    alpha: float = 2.5

    def __post_init__(self) -> None:
        if not (is_positive(self.alpha) and self.alpha > 1 and math.isfinite(self.alpha)):
            raise ValueError(
                f"alpha={self.alpha!r}: it is a number above 1, or there is no mean; up to 2 there is no variance"
            )

    def draw(self, generator: np.random.Generator, n: int, *, rank: int, workers: int) -> NDArray[np.float64]:
        return (generator.pareto(self.alpha, n) + 1) * ((self.alpha - 1) / self.alpha)


@dataclass(frozen=True)
class Slow(Stragglers):
    """The last ``workers`` always take ``factor`` times as long."""

    name: ClassVar[str] = "slow"
    workers: int = 1
    factor: float = 2.0

    def __post_init__(self) -> None:
        if not is_int_at_least(self.workers, 1):
            raise ValueError(f"workers={self.workers!r}: the number of slow workers is a positive integer")
        if not is_positive(self.factor):
            raise ValueError(f"factor={self.factor!r}: how many times as long a slow worker takes is a positive number")

    def draw(self, generator: np.random.Generator, n: int, *, rank: int, workers: int) -> NDArray[np.float64]:
        return np.full(n, self.factor if rank >= workers - self.workers else 1.0)

    def rows(self, generator: np.random.Generator, workers: int) -> Iterator[NDArray[np.float64]]:
        return itertools.repeat(np.where(np.arange(workers) >= workers - self.workers, self.factor, 1.0))


def parse_stragglers(value: str | Stragglers) -> Stragglers:
    """Parse the description of one straggler model."""
    return build_from_spec("stragglers", value, stragglers, Stragglers, "lognormal(sigma=0.3)")  # type: ignore[type-abstract]


class RecordedDelays:
    """Replays slowdown factors measured on concurrent workers; an alternative to the random factors of `Delays`.

    ``factors`` is (steps × measured workers). Each row is one point in time, which preserves correlated delays.
    Further workers reuse the columns, starting at other steps.
    """

    kinds = ("recorded",)

    def __init__(self, factors: NDArray[np.float64], workers: int) -> None:
        self._factors, self.workers = factors, workers

    def of(self, rank: int) -> Iterator[float]:
        """Iterate over the slowdown factors of one worker, without end."""
        width = self._factors.shape[1]
        column = np.roll(self._factors[:, rank % width], self._shift(rank // width))
        return itertools.cycle(column.tolist())

    def rows(self) -> Iterator[NDArray[np.float64]]:
        """Yield one array of all workers' slowdown factors per step, without end; the values match those of `of`."""
        width = self._factors.shape[1]
        blocks = -(-self.workers // width)
        shifted = [np.roll(self._factors, self._shift(n), axis=0) for n in range(blocks)]
        return itertools.cycle(np.concatenate(shifted, axis=1)[:, : self.workers])

    def _shift(self, block: int) -> int:
        """Return the step offset at which a group of workers replays the recording; the golden ratio spreads offsets
        evenly.
        """
        return int(len(self._factors) * (block * 0.6180339887498949 % 1.0))


class Delays:
    """Draws each worker's slowdown factor for each step from straggler models; without any model, all factors are 1."""

    def __init__(self, kinds: Sequence[Stragglers], workers: int, seed: int) -> None:
        self.kinds, self.workers, self.seed = tuple(kinds), workers, seed

    def of(self, rank: int) -> Iterator[float]:
        """Iterate over the slowdown factors of one worker, without end."""
        if not self.kinds:
            return itertools.repeat(1.0)
        return (factor for block in self._blocks(rank) for factor in block.tolist())

    def rows(self) -> Iterator[NDArray[np.float64]]:
        """Yield one array of all workers' slowdown factors per step, without end; the values match those of `of`."""
        if not self.kinds:
            return itertools.repeat(np.ones(1))
        draws = [self._blocks(rank) for rank in range(self.workers)]
        return (row for blocks in zip(*draws, strict=True) for row in np.stack(blocks, axis=1))

    def _blocks(self, rank: int) -> Iterator[NDArray[np.float64]]:
        generators = [np.random.default_rng([self.seed, place, rank]) for place in range(len(self.kinds))]
        while True:
            block = np.ones(DRAW_BLOCK_SIZE)
            for kind, generator in zip(self.kinds, generators, strict=True):
                block *= kind.draw(generator, DRAW_BLOCK_SIZE, rank=rank, workers=self.workers)
            yield block


class PooledDelays(Delays):
    """Slowdown factors whose `rows` use one random generator per straggler model, saving 5 kB per worker."""

    def rows(self) -> Iterator[NDArray[np.float64]]:
        """Yield one array of all workers' slowdown factors per step, distributed as in `of` but drawn anew."""
        if not self.kinds:
            return super().rows()
        generators = np.random.default_rng(self.seed).spawn(len(self.kinds))
        streams = [kind.rows(generator, self.workers) for kind, generator in zip(self.kinds, generators, strict=True)]
        return (functools.reduce(np.multiply, factors) for factors in zip(*streams, strict=True))
