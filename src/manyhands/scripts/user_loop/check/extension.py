"""Decides how far a check without ``--steps`` goes: past the first epoch, where scripts evaluate, save and adapt, and
from there to the end of a short script. If a stage takes too long, the check ends where that stage began.
"""

from __future__ import annotations

import copy
import threading
from collections.abc import Callable
from pathlib import Path

from manyhands._internal.torch_compat.trees import tree_leaves
from manyhands.scripts.user_loop.check.trace import Trace

DEFAULT_STEPS = 5
#: Every step is kept in memory, and its weights on disk.
MAX_STEPS, MAX_TRACE_B, MAX_WEIGHTS_B = 10_000, 500 * 10**6, 2 * 10**9
#: How long the rest of the epoch and its evaluation may take in one process. A check has at least two runs.
MAX_EXTENSION_S = 30.0
#: The same for the rest of the script. A longer one loses this time once.
MAX_ENDING_S = 10.0


class RunExtension:
    """Raises the ``steps`` of a trace. Nothing predicts how long an evaluation takes, so ``give_up`` gets the trace of
    the last stage when the time is over.
    """

    def __init__(self, trace: Trace, weights_folder: str, give_up: Callable[[Trace], None]) -> None:
        self._trace = trace
        self._weights_folder = Path(weights_folder)
        self._give_up = give_up
        self._timer: threading.Timer | None = None
        self._before_ending: Trace | None = None

    def extend(self, step_s: float) -> None:
        """Go on from a trace that has reached its ``steps``, if that fits into time, memory and disk."""
        if self.give_up_ending():
            return
        trace = self._trace
        done, wanted = trace["steps"], trace["batches"] + 1
        trace_B = sum(getattr(leaf, "nbytes", 0) for leaf in tree_leaves(trace["updates"]))
        weights_B = sum(file.stat().st_size for file in self._weights_folder.iterdir())
        most = min(MAX_STEPS, int(done / max(trace_B / MAX_TRACE_B, weights_B / MAX_WEIGHTS_B, 1e-9)))
        if done >= wanted and most > done:
            self._before_ending = self._begin_stage(most, MAX_ENDING_S)
        elif done < wanted <= most and (wanted - done) * step_s <= MAX_EXTENSION_S:
            self._begin_stage(wanted, MAX_EXTENSION_S)

    def _begin_stage(self, steps: int, time_s: float) -> Trace:
        if self._timer is not None:
            self._timer.cancel()
        reached = copy.copy(self._trace)
        reached.update(copy.deepcopy({k: x for k, x in reached.items() if k != "updates"}))  # type: ignore[typeddict-item]
        reached["updates"] = list(reached["updates"])
        self._timer = threading.Timer(time_s, self._give_up, [reached])
        self._timer.daemon = True
        self._timer.start()
        self._trace["steps"] = steps
        return reached

    def give_up_ending(self) -> bool:
        """End the check before its last stage, if that has begun; return whether it has."""
        if self._before_ending is not None:
            self._give_up(self._before_ending)
        return self._before_ending is not None

    def note_end(self, steps: int) -> None:
        """Let later runs stop soon after the ``steps`` with which the script has ended."""
        if self._before_ending is not None:
            self._trace["steps"] = min(steps + 1, MAX_STEPS)
