"""Find a run's best evaluation so far in its evaluation history, which every checkpoint stores.

It is a function of the history and has no state, so a resume on other workers needs no extra synchronization.
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from manyhands.launch.transfer.messages import message_type
from manyhands.tasks.models.metrics import Metric, higher_is_better

#: Metrics that every evaluation has, and whether higher is better.
BUILTIN_METRICS = {"test_loss": False, "test_accuracy": True}
#: Suffix of the metrics of the averaged weights.
EMA_SUFFIX = "_ema"


@message_type
class BestEvaluation(NamedTuple):
    """The best evaluation of a run according to one metric."""

    name: str
    value: float
    step: int
    since: int  # evaluations after it, none of them better


def find_best_evaluation(
    history: Sequence[Mapping[str, Any]], name: str, metrics: Mapping[str, Metric]
) -> BestEvaluation | None:
    """Return the earliest record with the best value of the metric ``name``; None if no record has it."""
    higher = is_higher_better(name, metrics)
    best: BestEvaluation | None = None
    for i, record in enumerate(history):
        if (value := get_metric_value(record, name)) is None:
            continue
        if best is None or (value > best.value if higher else value < best.value):
            best = BestEvaluation(name, value, record["step"], len(history) - 1 - i)
    return best


def get_metric_value(record: Mapping[str, Any], name: str) -> float | None:
    """Return the metric ``name`` of an evaluation record; None if it is missing or NaN."""
    value = record.get(name) if name in BUILTIN_METRICS else record.get("metrics", {}).get(name)
    return None if value is None or value != value else float(value)


def is_higher_better(name: str, metrics: Mapping[str, Metric]) -> bool:
    """Return whether a higher value of the metric ``name`` is better."""
    name = name.removesuffix(EMA_SUFFIX)
    if name in BUILTIN_METRICS or f"test_{name}" in BUILTIN_METRICS:
        return BUILTIN_METRICS.get(name, f"test_{name}" != "test_loss")
    # An object that computes several metrics, such as torchmetrics' collection, knows the metric behind each.
    collections = (dict(metric.items()) for metric in metrics.values() if hasattr(metric, "items"))
    inner = (collection[name] for collection in collections if name in collection)
    return higher_is_better(metrics.get(name) or next(inner, None))
