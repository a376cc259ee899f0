"""Stop a short timing run once its steps have been measured for a given duration.

Workers must stop at the same step, and each such decision needs a synchronization. So rank 0 checks its clock only a
few times, and each time broadcasts the step of the next check.
"""

import math
import statistics
from collections.abc import Sequence

import torch

from manyhands.training.logging.step_timer import StepTimer
from manyhands.training.run import RunState

#: The step of the first check. If that step takes `SLOW_STEP_S`, the warm-up ends there: allocations then weigh little.
FIRST_CHECK_STEP, SLOW_STEP_S = 2, 0.1
#: The longest warm-up in steps; it goes on while the engine records, as for the first lengths of padded texts.
MAX_WARM_UP_STEPS = 16
#: Such steps differ, so they are timed for at least this share of the time that their warm-up has taken.
MIN_SHARE_OF_WARM_UP = 0.25
#: The minimum number of timed steps, unless they take longer than `MIN_STEPS_BUDGET_S` together.
MIN_TIMED_STEPS, MIN_STEPS_BUDGET_S = 3, 1.0
#: A check is at most this many times as far into the run as the one before, in case the first steps were quick by luck.
MAX_CHECK_GROWTH = 8
#: A run is made up to this many times as long to reach an exchange that is rare.
MAX_STRETCH = 10
#: Stop at a time check once this fraction of the target steps is done.
MIN_TIMED_FRACTION = 0.8
#: The maximum number of steps of a short run.
MAX_STEPS = 100_000


def choose_next_check(times_s: Sequence[float], warm_up: int, seconds: float, period: int) -> int:
    """Return the step of the next time check, given the step times so far; 0 if the run stops now.

    The run takes whole periods between exchanges if there is time for that.
    """
    steps = len(times_s)
    if steps <= warm_up:
        return warm_up + max(1, min(MIN_TIMED_STEPS, int(MIN_STEPS_BUDGET_S / times_s[-1])))
    step_s = statistics.fmean(times_s[warm_up:])
    timed = seconds / step_s
    last = (
        steps
        if steps - warm_up >= MIN_TIMED_FRACTION * timed
        else min(warm_up + math.ceil(timed), MAX_CHECK_GROWTH * steps)
    )
    if period * step_s <= MAX_STRETCH * seconds:
        last = math.ceil(last / period) * period
    return 0 if last == steps else last


class ShortRunTimer:
    """Decides when a short run stops. Call `should_stop` after step ``due``, which is 0 in a normal run."""

    def __init__(self, run: RunState, cost: StepTimer) -> None:
        self._run, self._cost = run, cost
        self.due = 0 if run.options.short_s is None else FIRST_CHECK_STEP
        self._longer_warm_up = 0

    def should_stop(self) -> bool:
        """Return whether the run stops now. Collective; the workers must have synchronized."""
        run, cost = self._run, self._cost
        assert run.options.short_s is not None
        warm_up = FIRST_CHECK_STEP if cost.times[FIRST_CHECK_STEP - 1] >= SLOW_STEP_S else cost.warm_up
        if cost.recording_steps > max(warm_up, self._longer_warm_up) and len(cost.times) <= MAX_WARM_UP_STEPS:
            self._longer_warm_up = len(cost.times)
        warm_up = max(warm_up, self._longer_warm_up)
        seconds = max(run.options.short_s, MIN_SHARE_OF_WARM_UP * sum(cost.times[: self._longer_warm_up]))
        next_check = choose_next_check(cost.times, warm_up, seconds, run.plan.strategy.exchange.every or 1)
        decision = torch.tensor([next_check, warm_up])
        with cost.exclude(run), run.comm.count_as("control"):
            run.comm.broadcast(decision).wait()
        self.due, warm_up = decision.tolist()
        if warm_up != cost.warm_up and run.progress.cursor.step != run.task.steps:
            cost.end_warm_up(run)
        return not self.due
