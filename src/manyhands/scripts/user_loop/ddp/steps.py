"""Lets the ranks of a `DistributedDataParallel` agree on which backward passes were steps.

A rank cannot tell an update that it alone has skipped from an evaluation or an accumulation, after which none updates.
So before an exchange may be due, each publishes after which passes it has updated. Only one with a gap has to wait.
"""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from typing import Any, NamedTuple

#: A rank that waits asks again after a twentieth of the time so far, within these bounds.
_MIN_PAUSE_S, _MAX_PAUSE_S = 0.001, 0.1


class _Updates(NamedTuple):
    """The passes and steps at a rank's last agreement, and for each pass since then whether it has updated."""

    passes: int
    steps: int
    updates: list[bool]


class StepTally:
    """The steps of one module. ``store`` is this object's own."""

    def __init__(self, store: Any, rank: int, ranks: Sequence[int]) -> None:
        self._store = store
        self._rank = rank
        self._ranks = ranks
        self._passes = 0
        #: The steps on which the ranks have agreed.
        self.steps = 0
        #: For each pass since then, whether this rank has updated.
        self.updates: list[bool] = []

    def agree(self, timeout_s: float) -> int:
        """Return after how many passes some rank has updated. All ranks have to call this after the same passes."""
        self._store.set(str(self._rank), json.dumps(_Updates(self._passes, self.steps, self.updates)))
        self.steps = self._count_steps(timeout_s)
        self._passes += len(self.updates)
        self.updates = []
        return self.steps

    def _count_steps(self, timeout_s: float) -> int:
        updates, passes = self.updates, self._passes + len(self.updates)
        for rank in self._ranks:
            if rank != self._rank and not all(updates):
                other = self._read(rank, timeout_s)
                if other.passes >= passes:  # it has not waited for this rank since, so each later pass was a step
                    return other.steps - (other.passes - passes)
                updates = [a or b for a, b in zip(updates, other.updates, strict=True)]
        return self.steps + sum(updates)

    def _read(self, rank: int, timeout_s: float) -> _Updates:
        """Wait until a rank has come as far as this one. The store's own wait would block it for other threads."""
        start = time.monotonic()
        while (waited_s := time.monotonic() - start) < timeout_s:
            if self._store.check([str(rank)]):
                other = _Updates(*json.loads(self._store.get(str(rank))))
                if other.passes >= self._passes:
                    return other
            time.sleep(min(_MIN_PAUSE_S + waited_s / 20, _MAX_PAUSE_S))
        raise RuntimeError(
            f"Timed out: rank {self._rank} waited {timeout_s:g} s for rank {rank} after step {self.steps}."
        )
