"""Run the first steps of a task as `train` does, with the same launcher, loop and loader, to see what they cost."""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import math
import time
from collections.abc import Iterator

from torch import nn

from manyhands.communication import futex, transport_named
from manyhands.contract import Measurement, load_state
from manyhands.costs.given import Given
from manyhands.costs.prediction.extrapolation import ShortRun
from manyhands.costs.prediction.step import SIDE_BY_SIDE
from manyhands.data import random_state
from manyhands.models.factory import copied
from manyhands.plan import Decided
from manyhands.task import Task
from manyhands.training import environment
from manyhands.training.cost import WARM_UP
from manyhands.training.run import Options
from manyhands.verbs.launching import launched_here

#: The runs of a prediction, and the seconds of steps in each.
RUNS, RUN_S = 5, 0.2
#: No further run is started after this many seconds.
LONGEST_S = 20.0
#: The fewest steps that are timed after the warm-up.
FEWEST_STEPS = 3
#: A run is made up to this many times as long to reach an exchange that is rare.
STRETCH = 10


def runs_here(given: Given, plan: Decided) -> bool:
    """Whether the plan is for this machine, and has few enough workers to be started for a prediction."""
    return given.here and environment.launched() is None and plan.workers <= max(futex.cores(), SIDE_BY_SIDE)


def short_runs(given: Given, plan: Decided) -> list[ShortRun]:
    """Run the plan `RUNS` times, each with new workers; fewer times if its steps are long."""
    deadline = time.monotonic() + LONGEST_S
    first = last = short_run(given, plan)
    runs = [first] if FEWEST_STEPS * first.summary.step_s.median >= RUN_S else []  # else it only tells the pace
    while len(runs) < RUNS and (not runs or time.monotonic() < deadline):
        last = short_run(given, plan, last.mean_s)
        runs.append(last)
    return runs


def short_run(given: Given, plan: Decided, step_s: float = math.inf, seconds: float = RUN_S) -> ShortRun:
    """Train for about ``seconds`` if a step takes ``step_s``, else for a few steps; raises what `train` raises."""
    steps = steps_in(seconds, step_s, plan.strategy.exchange.every or 1)
    if given.task.schedule is not None:  # some schedules refuse steps beyond the end
        steps = min(steps, given.steps)
    options = Options(data_dir=given.data_dir, evaluate="never", checkpoint="end", progress=False, first_steps=steps)
    with _left_untrained(given, plan) as task:
        # No model takes the result.
        outcome = launched_here(task, plan, dataclasses.asdict(options), nn.Identity())
    return ShortRun(Measurement.from_dict(outcome["summary"]), outcome["mean_step_s"])


def steps_in(seconds: float, step_s: float, period: int) -> int:
    """The steps of a run that is timed for about ``seconds``: whole periods between exchanges, if there is time."""
    steps = WARM_UP + max(FEWEST_STEPS, round(seconds / step_s))
    return math.ceil(steps / period) * period if period * step_s <= STRETCH * seconds else steps


@contextlib.contextmanager
def _left_untrained(given: Given, plan: Decided) -> Iterator[Task]:
    """Yield the task to train; afterwards the user's model and the global random generators are as they were."""
    task = dataclasses.replace(given.task, seconds=None, target_accuracy=None)
    with contextlib.ExitStack() as undo:
        undo.callback(random_state.put_states, random_state.states())
        if isinstance(task.model, nn.Module):
            task = dataclasses.replace(task, model=copied(task.model))
        elif transport_named(plan.transport).in_caller():  # a factory may return the same module at every call
            undo.callback(load_state, given.model, copy.deepcopy(given.model.state_dict()))
        yield task
