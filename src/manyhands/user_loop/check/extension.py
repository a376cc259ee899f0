"""Decides whether a check without ``--steps`` goes on past the first epoch, where scripts evaluate, save and adapt."""

from __future__ import annotations

import copy
import threading
from collections.abc import Callable
from pathlib import Path

from manyhands._internal.torch_compat import tree_leaves
from manyhands.user_loop.check.trace import Trace

DEFAULT_STEPS = 5
#: Every step is kept in memory, and its weights on disk.
MAX_STEPS, MAX_TRACE_B, MAX_WEIGHTS_B = 10_000, 500 * 10**6, 2 * 10**9
#: How long the rest of the epoch and its evaluation may take in one process. A check has at least two runs.
MAX_EXTENSION_S = 30.0


def extend_past_epoch(trace: Trace, step_s: float, weights_folder: str, give_up: Callable[[Trace], None]) -> None:
    """Raise the ``steps`` of a trace that has reached them, if that fits into time, memory and disk.

    Nothing predicts how long an evaluation takes, so ``give_up`` gets the present trace when the time is over.
    """
    done, wanted = trace["steps"], trace["batches"] + 1
    trace_B = sum(getattr(leaf, "nbytes", 0) for leaf in tree_leaves(trace["updates"]))
    weights_B = sum(file.stat().st_size for file in Path(weights_folder).iterdir())
    has_room = max(trace_B / MAX_TRACE_B, weights_B / MAX_WEIGHTS_B) * wanted <= done
    if done < wanted <= MAX_STEPS and has_room and (wanted - done) * step_s <= MAX_EXTENSION_S:
        timer = threading.Timer(MAX_EXTENSION_S, give_up, [copy.deepcopy(trace)])
        timer.daemon = True
        timer.start()
        trace["steps"] = wanted
