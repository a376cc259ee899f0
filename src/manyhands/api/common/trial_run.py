"""Run the first steps of a task as `train` does, with the same launcher, loop and loader, to see what they cost."""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import time
from collections.abc import Iterator

from torch import nn

from manyhands._internal.host import cpus
from manyhands.api.common.run_workers import launch_run
from manyhands.communication import transport_named
from manyhands.data.loaders import random_state
from manyhands.data.loading import opened_anew
from manyhands.interfaces import Measurement, load_state
from manyhands.launch import environment
from manyhands.models.factory import copied
from manyhands.plan import Decided
from manyhands.prediction.context import Given
from manyhands.prediction.step_time.extrapolation import ShortRun
from manyhands.prediction.step_time.step import SIDE_BY_SIDE
from manyhands.task import Task
from manyhands.training.job import TrainRequest
from manyhands.training.logging.quiet import without_warnings
from manyhands.training.results import RunOutcome
from manyhands.training.run import Options
from manyhands.training.sampling.to_gpu import is_plain
from manyhands.training.short_run import MOST_STEPS

#: The number of runs per prediction, and the seconds of steps in each.
RUNS, RUN_S = 5, 0.2
#: No further run is started after this many seconds.
LONGEST_S = 20.0


def runs_here(context: Given, plan: Decided) -> bool:
    """Return whether the plan is for this machine and has few enough workers to be started for a prediction."""
    return context.here and environment.launched() is None and plan.workers <= max(cpus.cores(), SIDE_BY_SIDE)


def short_runs(context: Given, plan: Decided) -> list[ShortRun]:
    """Run the plan `RUNS` times, each with new workers; fewer times if its steps are long."""
    deadline = time.monotonic() + LONGEST_S
    runs = [short_run(context, plan, RUN_S)]
    while len(runs) < RUNS and time.monotonic() < deadline:
        runs.append(short_run(context, plan, RUN_S))
    return runs


def short_run(context: Given, plan: Decided, seconds: float) -> ShortRun:
    """Train for about ``seconds`` after a warm-up, and for a few steps at least; raises what `train` raises."""
    options = Options(
        data_dir=context.data_dir,
        evaluate="never",
        checkpoint="end",
        progress=False,
        short_s=seconds,
        # Some schedules reject steps beyond their end.
        first_steps=MOST_STEPS if context.task.schedule is None else min(MOST_STEPS, context.steps),
    )
    # Workers are quiet by themselves, but threads could each restore the level that another has set.
    with without_warnings(), _left_untrained(context, plan) as task:
        # No model takes the result.
        outcome = launch_run(TrainRequest(task, plan), options, nn.Identity())
    assert isinstance(outcome, RunOutcome)
    return ShortRun(Measurement.from_dict(outcome.summary), outcome.mean_step_s)


@contextlib.contextmanager
def _left_untrained(context: Given, plan: Decided) -> Iterator[Task]:
    """Yield the task to train; afterwards model, loss, stream and random generators are as they were."""
    in_caller = transport_named(plan.transport).in_caller()
    task = dataclasses.replace(context.task, seconds=None, target_accuracy=None)
    if in_caller:  # other processes get copies, and load their own data as they do in `train`
        data = context.splits if is_plain(context.splits.train) else opened_anew(task.data)
        loss = copy.deepcopy(task.loss) if isinstance(task.loss, nn.Module) else task.loss
        task = dataclasses.replace(task, data=data, loss=loss)
    with contextlib.ExitStack() as undo:
        undo.callback(random_state.put_states, random_state.states())
        if isinstance(task.model, nn.Module):
            task = dataclasses.replace(task, model=copied(task.model))
        elif in_caller:  # a factory may return the same module at every call
            undo.callback(load_state, context.model, copy.deepcopy(context.model.state_dict()))
        yield task
