"""Estimates how long torch would have taken for native work, from what it computes for recordings and checks."""

import os
from collections.abc import Callable
from dataclasses import dataclass, field
from time import perf_counter

#: Work that takes at most this long is timed again, since its first run after native steps finds the caches cold.
MAX_REPEATED_S, REPEATS = 0.003, 2
#: From this length on, the system's ticks show how much of a time went into fresh pages, which a training would reuse.
MIN_TICKED_S = 0.05
#: In a training, torch's operators take about this share of their time in a recording, which is among their first runs.
WARM_SHARE = 0.7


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

    def measure[T](self, compute: Callable[[], T], size: int = 1, *, scale: Callable[[float], float] = float) -> T:
        """Time a function that has no effect, and return its result. ``scale`` turns its time into that of a use."""
        for _ in range(1 + REPEATS * (self.uses >= 3)):
            before, began_s = os.times(), perf_counter()
            result = compute()
            if (time_s := perf_counter() - began_s) > MIN_TICKED_S:
                after = os.times()
                user_s, system_s = after.user - before.user, after.system - before.system
                time_s *= 1 - min(system_s / (user_s + system_s or 1), 0.5)
            self.add_sample(scale(time_s), size)
            if time_s > MAX_REPEATED_S:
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
