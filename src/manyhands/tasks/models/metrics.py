"""Test metrics that are exact for any number of workers: per-sample sums are added up, then the value is computed.

A metric is a callable ``(outputs, targets)`` that returns one of

    number            a mean over these samples; means are weighted by samples
    (total, count)    the value is total / count for the whole test set
    sums              any number of them, each added up; the metric's ``figure(*sums)`` computes the value

or an object with ``update(outputs, targets)`` and ``compute()``, such as those of torchmetrics, which receives every
sample. For any of them ``higher_is_better = False`` means that lower is better.

Classification metrics (`classification_metric`) receive decoded labels instead, as a `DecodedBatch`.
"""

import functools
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from manyhands._internal.factories import call_factory
from manyhands._internal.grammar import parse_call, split_specs
from manyhands.errors import BadInput
from manyhands.tasks.models import metric_functions
from manyhands.tasks.models.accuracy import DecodedBatch

Metric = Any  # a callable or an object, as above

#: The number of largest outputs that `top5` considers.
TOP_K = 5


def finalize_with[Function: Callable[..., Any]](
    figure: Callable[..., float | None], *, higher_is_better: bool = True
) -> Callable[[Function], Function]:
    """Return a decorator that gives a metric the function that turns its test set sums into the final value."""

    def decorate(metric: Function) -> Function:
        vars(metric).update(figure=figure, higher_is_better=higher_is_better)
        return metric

    return decorate


def classification_metric[Function: Callable[..., Any]](metric: Function) -> Function:
    """Mark a metric that takes a `DecodedBatch`; it returns None for a target format that it does not support."""
    vars(metric)["of_answers"] = True
    return metric


def _divide_or_none(total: float, count: float) -> float | None:
    return total / count if count else None


# -- classes -----------------------------------------------------------------------------------------------------------


@classification_metric
@finalize_with(_divide_or_none)
def accuracy(batch: DecodedBatch) -> Any:
    """Compute the fraction of correct predictions; the same as ``test_accuracy``."""
    return (batch.predicted == batch.expected).sum(), (batch.expected >= 0).sum()


@classification_metric
@finalize_with(_divide_or_none)
def top5(batch: DecodedBatch) -> Any:
    """Compute the fraction of samples whose class is among the five largest outputs."""
    if not batch.is_multiclass:
        return None
    top_classes = batch.outputs.topk(min(TOP_K, batch.outputs.shape[1]), dim=1).indices
    return (top_classes == batch.expected.unsqueeze(1)).sum(), (batch.expected >= 0).sum()


def _mean_f1(correct: Tensor, predicted: Tensor, true: Tensor) -> float | None:
    occurs = predicted + true > 0
    return float((2 * correct[occurs] / (predicted + true)[occurs]).mean()) if occurs.any() else None


@classification_metric
@finalize_with(_mean_f1)
def f1(batch: DecodedBatch) -> Any:
    """Compute F1, the harmonic mean of precision and recall, averaged over all classes or binary labels that occur.

    For a single output it is the F1 of the positive class.
    """
    labeled = batch.expected >= 0
    if batch.is_multiclass:
        count = functools.partial(torch.bincount, minlength=batch.outputs.shape[1])
        guess = batch.predicted[labeled]
        truth = batch.expected[labeled]
        return count(guess[guess == truth]), count(guess), count(truth)
    other_dims = [dim for dim in range(batch.expected.dim()) if dim != 1]
    positive = batch.predicted.bool() & labeled
    true = batch.expected == 1
    return (positive & true).sum(other_dims), positive.sum(other_dims), true.sum(other_dims)


@classification_metric
@finalize_with(lambda total, count: math.exp(total / count) if count else None, higher_is_better=False)
def perplexity(batch: DecodedBatch) -> Any:
    """Compute the exponential of the mean cross entropy: the number of equally likely classes with the same loss."""
    if not batch.is_multiclass:
        return None
    outputs = batch.outputs if batch.outputs.dtype.itemsize >= 4 else batch.outputs.float()
    losses = F.cross_entropy(outputs, batch.expected, ignore_index=-1, reduction="none")
    return losses.sum(dtype=torch.float64), (batch.expected >= 0).sum()


# -- numbers -----------------------------------------------------------------------------------------------------------


@finalize_with(lambda total, count: math.sqrt(total / count), higher_is_better=False)
def rmse(outputs: Any, targets: Any) -> Any:
    """Compute the root mean squared error over samples and outputs."""
    predicted, expected = _align_regression_pair("rmse", outputs, targets)
    return (predicted - expected).square().sum(), expected.numel()


@finalize_with(_divide_or_none, higher_is_better=False)
def mae(outputs: Any, targets: Any) -> Any:
    """Compute the mean absolute error over samples and outputs."""
    predicted, expected = _align_regression_pair("mae", outputs, targets)
    return (predicted - expected).abs().sum(), expected.numel()


def _compute_r2(squared_error: Tensor, total: Tensor, squares: Tensor, count: float) -> float:
    spread = (squares - total.square() / count).clamp(min=0)
    # If all targets are equal there is no variance: 0, or 1 if all outputs are right, as in scikit-learn.
    return float(torch.where(spread > 0, 1 - squared_error / spread, (squared_error == 0).double()).mean())


@finalize_with(_compute_r2)
def r2(outputs: Any, targets: Any) -> Any:
    """Compute R², the explained fraction of the targets' variance, averaged over outputs."""
    predicted, expected = _align_regression_pair("r2", outputs, targets)
    other_dims = [dim for dim in range(expected.dim()) if dim != 1]
    squared_error = (predicted - expected).square().sum(other_dims)
    return (
        squared_error,
        expected.sum(other_dims),
        expected.square().sum(other_dims),
        expected.numel() / expected.shape[1],
    )


def _align_regression_pair(name: str, outputs: Any, targets: Any) -> tuple[Tensor, Tensor]:
    """Reshape outputs and targets to one shape ``(n, …)`` of at least two dims, in float64 for precise sums."""
    if isinstance(outputs, Tensor) and isinstance(targets, Tensor) and outputs.dim():
        shape = outputs.shape if outputs.dim() > 1 else (*outputs.shape, 1)
        if outputs.shape == targets.shape or outputs.squeeze().shape == targets.squeeze().shape:
            return outputs.reshape(shape).double(), targets.reshape(shape).double()
    shapes = [tuple(x.shape) if isinstance(x, Tensor) else type(x).__name__ for x in (outputs, targets)]
    raise BadInput(
        f"metric {name}: outputs {shapes[0]} and targets {shapes[1]}; both must hold numbers and have the same shape. "
        "For classes use accuracy, top5, f1 and perplexity."
    )


# -- from a description ------------------------------------------------------------------------------------------------


def build(spec: Any) -> dict[str, Metric]:
    """Build the metrics that ``spec`` names: text such as ``f1, my_pkg.module:name``, one metric, or a list."""
    items = [spec] if isinstance(spec, str) or not isinstance(spec, Sequence) else spec
    metrics: dict[str, Metric] = {}
    for item in [] if spec is None else items:
        for name, metric in _from_text(item) if isinstance(item, str) else [(get_metric_name(item), item)]:
            if not callable(metric) and not is_stateful_metric(metric):
                raise BadInput(
                    f"metric {item!r} is a {type(metric).__name__}; a metric is a name, a callable (outputs, targets), "
                    f"or an object with update and compute. Names: {', '.join(metric_functions)}."
                )
            if name in metrics:
                raise BadInput(
                    f"metric {name}: two metrics have this name. Give each only once, or rename one of them."
                )
            metrics[name] = metric
    return metrics


def _from_text(text: str) -> list[tuple[str, Metric]]:
    metrics = []
    for part in split_specs(text):
        parsed = parse_call(part, kind="metric")
        metric = metric_functions.load(parsed.name)
        if isinstance(metric, type) or parsed.args or parsed.kwargs:
            metric = call_factory("metric", parsed.name, metric, parsed.args, parsed.kwargs)
        metrics.append((parsed.name.rpartition(":")[2], metric))
    return metrics


def get_metric_name(metric: Metric) -> str:
    """Return the name under which a user's metric is recorded."""
    while isinstance(metric, functools.partial):
        metric = metric.func
    return str(getattr(metric, "__name__", type(metric).__name__)).strip("<>")


def is_stateful_metric(metric: Metric) -> bool:
    """Return whether a metric is an object with ``update`` and ``compute``, like those of torchmetrics."""
    return not isinstance(metric, type) and all(callable(getattr(metric, n, None)) for n in ("update", "compute"))


def higher_is_better(metric: Metric) -> bool:
    """Return whether higher is better; true unless the metric says otherwise."""
    return getattr(metric, "higher_is_better", None) is not False


# -- over a test set ---------------------------------------------------------------------------------------------------


def to_metric_sums(name: str, metric: Metric, result: Any, samples: int) -> list[Tensor]:
    """Convert a metric's result on one batch to a list of tensors that can be summed over batches and workers."""
    if isinstance(result, Tensor) and result.dim():
        result = result.unbind()
    if isinstance(result, Sequence) and not isinstance(result, str):
        sums = [torch.as_tensor(value).detach().double().cpu() for value in result]
        if len(sums) == 2 or hasattr(metric, "figure"):
            return sums
    else:
        try:
            return [torch.tensor(float(result) * samples, dtype=torch.float64), torch.tensor(float(samples))]
        except TypeError, ValueError:
            pass
    raise BadInput(
        f"metric {name} returned {result!r:.80}; the rule is: a metric returns a number, (total, count), or sums from "
        "which its figure(*sums) computes a number."
    )


def compute_metric_value(metric: Metric, sums: Sequence[Tensor]) -> float | None:
    """Compute a metric's final value from the sums, such as total and count, accumulated over the whole test set."""
    arguments = [float(x) if not x.dim() else x for x in sums]
    finalize: Callable[..., Any] = getattr(metric, "figure", _divide_or_none)
    value = finalize(*arguments)
    return None if value is None else float(value)


def flatten_metric_result(name: str, computed: Any) -> dict[str, float | None]:
    """Flatten a stateful metric's ``compute()`` result (number, tensor or dict) into a dict of named floats."""
    if isinstance(computed, Mapping):
        return {k: v for key, value in computed.items() for k, v in flatten_metric_result(str(key), value).items()}
    if isinstance(computed, Tensor) and computed.dim():
        return {f"{name}_{i}": float(value) for i, value in enumerate(computed.flatten())}
    return {name: None if computed is None else float(computed)}
