"""Lets a module's calls pass a bypass unnoticed, and counts them afterwards."""

import itertools
import operator
from collections.abc import Iterator

from manyhands._internal.patching import free_calls, handlers_in_replays

GRANTED_CALLS = 256


class FreeCalls:
    """Modules are given by their `id`. Counts are of all calls, and of those without gradients."""

    def __init__(self) -> None:
        self._grants: dict[int, tuple[Iterator[bool], bool]] = {}
        self._forgotten: list[tuple[int, int]] = []

    def grant(self, module: int, *, has_grad: bool) -> None:
        """Let a module's next calls skip its wrappers, unless any of those is for replays."""
        if module not in handlers_in_replays:
            free_calls[module] = calls = itertools.repeat(True, GRANTED_CALLS)
            self._grants[module] = calls, has_grad

    def collect(self, module: int) -> tuple[int, int]:
        """End a module's grant, and count the calls that have used it."""
        if (grant := self._grants.pop(module, None)) is None:
            return 0, 0
        free_calls.pop(module, None)
        calls = GRANTED_CALLS - operator.length_hint(grant[0])
        return calls, 0 if grant[1] else calls

    def collect_all(self) -> tuple[int, int]:
        """Do the same for all modules."""
        counts = [*map(self.collect, list(self._grants))]
        while self._forgotten:
            counts.append(self._forgotten.pop())
        return sum(calls for calls, _ in counts), sum(evaluations for _, evaluations in counts)

    def forget(self, module: int) -> None:
        """Keep the count of a module that is garbage for `collect_all`, so that no collection moves a bypass's end."""
        if module in self._grants:
            self._forgotten.append(self.collect(module))
