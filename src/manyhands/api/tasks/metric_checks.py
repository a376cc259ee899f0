"""Find out which metrics a run's evaluations will produce, on a few test samples before any worker starts.

The task's metrics and target accuracy depend on them, and so do ``keep_best`` and ``patience``, which compare
evaluations. A metric that no evaluation can produce is rejected here.
"""

import dataclasses
import warnings
from collections.abc import Mapping

import torch

from manyhands._internal.probe import probe
from manyhands.api.tasks.user_objects import wrap_user_errors
from manyhands.communication.transports.single import SingleCommunicator
from manyhands.errors import BadInput, UnknownName
from manyhands.tasks.data import Splits
from manyhands.tasks.data.sequences import has_token_targets
from manyhands.tasks.models import losses, metric_functions, metrics
from manyhands.tasks.models.accuracy import AccuracyCounter, LossUsageRecorder, infer_target_format
from manyhands.training.evaluation.best import EMA_SUFFIX
from manyhands.training.evaluation.evaluator import (
    MIN_CHUNK_SIZE,
    NO_CLASSES_REASON,
    MetricAccumulator,
    format_unreachable_target,
)
from manyhands.training.evaluation.rare_class import build_rare_metrics
from manyhands.training.task import Task, format_metric_specs


@dataclasses.dataclass(frozen=True)
class MetricProbe:
    """The result of a trial evaluation on a few test samples: which metrics will be available, or why none will."""

    no_evaluation_reason: str = ""  # why evaluations will produce no metrics
    no_accuracy_reason: str = ""  # why there is no accuracy
    metrics: Mapping[str, float | None] | None = None  # None: not known yet


def probe_metrics(task: Task, model: torch.nn.Module, splits: Splits) -> MetricProbe:
    """Evaluate a copy of the model on a few test samples, to check that its metrics and accuracy can be computed.

    Raises `BadInput` for metrics that no evaluation can compute, and `FactoryFailed` if a metric of the user's raises.
    """
    with wrap_user_errors("metrics", format_metric_specs(task.metrics)):
        requested_metrics = metrics.build(task.metrics)
    blind = "there is no test set" if splits.test is None else ""
    cause = blind or ("the model returns its own loss, not its answers" if task.loss is None else "")
    if requested_metrics and cause:
        raise BadInput(
            f"metrics={format_metric_specs(task.metrics)}: metrics compare answers with the targets of a test set, and "
            f"{cause}."
        )
    if splits.test is None or cause:
        return MetricProbe(blind, cause, {})
    answers = AccuracyCounter(uses := LossUsageRecorder())
    try:
        with probe((model, losses.build(task.loss))) as (model, loss), torch.no_grad():
            # Spread over the whole set, which may be sorted.
            count = 2 if has_token_targets(splits.test) else MIN_CHUNK_SIZE
            indices = torch.linspace(0, len(splits.test) - 1, min(count, len(splits.test))).long()
            inputs, target = splits.test.rows(indices)
            outputs = model.eval()(inputs)
            assert loss is not None
            with uses:
                loss(outputs, target)
    except Exception:  # the first training step reports it better
        return MetricProbe()
    ways = answers.add(outputs, target)
    way = infer_target_format(answers.sums.tolist())
    figures, alone = MetricAccumulator(requested_metrics | build_rare_metrics(splits)), SingleCommunicator()
    with wrap_user_errors("metrics", format_metric_specs(task.metrics)), torch.no_grad(), warnings.catch_warnings():
        warnings.simplefilter("ignore")  # metrics may warn that the samples are few
        figures.update_stateful(outputs, target, len(indices), alone)
        figures.add(outputs, target, len(indices), ways)
        figures.finish(way, alone)
    return MetricProbe("", NO_CLASSES_REASON if way is None else "", figures.results)


def format_target_warning(task: Task, probe: MetricProbe) -> str:
    """Return a warning if no evaluation can reach the task's ``target_accuracy``, else an empty string."""
    if task.target_accuracy is None or not probe.no_accuracy_reason:
        return ""
    return format_unreachable_target(task.target_accuracy, probe.no_accuracy_reason)


def add_best_metric(task: Task, keep_best: str | None) -> Task:
    """Return the task with the metric ``keep_best`` added, if it is built in and the task does not have it yet."""
    keep_best = None if keep_best is None else keep_best.removesuffix(EMA_SUFFIX)
    if keep_best is None or keep_best not in metric_functions or keep_best in metrics.build(task.metrics):
        return task
    asked = [] if task.metrics is None else task.metrics if isinstance(task.metrics, list | tuple) else [task.metrics]
    return dataclasses.replace(task, metrics=(*asked, keep_best))


def check_metric_available(name: str, probe: MetricProbe, *, averaged: bool) -> None:
    """Raise `BadInput` if evaluations will not produce the metric ``name``; ``averaged``: the run keeps an EMA."""
    known = {"test_loss": 0.0, "test_accuracy": None if probe.no_accuracy_reason else 0.0, **(probe.metrics or {})}
    if averaged:
        known |= {f"{metric.removeprefix('test_')}{EMA_SUFFIX}": value for metric, value in known.items()}
    if name not in known and probe.metrics is not None:
        raise UnknownName("metric for keep_best", name, known, also="Add others with metrics= (--metrics).")
    if probe.no_evaluation_reason or known.get(name, 0.0) is None:
        reason = probe.no_evaluation_reason or (
            probe.no_accuracy_reason if name == "test_accuracy" else "the first samples gave none"
        )
        raise BadInput(f"evaluations have no {name}, which is needed to find the best one: {reason}.")
