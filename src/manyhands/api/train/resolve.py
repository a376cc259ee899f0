"""The third step of `train`: decide all that depends on model and data, for the plan and for the run's options."""

import dataclasses
import os
from dataclasses import dataclass

from torch import nn

from manyhands.api.plans.resolve_plan import PlanResolver
from manyhands.api.tasks.held_out import is_tiny
from manyhands.api.tasks.metric_checks import check_metric_available, format_target_warning, probe_metrics
from manyhands.api.train.deferred_model import BuiltModel, complete_plan
from manyhands.api.train.options import EACH_EPOCH
from manyhands.api.train.restore import RestoredRequest
from manyhands.tasks.data import Splits
from manyhands.training.attribute_changes import compute_digests
from manyhands.training.checkpoints import migrations
from manyhands.training.checkpoints.data_checksums import check_same_samples
from manyhands.training.run import RunOptions
from manyhands.training.setup import get_data_signature
from manyhands.training.task import Task

TINY_RUN_CHECKPOINT = "1m"


@dataclass(frozen=True)
class ResolvedRun:
    """A run that can begin. Only what the ranks of a launcher have to measure together is still open."""

    request: RestoredRequest
    decision: PlanResolver
    #: Receives the trained weights. If no process holds all of it, the decision has a copy without values.
    model: nn.Module
    options: RunOptions


def resolve(request: RestoredRequest, built: BuiltModel) -> ResolvedRun:
    """Return the run; raise `BadInput` if the plan does not fit the model, or evaluations will lack a metric."""
    completed = complete_plan(built, launched=request.is_launched)
    task, model, splits, options = built.decision.task, built.decision.model, built.decision.splits, request.options
    if request.folder is not None and request.decision.resumed is not None:
        check_same_samples(request.folder, splits, request.decision.resumed)
    notes = _describe_resume(request, task)
    warning = _check_metrics(task, model, splits, options.judge)
    checkpoint = options.checkpoint
    if checkpoint is EACH_EPOCH:
        checkpoint = TINY_RUN_CHECKPOINT if is_tiny(task, model, splits, epochs=1) else str(checkpoint)
    options = dataclasses.replace(
        options,
        data_seed=completed.decision.data_seed,
        checkpoint=checkpoint,
        data=get_data_signature(splits),
        trace=None if options.trace is None else os.path.abspath(options.trace),
        warned=bool(warning),
        in_parts=completed.in_parts,
        digests=compute_digests(model),
    )
    return ResolvedRun(request, completed.decision.with_notes(*notes, warning), model, options)


def _describe_resume(request: RestoredRequest, task: Task) -> list[str]:
    """Return notes on the defaults that have changed since a resumed run began."""
    return migrations.describe_restored(task, request.decision.asked, request.inherited) if request.inherited else []


def _check_metrics(task: Task, model: nn.Module, splits: Splits, judge: str | None) -> str:
    """Reject metrics that evaluations will lack; return a warning if none can reach the task's target."""
    if judge is None and task.metrics is None and task.target_accuracy is None:
        return ""
    expected = probe_metrics(task, model, splits)
    if judge is not None:
        check_metric_available(judge, expected, averaged=task.ema is not None)
    return format_target_warning(task, expected)
