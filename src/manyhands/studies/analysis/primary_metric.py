"""The primary metric of a task: the first of the task's metrics, else accuracy, else the test loss.

A task with a ``target_accuracy`` is judged by accuracy. Rows store whether a metric should rise or fall, so that a
report never imports the user's code.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Any

from manyhands.models import metric_functions, metrics
from manyhands.reports.formatting import number, percent
from manyhands.studies.store import Row
from manyhands.training.evaluation.best import EMA, OWN, more_is_better

#: ``test_accuracy``, ``test_loss`` or the name of a metric.
Scale = str
ACCURACY, LOSS = "test_accuracy", "test_loss"
#: Metrics that are proportions of the test set, whose error follows from its size.
SHARES = (ACCURACY, "top5", "f1")
#: Metrics whose best value is 1. They are compared in points, all others in percent of their value.
IN_POINTS = (*SHARES, "r2")


class Falling(str):
    """The name of a metric for which lower values are better."""

    __slots__ = ()


def signed(scale: Scale | None, value: float) -> float:
    """Return the value with its sign chosen so that higher is better; NaN becomes -inf."""
    if math.isnan(value):
        return -math.inf
    return -value if scale in (None, LOSS) or isinstance(scale, Falling) else value


def directions(spec: Any, names: Iterable[str]) -> dict[str, bool]:
    """Return whether higher is better for each of ``names``, as computed by the metrics of ``spec``."""
    functions = metrics.build(spec)
    return {name: more_is_better(name, functions) for name in names if not name.endswith(EMA)}


def own_scale(row: Row) -> Scale | None:
    """Return the first metric of the row's task that has a value and a known direction."""
    if row.measurement is None or "target_accuracy" in row.task:
        return None
    values = row.measurement.metrics
    built_in = [name for name in values if name in metric_functions]  # older rows store no directions
    for name, higher in (row.higher_is_better or directions(built_in, built_in)).items():
        if values.get(name) is not None:
            return _scale(name, higher)
    return None


def first_scale(spec: Any) -> Scale:
    """Return the name of the first metric in a task's ``metrics``."""
    name, metric = next(iter(metrics.build(spec).items()))
    return _scale(name, metrics.higher_is_better(metric))


def _scale(metric: str, higher: bool) -> Scale:
    return ACCURACY if metric == "accuracy" else metric if higher else Falling(metric)


def value_in(record: Mapping[str, Any], scale: Scale) -> float | None:
    """Return the metric's value in an evaluation record.

    Unlike `training.evaluation.best.figure_in` this keeps NaN: a run that ends in NaN must not be judged by an earlier
    record.
    """
    value = (record if scale in OWN else record.get("metrics", {})).get(scale)
    return None if value is None else float(value)


def final(row: Row, scale: Scale) -> float | None:
    """Return the metric's value at the end of a run."""
    if row.measurement is None:
        return None
    if scale == LOSS:
        return next((value for record in reversed(row.history) if (value := value_in(record, LOSS)) is not None), None)
    return row.measurement.test_accuracy if scale == ACCURACY else row.measurement.metrics.get(scale)


def final_scale(rows: Iterable[Row]) -> Scale | None:
    """Select the first of the task's metric, accuracy and test loss for which every evaluated run has a final value."""
    evaluated = [row for row in rows if own_scale(row) or any(final(row, scale) is not None for scale in OWN)]
    scales = (own_scale(evaluated[0]), ACCURACY, LOSS) if evaluated else ()
    return next((s for s in scales if s and all(final(row, s) is not None for row in evaluated)), None)


def name_of(scale: Scale | None) -> str:
    """Return the metric's display name."""
    return {ACCURACY: "accuracy", LOSS: "test loss"}.get(scale or ACCURACY, str(scale))


def axis_of(scale: Scale) -> tuple[str, float]:
    """Return the metric's axis label and the factor that converts values to its unit."""
    return ("test accuracy, %", 100.0) if scale == ACCURACY else (f"test {scale.removeprefix('test_')}", 1.0)


def value_text(value: float, scale: Scale | None) -> str:
    """Format a metric value without the metric's name."""
    return percent(value) if scale == ACCURACY else number(value, 3)


def result_in_words(value: float, scale: Scale) -> str:
    """Format a metric value with the metric's name, for use in a sentence."""
    return f"{percent(value)} accuracy" if scale == ACCURACY else f"a {axis_of(scale)[0]} of {number(value, 3)}"
