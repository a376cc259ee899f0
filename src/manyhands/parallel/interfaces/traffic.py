"""The bytes and messages that a strategy declares to send."""

from __future__ import annotations

from dataclasses import dataclass, replace


@dataclass(frozen=True)
class Traffic:
    """The payload bytes and messages that one rank sends per exchange, assuming each collective's reference algorithm.

    Workers exchange in the steps ``first``, ``first + every``, … (the first step is 1; ``first=0`` means ``every``: at
    the end of each period). ``also`` holds exchanges of other periods; traffics can be added.

        Traffic(100, 2, every=16).sent_B_in(steps=40) == 200
    """

    sent_B: int = 0
    messages: int = 0
    every: int = 1
    first: int = 0
    also: tuple[Traffic, ...] = ()

    def __add__(self, other: Traffic) -> Traffic:
        parts = [*self._split_by_period(), *other._split_by_period()]
        periods = dict.fromkeys((part.every, part._first_step) for part in parts if part.sent_B or part.messages)
        joined = [
            Traffic(sum(p.sent_B for p in parts_of_period), sum(p.messages for p in parts_of_period), every, first)
            for every, first in periods
            for parts_of_period in [[p for p in parts if (p.every, p._first_step) == (every, first)]]
        ]
        return replace(joined[0], also=tuple(joined[1:])) if joined else Traffic()

    @property
    def sent_B_per_step(self) -> float:
        """The mean number of bytes per step over a long run."""
        return sum(part.sent_B / part.every for part in self._split_by_period())

    def sent_B_in(self, steps: int, *, after: int = 0) -> int:
        """Return the bytes sent in the ``steps`` steps that follow the first ``after``."""
        return sum(part.sent_B * part._count_exchanges(steps, after) for part in self._split_by_period())

    def messages_in(self, steps: int, *, after: int = 0) -> int:
        """Return the messages sent in the ``steps`` steps that follow the first ``after``."""
        return sum(part.messages * part._count_exchanges(steps, after) for part in self._split_by_period())

    @property
    def _first_step(self) -> int:
        return self.first or self.every

    def _split_by_period(self) -> tuple[Traffic, ...]:
        return (replace(self, also=()), *self.also)

    def _count_exchanges(self, steps: int, after: int) -> int:
        """Return the number of exchanges in the ``steps`` training steps that follow step number ``after``."""
        counts = [max(0, (last - self._first_step) // self.every + 1) for last in (after + steps, after)]
        return counts[0] - counts[1]
