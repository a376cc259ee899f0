"""The primary metric of a task: the first of the task's metrics, else accuracy, else the test loss.

A task with a ``target_accuracy`` is judged by accuracy. Rows store whether a metric should rise or fall, so that a
report never imports the user's code.
"""

import math
from collections.abc import Iterable, Mapping
from typing import Any

from manyhands._internal.reports.formatting import format_number, format_percent
from manyhands.research.studies.store import Row
from manyhands.tasks.models import metric_functions, metrics
from manyhands.training.evaluation.best import BUILTIN_METRICS, EMA_SUFFIX, is_higher_better

#: ``test_accuracy``, ``test_loss`` or the name of a metric.
MetricName = str
ACCURACY, LOSS = "test_accuracy", "test_loss"
#: Metrics that are proportions of the test set, whose error follows from its size.
PROPORTION_METRICS = (ACCURACY, "top5", "f1")
#: Metrics whose best value is 1. They are compared in points, all others in percent of their value.
POINT_METRICS = (*PROPORTION_METRICS, "r2")


class LowerIsBetterMetric(str):
    """The name of a metric for which lower values are better."""

    __slots__ = ()


def to_score(scale: MetricName | None, value: float) -> float:
    """Convert a metric value to a score for which higher is better, by negating it if needed; NaN becomes -inf."""
    if math.isnan(value):
        return -math.inf
    return -value if scale in (None, LOSS) or isinstance(scale, LowerIsBetterMetric) else value


def get_metric_directions(spec: Any, names: Iterable[str]) -> dict[str, bool]:
    """Map each metric name to whether higher is better, according to the task's metrics setting ``spec``."""
    functions = metrics.build(spec)
    return {name: is_higher_better(name, functions) for name in names if not name.endswith(EMA_SUFFIX)}


def find_task_metric(row: Row) -> MetricName | None:
    """Return the first of a run's task metrics that has a value and is known to be maximized or minimized."""
    if row.measurement is None or "target_accuracy" in row.task:
        return None
    values = row.measurement.metrics
    built_in = [name for name in values if name in metric_functions]  # older rows store no directions
    for name, higher in (row.higher_is_better or get_metric_directions(built_in, built_in)).items():
        if values.get(name) is not None:
            return _make_metric_name(name, higher)
    return None


def get_first_metric(spec: Any) -> MetricName:
    """Return the name of the first metric in a task's ``metrics``."""
    name, metric = next(iter(metrics.build(spec).items()))
    return _make_metric_name(name, metrics.higher_is_better(metric))


def _make_metric_name(metric: str, higher: bool) -> MetricName:
    return ACCURACY if metric == "accuracy" else metric if higher else LowerIsBetterMetric(metric)


def get_record_value(record: Mapping[str, Any], scale: MetricName) -> float | None:
    """Return the metric's value in an evaluation record.

    Unlike `training.evaluation.best.get_metric_value` this keeps NaN: a run that ends in NaN must not be judged by an
    earlier record.
    """
    value = (record if scale in BUILTIN_METRICS else record.get("metrics", {})).get(scale)
    return None if value is None else float(value)


def get_final_value(row: Row, scale: MetricName) -> float | None:
    """Return the metric's value at the end of a run."""
    if row.measurement is None:
        return None
    if scale == LOSS:
        return next(
            (value for record in reversed(row.history) if (value := get_record_value(record, LOSS)) is not None), None
        )
    return row.measurement.test_accuracy if scale == ACCURACY else row.measurement.metrics.get(scale)


def select_final_metric(rows: Iterable[Row]) -> MetricName | None:
    """Select the first of the task's metric, accuracy and test loss for which every evaluated run has a final value."""
    evaluated = [
        row
        for row in rows
        if find_task_metric(row) or any(get_final_value(row, scale) is not None for scale in BUILTIN_METRICS)
    ]
    scales = (find_task_metric(evaluated[0]), ACCURACY, LOSS) if evaluated else ()
    return next((s for s in scales if s and all(get_final_value(row, s) is not None for row in evaluated)), None)


def format_metric_name(scale: MetricName | None) -> str:
    """Return the metric's display name."""
    return {ACCURACY: "accuracy", LOSS: "test loss"}.get(scale or ACCURACY, str(scale))


def get_metric_axis(scale: MetricName) -> tuple[str, float]:
    """Return the metric's axis label and the factor that converts values to its unit."""
    return ("test accuracy, %", 100.0) if scale == ACCURACY else (f"test {scale.removeprefix('test_')}", 1.0)


def format_metric_value(value: float, scale: MetricName | None) -> str:
    """Format a metric value without the metric's name."""
    return format_percent(value) if scale == ACCURACY else format_number(value, 3)


def describe_metric_value(value: float, scale: MetricName) -> str:
    """Format a metric value with the metric's name, for use in a sentence."""
    return (
        f"{format_percent(value)} accuracy"
        if scale == ACCURACY
        else f"a {get_metric_axis(scale)[0]} of {format_number(value, 3)}"
    )
