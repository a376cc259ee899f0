"""Decide when a checkpoint is due by time, such as every ``5m``, at the same step on all ranks.

Only rank 0's clock counts. The ranks look at it together at steps that they have agreed on: at each look, rank 0
estimates from the speed so far which step lies halfway to the due time. That takes about five looks for each
checkpoint. At a look, workers synchronize as they do for a checkpoint by steps.
"""

import math
import re
import time
from collections.abc import Callable

from manyhands.communication.communicator import Communicator
from manyhands.training.json_collectives import broadcast_numbers

_UNITS_S = {"s": 1, "m": 60, "min": 60, "h": 3600}
#: With less than this part of the interval left, the next look is at the due time and not halfway.
_LAST_FRACTION = 1 / 8
#: The next look is at most this many times as many steps away as have been timed, since the first may be untypical.
_MAX_GROWTH = 4


def parse_interval_s(when: object) -> float | None:
    """Return the seconds of a positive time such as ``30s``, ``5m`` or ``1.5h``; None for anything else.

    >>> parse_interval_s("5m"), parse_interval_s("epoch"), parse_interval_s("0s")
    (300.0, None, None)
    """
    match = re.fullmatch(r"(\d{1,9}(?:\.\d+)?) ?(s|m|min|h)", when) if isinstance(when, str) else None
    return (float(match[1]) * _UNITS_S[match[2]] or None) if match else None


class CheckpointTimer:
    """Measures the time since the last checkpoint, or since ``step``. ``when`` is the run's option ``checkpoint``."""

    clock: Callable[[], float] = staticmethod(time.monotonic)

    def __init__(self, when: object, step: int) -> None:
        self._interval_s = parse_interval_s(when)
        #: The step after which all ranks call `is_due`; None if checkpoints are not due by time.
        self.next_look = None if self._interval_s is None else step + 1
        self._first_step = step
        self.restart(step)

    def restart(self, step: int) -> None:
        """Begin a new interval, after the checkpoint of ``step``."""
        self._began_step = step
        self._began_s = self.clock()

    def is_due(self, comm: Communicator, step: int) -> bool:
        """Return whether a checkpoint is due after ``step``, and choose `next_look`. Collective."""
        assert self._interval_s is not None
        elapsed_s = self.clock() - self._began_s
        is_due = elapsed_s >= self._interval_s
        left_s = self._interval_s - (0 if is_due else elapsed_s)
        wait_s = left_s if left_s <= self._interval_s * _LAST_FRACTION else left_s / 2
        steps = wait_s * (step - self._began_step) / elapsed_s if elapsed_s > 0 else math.inf
        own_steps = max(math.ceil(min(steps, _MAX_GROWTH * (step - self._first_step))), 1)
        is_due, steps_to_look = broadcast_numbers(comm, [is_due, own_steps])
        self.next_look = step + steps_to_look
        return bool(is_due)
