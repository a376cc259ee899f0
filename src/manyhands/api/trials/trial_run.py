"""Run the first steps of a task as `train` does, with the same launcher, loop and loader, to see what they cost.

The steps in which the native engine records or checks a program are not timed.
"""

import contextlib
import dataclasses
import time
from collections.abc import Iterator

from torch import nn

from manyhands._internal.host import cpus
from manyhands._internal.model_names import parse_pretrained
from manyhands._internal.probe import probe
from manyhands.api.runs.run_workers import launch_run
from manyhands.communication import get_transport
from manyhands.engine.native import stop_native_engine
from manyhands.launch import environment
from manyhands.parallel.interfaces import Measurement
from manyhands.planning.prediction.context import PredictionContext
from manyhands.planning.prediction.large.layout import is_on_meta
from manyhands.planning.prediction.step_time.step import MAX_PROFILED_WORKERS, ShortRun
from manyhands.tasks.data.loading import reopen_data
from manyhands.training.job import TrainRequest
from manyhands.training.logging.quiet import suppress_warnings
from manyhands.training.plan import ResolvedPlan
from manyhands.training.results import RunOutcome
from manyhands.training.run import RunOptions
from manyhands.training.sampling.batches import is_tensor_backed
from manyhands.training.short_run import MAX_STEPS
from manyhands.training.task import Task

#: The number of runs per prediction, and the seconds of steps in each.
TRIAL_RUNS, RUN_S = 5, 0.2
#: No further run is started after this many seconds.
MAX_TRIALS_S = 20.0


def can_run_locally(context: PredictionContext, plan: ResolvedPlan) -> bool:
    """Return whether the plan is for this machine, and model and workers can be started for a prediction."""
    return (
        context.here
        and not is_on_meta(context.model)
        and environment.detect_launcher() is None
        and plan.workers <= max(cpus.count_usable_cores(), MAX_PROFILED_WORKERS)
    )


def run_trials(context: PredictionContext, plan: ResolvedPlan) -> list[ShortRun]:
    """Time the plan in up to `TRIAL_RUNS` short training runs, each with new workers; fewer if its steps are slow."""
    deadline = time.monotonic() + MAX_TRIALS_S
    runs = [run_trial(context, plan, RUN_S)]
    while len(runs) < TRIAL_RUNS and time.monotonic() < deadline:
        runs.append(run_trial(context, plan, RUN_S))
    return runs


def run_trial(context: PredictionContext, plan: ResolvedPlan, seconds: float) -> ShortRun:
    """Train for about ``seconds`` after a warm-up, and for a few steps at least; raises what `train` raises."""
    options = RunOptions(
        data_dir=context.data_dir,
        evaluate="never",
        checkpoint="end",
        progress=False,
        short_s=seconds,
        # Some schedules reject steps beyond their end.
        first_steps=MAX_STEPS if context.task.schedule is None else min(MAX_STEPS, context.steps),
    )
    # Workers are quiet by themselves, but threads could each restore the level that another has set.
    in_caller = get_transport(plan.transport).runs_in_caller()
    with suppress_warnings(), preserve_task_state(context, in_caller=in_caller) as task:
        # No model takes the result.
        outcome = launch_run(TrainRequest(task, plan), options, nn.Identity())
    assert isinstance(outcome, RunOutcome)
    return ShortRun(Measurement.from_dict(outcome.summary), outcome.mean_step_s)


@contextlib.contextmanager
def preserve_task_state(context: PredictionContext, *, in_caller: bool) -> Iterator[Task]:
    """Yield the task to train; afterwards model, loss, stream and random generators are as they were.

    ``in_caller``: this process trains it.
    """
    task = dataclasses.replace(context.task, seconds=None, target_accuracy=None)
    if in_caller:  # other processes get copies, and load their own data as they do in `train`
        data = context.splits if is_tensor_backed(context.splits.train) else reopen_data(task.data)
        task = dataclasses.replace(task, data=data)
    # The user's factory may return the same module at every call.
    is_users = not isinstance(task.model, str) or (":" in task.model and parse_pretrained(task.model) is None)
    with probe((context.model if in_caller and is_users else task.model, task.loss)) as (model, loss):
        try:
            yield dataclasses.replace(task, model=model, loss=loss)
        finally:
            if isinstance(model, nn.Module):
                stop_native_engine(model)
