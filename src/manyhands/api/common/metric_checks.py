"""Find out which metrics a run's evaluations will produce, on a few test samples before any worker starts.

The task's metrics and target accuracy depend on them, and so do ``keep_best`` and ``patience``, which compare
evaluations. A metric that no evaluation can produce is rejected here.
"""

from __future__ import annotations

import copy
import dataclasses
import warnings
from collections.abc import Mapping

import torch

from manyhands._internal.number_checks import is_whole
from manyhands.api.common.user_objects import the_users
from manyhands.communication.transports.single import SingleCommunicator
from manyhands.data import Splits
from manyhands.errors import BadInput, UnknownName
from manyhands.models import losses, metric_functions, metrics
from manyhands.models.accuracy import Answers, Uses, way_of
from manyhands.task import Task, listed
from manyhands.training.evaluation.best import EMA
from manyhands.training.evaluation.evaluator import FEWEST, NO_CLASSES, never_reached
from manyhands.training.evaluation.metric_sums import Figures


@dataclasses.dataclass(frozen=True)
class Judged:
    """The metrics that evaluations will produce, as far as a few samples show."""

    blind: str = ""  # why evaluations will produce no metrics
    no_accuracy: str = ""  # why there is no accuracy
    metrics: Mapping[str, float | None] | None = None  # None: not known yet


def judged(task: Task, model: torch.nn.Module, splits: Splits) -> Judged:
    """Try the task's metrics on a copy of ``model``, and check whether it has an accuracy.

    Raises `BadInput` for metrics that no evaluation can compute, and `FactoryFailed` if a metric of the user's raises.
    """
    with the_users("metrics", listed(task.metrics)):
        requested_metrics = metrics.build(task.metrics)
    blind = "there is no test set" if splits.test is None else ""
    cause = blind or ("the model returns its own loss, not its answers" if task.loss is None else "")
    if requested_metrics and cause:
        raise BadInput(
            f"metrics={listed(task.metrics)}: metrics compare answers with the targets of a test set, and {cause}."
        )
    if splits.test is None or cause:
        return Judged(blind, cause, {})
    answers = Answers(uses := Uses())
    try:
        with torch.random.fork_rng(devices=[]), torch.no_grad():
            # Spread over the whole set, which may be sorted.
            indices = torch.linspace(0, len(splits.test) - 1, min(FEWEST, len(splits.test))).long()
            inputs, target = splits.test.rows(indices)
            outputs, loss = copy.deepcopy(model).eval()(inputs), losses.build(task.loss)
            assert loss is not None
            with uses:
                loss(outputs, target)
    except Exception:  # the first training step reports it better
        return Judged()
    ways = answers.add(outputs, target)
    way = way_of(answers.sums.tolist())
    figures, alone = Figures(requested_metrics), SingleCommunicator()
    with the_users("metrics", listed(task.metrics)), torch.no_grad(), warnings.catch_warnings():
        warnings.simplefilter("ignore")  # metrics may warn that the samples are few
        figures.show(outputs, target, len(indices), alone)
        figures.add(outputs, target, len(indices), ways)
        figures.finish(way, alone)
    return Judged("", NO_CLASSES if way is None else "", figures.found)


def target_note(task: Task, probe: Judged) -> str:
    """Return a warning if no evaluation can reach the task's ``target_accuracy``, else an empty string."""
    if task.target_accuracy is None or not probe.no_accuracy:
        return ""
    return never_reached(task.target_accuracy, probe.no_accuracy)


def with_best(task: Task, keep_best: str | None) -> Task:
    """Return the task with the metric ``keep_best`` added, if it is built in and the task does not have it yet."""
    keep_best = None if keep_best is None else keep_best.removesuffix(EMA)
    if keep_best is None or keep_best not in metric_functions or keep_best in metrics.build(task.metrics):
        return task
    asked = [] if task.metrics is None else task.metrics if isinstance(task.metrics, list | tuple) else [task.metrics]
    return dataclasses.replace(task, metrics=(*asked, keep_best))


def check_best(keep_best: str | None, patience: int | None, evaluate: str | int, *, kept: bool) -> None:
    """Reject ``keep_best`` and ``patience`` where they cannot work; ``kept``: the run has a folder."""
    if patience is not None and not is_whole(patience, 1):
        raise BadInput(f"patience={patience!r}: the number of evaluations is a positive integer.")
    if keep_best is not None and not kept and patience is None:
        raise BadInput(
            f"keep_best={keep_best} without out: name the folder in which to keep it, e.g. out='runs/first' (--out)."
        )
    if (keep_best is not None or patience is not None) and evaluate in ("end", "never"):
        raise BadInput(
            f"keep_best or patience with evaluate={evaluate}: they compare evaluations during the run. Use "
            "evaluate='epoch', or a number of steps, e.g. evaluate=100."
        )


def check_figure(name: str, probe: Judged, *, averaged: bool) -> None:
    """Raise `BadInput` if evaluations will not produce the metric ``name``; ``averaged``: the run keeps an EMA."""
    known = {"test_loss": 0.0, "test_accuracy": None if probe.no_accuracy else 0.0, **(probe.metrics or {})}
    if averaged:
        known |= {f"{metric.removeprefix('test_')}{EMA}": value for metric, value in known.items()}
    if name not in known and probe.metrics is not None:
        raise UnknownName("metric for keep_best", name, known, also="Add others with metrics= (--metrics).")
    if probe.blind or known.get(name, 0.0) is None:
        reason = probe.blind or (probe.no_accuracy if name == "test_accuracy" else "the first samples gave none")
        raise BadInput(f"evaluations have no {name}, which is needed to find the best one: {reason}.")
