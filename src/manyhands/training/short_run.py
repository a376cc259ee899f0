"""End a run when its steps have been timed for a given moment, however long a step takes.

Workers must end at the same step, and every agreement on that costs a meeting. So rank 0 looks at its clock only a few
times, and then tells the others the step of the next look.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence

import torch

from manyhands.training.logging.step_timer import Cost
from manyhands.training.run import Run

#: The step of the first look. If that step takes `SLOW_S`, the warm-up ends there: allocations then weigh little.
FIRST_LOOK, SLOW_S = 2, 0.1
#: The fewest steps that are timed, unless they take longer than `LONG_S` together.
FEWEST_STEPS, LONG_S = 3, 1.0
#: A look is at most this many times as far into the run as the one before, in case the first steps were quick by luck.
GROWTH = 8
#: A run is made up to this many times as long to reach an exchange that is rare.
STRETCH = 10
#: A run ends at a look if it has this part of the steps that it should have.
ENOUGH = 0.8
#: No short run has more steps.
MOST_STEPS = 100_000


def next_look(times_s: Sequence[float], warm_up: int, seconds: float, period: int) -> int:
    """Return the step of the next look after steps of ``times_s``; 0 if the run ends now.

    The run takes whole periods between exchanges if there is time for that.
    """
    steps = len(times_s)
    if steps <= warm_up:
        return warm_up + max(1, min(FEWEST_STEPS, int(LONG_S / times_s[-1])))
    step_s = statistics.fmean(times_s[warm_up:])
    timed = seconds / step_s
    last = steps if steps - warm_up >= ENOUGH * timed else min(warm_up + math.ceil(timed), GROWTH * steps)
    if period * step_s <= STRETCH * seconds:
        last = math.ceil(last / period) * period
    return 0 if last == steps else last


class Stopwatch:
    """One rank's side of a short run; ``due`` is the step after which `ends` is to be called, 0 in any other run."""

    def __init__(self, run: Run, cost: Cost) -> None:
        self._run, self._cost = run, cost
        self.due = 0 if run.options.short_s is None else FIRST_LOOK

    def ends(self) -> bool:
        """Whether the run ends now. Collective; the workers must have met."""
        run, cost = self._run, self._cost
        assert run.options.short_s is not None
        warm_up = FIRST_LOOK if cost.times[FIRST_LOOK - 1] >= SLOW_S else cost.warm_up
        look = next_look(cost.times, warm_up, run.options.short_s, run.plan.strategy.exchange.every or 1)
        agreed = torch.tensor([look, warm_up])
        with cost.aside(run), run.comm.counting("control"):
            run.comm.broadcast(agreed).wait()
        self.due, warm_up = agreed.tolist()
        if warm_up != cost.warm_up and run.progress.cursor.step != run.task.steps:
            cost.end_warm_up(run)
        return not self.due
