"""Reads from a finished study how many samples each plan needs to reach a target metric, so that `search` can rank
plans by time to accuracy.

    samples(strategy, workers) = mean over runs of the samples until the target was reached (`curves`)

Only rows with the same model, data, loss, optimizer, schedule, clip and global batch count. A plan has no entry if any
of its runs missed the target.
"""

import os
import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from manyhands._internal.grouping import group_pairs
from manyhands.errors import BadInput
from manyhands.research.studies.analysis.curves import (
    compute_default_target,
    find_cost_to_target,
    get_last_finite_value,
    select_curve_metric,
)
from manyhands.research.studies.analysis.primary_metric import MetricName, get_final_value, get_first_metric
from manyhands.research.studies.store import Row, read_rows
from manyhands.training.task import Task

#: Fields of a task that decide how much is learned from a sample.
_MATCHED_TASK_FIELDS = ("model", "data", "loss", "optimizer", "schedule", "clip", "batch_size")


@dataclass(frozen=True)
class StudySampleCounts:
    """The samples needed to reach ``target``, by strategy and number of workers."""

    samples: dict[str, dict[int, float]]
    target: float
    scale: MetricName


def samples_to_target(folder: str | os.PathLike[str], task: Task) -> StudySampleCounts:
    """Compute how many samples each plan of the study in ``folder`` needs to reach the target of ``task``.

    The target is ``task.target_accuracy``; without one, what every run of one worker had at its end, relaxed by one
    point or 2 %, in the task's first metric if it has one (else see `primary_metric`).

    Raises `BadInput` if the study has no such runs, or none that reached the target.
    """
    task_table = task.as_table()
    trained = [
        row for row in read_rows(Path(folder)) if row.status == "done" and row.measure == "train" and row.measurement
    ]
    rows = [
        row
        for row in trained
        if all(_get_task_table(row).get(name) == task_table.get(name) for name in _MATCHED_TASK_FIELDS)
    ]
    if not rows:
        others = "; ".join(sorted({_describe_task(_get_task_table(row)) for row in trained})[:3]) or "no finished runs"
        raise BadInput(
            f"{folder} has no finished run of {_describe_task(task_table)}; it has {others}. Name a study of this "
            "task, or leave study out."
        )
    target, scale = _choose_target(rows, task, folder)
    runs = group_pairs(((row.measurement.strategy, row.measurement.workers), row) for row in rows if row.measurement)
    samples: dict[str, dict[int, float]] = {}
    for (strategy, workers), plan_rows in runs.items():
        needed = [find_cost_to_target(row.history, target, scale, "samples") for row in plan_rows]
        reached = [at for at in needed if at is not None]
        if len(reached) == len(needed):
            samples.setdefault(strategy, {})[workers] = statistics.fmean(reached)
    if not samples:
        raise BadInput(
            f"{folder}: no plan reached {scale} {target:.4g} in every run. Give the task a target_accuracy that they "
            "reached (--target-accuracy), or leave study out."
        )
    return StudySampleCounts(samples, target, scale)


def _choose_target(rows: Sequence[Row], task: Task, folder: str | os.PathLike[str]) -> tuple[float, MetricName]:
    if task.target_accuracy is not None:
        return task.target_accuracy, "test_accuracy"
    scale = _find_requested_metric(rows, task, folder) or select_curve_metric(rows)
    ends = [
        value
        for row in rows
        if scale is not None and row.workers == 1 and (value := get_last_finite_value(row.history, scale)) is not None
    ]
    if scale is None or not ends:
        raise BadInput(
            f"{folder} has no evaluated run of one worker on this task, from which a target could be taken. Give the "
            "task a target_accuracy (--target-accuracy), or leave study out."
        )
    return compute_default_target(ends, scale), scale


def _find_requested_metric(rows: Sequence[Row], task: Task, folder: str | os.PathLike[str]) -> MetricName | None:
    """Return the task's first metric, or None if the task has no metrics or the same ones as the study."""
    if not task.metrics or all(row.task.get("metrics") == task.as_table().get("metrics") for row in rows):
        return None
    scale = get_first_metric(task.metrics)
    if all(get_final_value(row, scale) is None for row in rows):
        raise BadInput(
            f"{folder} did not measure {scale}: the task's first metric decides what counts as learned. Run the study "
            "with the same --metrics, or leave them out here."
        )
    return scale


def _get_task_table(row: Row) -> dict[str, object]:
    assert row.measurement is not None
    return Task().as_table() | row.task | {"batch_size": row.measurement.global_batch}


def _describe_task(task: dict[str, object]) -> str:
    return f"{task['model']} on {task['data']} with {task['optimizer']} and batch size {task['batch_size']}"
