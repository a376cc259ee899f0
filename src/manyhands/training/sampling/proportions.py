"""Divide batches among workers in unequal proportions, which may change during a run."""

import functools
from collections.abc import Sequence

#: One positive number for each worker; only their ratios matter.
Weights = tuple[float, ...]


@functools.lru_cache(maxsize=256)
def apportion(count: int, weights: Weights, least: int = 0) -> tuple[int, ...]:
    """Divide ``count`` items by ``weights``, at least ``least`` for each; there must be enough for that.

    What rounding leaves goes to those that would end first, if weights are speeds (D'Hondt's method).

    >>> apportion(10, (2, 1)), apportion(10, (1, 1, 1)), apportion(10, (100, 1), least=2)
    ((7, 3), (4, 3, 3), (8, 2))
    """
    total, ranks = sum(weights), range(len(weights))
    sizes = [max(int(weight / total * count), least) for weight in weights]
    for _ in range(count - sum(sizes)):
        sizes[min(ranks, key=lambda p: (sizes[p] + 1) / weights[p])] += 1
    for _ in range(sum(sizes) - count):
        sizes[max((p for p in ranks if sizes[p] > least), key=lambda p: sizes[p] / weights[p])] -= 1
    return tuple(sizes)


class Proportions:
    """The weights by which each step's batch is divided. Every worker holds a copy, and all change theirs equally.

    Each worker gets at least ``least`` samples; a batch that is too small for that is left to the sampler.
    """

    def __init__(self, weights: Weights, least: int = 1) -> None:
        self.weights, self.least = weights, least
        #: The first step whose batch this worker has not divided; ahead of training if samples are fetched ahead.
        self.undivided = 0
        self._earlier, self._since = weights, 0

    def change(self, weights: Weights, step: int) -> None:
        """Use new ``weights`` for the batches from ``step`` on.

        No worker may have divided that step's batch yet, and the previous change must already be in force.
        """
        assert self._since <= self.undivided <= step
        self._earlier, self.weights, self._since = self.weights, weights, step

    @property
    def is_equal(self) -> bool:
        """Whether all workers have the same weight, and had it before the last change."""
        return len(set(self.weights)) == len(set(self._earlier)) == 1

    @property
    def is_settled(self) -> bool:
        """Whether the last change is in force, so that another may follow."""
        return self._since <= self.undivided

    def select_ranks(self, ranks: Sequence[int]) -> Proportions:
        """Return the proportions restricted to ``ranks``, the workers that remain."""
        return Proportions(tuple(self.weights[rank] for rank in ranks), self.least)

    def can_split(self, count: int) -> bool:
        """Return whether a batch of ``count`` samples is large enough to give each worker its minimum."""
        return count >= self.least * len(self.weights)

    def bounds(self, count: int, rank: int, step: int) -> tuple[int, int] | None:
        """Return a rank's index range in the step's batch of ``count`` samples; None if that is too few to split."""
        self.undivided = step + 1
        if not self.can_split(count):
            return None
        sizes = apportion(count, self.weights if step >= self._since else self._earlier, self.least)
        lo = sum(sizes[:rank])
        return lo, lo + sizes[rank]
