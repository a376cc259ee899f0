"""Estimates how long torch would have taken for native work, from what it computes for recordings and checks."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from time import perf_counter
from typing import TypeVar

T = TypeVar("T")
#: Work that takes at most so long is timed again, since its first run after native steps finds the caches cold.
MAX_REPEATED_S, REPEATS = 0.003, 2
#: Longer work is not. Once it has run a few times, torch takes about this share of such a first run.
WARM_SHARE = 0.75


@dataclass(eq=False)
class TorchTime:
    """The uses of one program or update, and torch's time for one of them."""

    uses: int = 0
    #: The time of its operators while it was recorded, with its size then. It stands in until a check has timed them.
    recorded: tuple[float, int] = 0.0, 1
    #: How many times the timed work torch would compute, as when it repeats a checkpointed forward pass.
    factor: float = 1.0
    _shortest_s: dict[int, float] = field(default_factory=dict)
    _sized_uses: int = 0
    _total_size: int = 0
    _largest: int = 1

    def note_size(self, size: int) -> None:
        """Note the size of a use, to which its time is taken to be proportional. Other uses count as the largest."""
        self._sized_uses += 1
        self._total_size += size
        self._largest = max(self._largest, size)

    def add_sample(self, time_s: float, size: int = 1) -> None:
        """Note how long torch has taken. Disturbances only add time, so the shortest counts."""
        self._shortest_s[size] = min(time_s, self._shortest_s.get(size, time_s))

    def measure(self, compute: Callable[[], T], size: int = 1) -> T:
        """Time a function that has no effect, and return its result."""
        for _ in range(1 + REPEATS * (self.uses >= 3)):
            began_s = perf_counter()
            result = compute()
            is_long = (time_s := perf_counter() - began_s) > MAX_REPEATED_S
            self.add_sample(time_s * (WARM_SHARE if is_long else 1), size)
            if is_long:
                break
        return result

    def restart(self) -> None:
        """Count from zero again, and keep the times."""
        self.uses = self._sized_uses = self._total_size = 0

    def estimate_s(self) -> float:
        """Return the time that torch would have taken for all uses."""
        rates = [time_s / size for size, time_s in self._shortest_s.items() if 2 * size >= self._largest]
        size = self._total_size + max(self.uses - self._sized_uses, 0) * self._largest
        return self.factor * size * min(rates, default=WARM_SHARE * self.recorded[0] / self.recorded[1])
