"""Accuracy, loss and metrics on a test set, where each sample counts once for any number of workers."""

import contextlib
import copy
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.torch_compat.trees import tree_map, tree_map_only
from manyhands.communication.communicator import Communicator
from manyhands.parallel.replica.passes import get_model_arguments
from manyhands.tasks.data import Dataset
from manyhands.tasks.data.sequences import has_token_targets
from manyhands.tasks.models.accuracy import (
    AccuracyCounter,
    DecodedBatch,
    LossUsageRecorder,
    TargetFormat,
    compute_accuracy,
    infer_target_format,
)
from manyhands.tasks.models.labeled_logits import LabeledLogits
from manyhands.tasks.models.loss_counts import compute_loss_weight, extract_loss, make_loss_weight_fn
from manyhands.tasks.models.losses import LossTerms
from manyhands.tasks.models.metrics import (
    Metric,
    compute_metric_value,
    flatten_metric_result,
    is_stateful_metric,
    to_metric_sums,
)
from manyhands.training.json_collectives import broadcast_value, gather
from manyhands.training.sampling.sampler import split_evaluation_set

#: Maximum samples per forward pass: large enough for full speed, small enough for the cache and for memory.
MAX_CHUNK_SIZE = 500
#: Minimum samples per forward pass: fewer would be slow for small models, and without a backward pass a few more
#: than in a step cost little.
MIN_CHUNK_SIZE = 64
#: Micro-batches show that memory is scarce. This is the maximum number of them in a pass without gradients.
MAX_PASS_RATIO = 8
#: Why most tasks without an accuracy have none.
NO_CLASSES_REASON = "the targets are numbers to approximate, not classes"
#: Key for the sums of a metric that reads outputs and targets itself.
_OWN_SUMS = "itself"


def choose_chunk_size(samples: int, micro_batches: int = 1, data: Dataset | None = None) -> int:
    """Return the evaluation batch size of a worker that trains on ``samples`` in ``micro_batches`` passes.

    An evaluation should need no more memory than a step. In passes of 500, the process of a small GPT grew from 390 to
    570 to 650 MB.
    """
    at_once = -(-samples // micro_batches)
    if has_token_targets(data):  # the logits of a few long records take gigabytes
        return at_once
    size = min(max(at_once, MIN_CHUNK_SIZE), MAX_CHUNK_SIZE)
    return size if micro_batches == 1 else min(size, MAX_PASS_RATIO * at_once)


def evaluate(
    model: torch.nn.Module,
    loss: Callable[..., Any] | None,
    data: Dataset,
    comm: Communicator,
    *,
    device: str = "cpu",
    chunk: int = MAX_CHUNK_SIZE,
    figures: MetricAccumulator | None = None,
    labeled_logits: LabeledLogits | None = None,
) -> tuple[float | None, float | None]:
    """Return ``(accuracy, mean loss)`` on all of ``data``, None for what is absent (see `AccuracyCounter`). Collective.

    Each worker evaluates a contiguous share; sums and counts are added, counted as ``consensus``. All workers call the
    model equally often, because they may hold parts of it and compute together: a worker that has no sample left takes
    another's and does not count it. ``chunk``: samples per forward pass, the same on all workers. ``figures`` are
    computed in the same passes.
    """
    bounds = split_evaluation_set(len(data), comm.size)
    (first, last), (lo, hi) = bounds[0], bounds[comm.rank]
    total = count = 0.0
    uses = LossUsageRecorder()
    answers, counts = AccuracyCounter(uses), make_loss_weight_fn(loss, model)
    was_training = model.training
    model.eval()
    try:
        with torch.no_grad():
            for offset in range(0, last - first, chunk):  # the first share is the largest
                indices = torch.arange(lo + offset, min(lo + offset + chunk, hi))
                has_samples = len(indices) > 0
                inputs, target = data.rows(indices if has_samples else torch.tensor([0]))
                inputs, target = to_device(inputs, device), to_device(target, device)
                if labeled_logits is None:
                    outputs = model(*get_model_arguments(inputs, target, loss))
                else:
                    outputs, target = labeled_logits(model, inputs, target)
                labels = target
                if loss is None:
                    result = extract_model_loss(outputs)
                    outputs, labels = _find_class_logits(outputs, inputs)
                if figures is not None:
                    figures.update_stateful(outputs, target, len(indices), comm)
                if not has_samples:
                    continue
                if loss is not None:
                    with contextlib.nullcontext() if offset else uses:  # it is enough to watch the loss once
                        result = loss(outputs, target)
                if is_loss(result):
                    part, n = _get_loss_sum_and_count(
                        result, len(indices), compute_loss_weight(counts, inputs, target, len(indices))
                    )
                    total, count = total + part, count + n
                ways = answers.add(outputs, labels)
                if figures is not None:
                    figures.add(outputs, target, len(indices), ways)
    finally:
        model.train(was_training)
    sums = torch.cat([torch.tensor([total, count], dtype=torch.float64), answers.sums])
    with comm.count_as("consensus"):
        comm.all_reduce(sums).wait()
    total, count, *answered = sums.tolist()
    if figures is not None:
        figures.finish(infer_target_format(answered), comm)
    return compute_accuracy(answered), total / count if count else None


def _find_class_logits(outputs: Any, inputs: Any) -> tuple[Any, Any]:
    """Return the logits and labels of a Hugging Face classifier that computes its own loss; None for other models."""
    logits = getattr(outputs, "logits", None)
    labels = inputs.get("labels") if isinstance(inputs, Mapping) else None
    has_classes = isinstance(labels, Tensor) and labels.dim() == 1 and not labels.is_floating_point()
    return (logits, labels) if has_classes and isinstance(logits, Tensor) and logits.dim() == 2 else (None, None)


def extract_model_loss(outputs: Any) -> Any:
    """Return the loss in a model's output, summed if it is a dict of scalars; output without a loss is unchanged."""
    loss = extract_loss(outputs)
    terms = isinstance(loss, Mapping) and loss and all(isinstance(t, Tensor) and not t.dim() for t in loss.values())
    return LossTerms().sum_terms(loss, None) if terms else loss


def is_loss(result: Any) -> bool:
    """Return whether ``result`` has the form of a loss; in eval mode a user's model may return something else."""
    return result.dim() == 0 if isinstance(result, Tensor) else isinstance(result, tuple) and len(result) == 2


def _get_loss_sum_and_count(result: Any, samples: int, weight: float) -> tuple[float, float]:
    if isinstance(result, Tensor):
        return float(result) * weight if weight else 0.0, weight
    total, count = result
    # A sum over samples is reported per sample, so that it compares across set sizes.
    return float(total), float(samples if count is None else count)


def to_device(tree: Any, device: str) -> Any:
    """Return a pytree of tensors on ``device``; the same one if it is there already."""
    if device == "cpu" or tree is None:
        return tree
    return tree_map(lambda t: t.to(device) if isinstance(t, Tensor) else t, tree)


def format_unreachable_target(target_accuracy: float, why: str) -> str:
    """Return the warning about a target accuracy that no evaluation can reach."""
    cure = "; patience= (--patience) ends it when its test loss no longer falls" if why == NO_CLASSES_REASON else ""
    return (
        f"target_accuracy={target_accuracy} does not end this run: it has no accuracy, because {why}. It continues "
        f"to its full length{cure}."
    )


class MetricAccumulator:
    """Accumulates the metrics of an evaluation; each sample counts once for any number of workers.

    Sums are sent once, by `finish`. A stateful metric object (`models.metrics.is_stateful_metric`) is instead updated
    with every sample on worker 0, to which the others send their outputs and targets. That is exact for any state, at
    the cost of this traffic.
    """

    def __init__(self, metrics: Mapping[str, Metric]) -> None:
        self.results: dict[str, float | None] = {}
        self._metrics = metrics
        self._counting = {
            name: _make_empty_copy(metric) for name, metric in metrics.items() if is_stateful_metric(metric)
        }
        self._sums: dict[str, dict[str, list[Tensor]]] = {name: {} for name in metrics if name not in self._counting}

    def add(self, outputs: Any, target: Any, samples: int, ways: Mapping[TargetFormat, DecodedBatch]) -> None:
        """Add the outputs and targets of one local forward pass to the running sums of the stateless metrics."""
        for name, sums in self._sums.items():
            metric = self._metrics[name]
            if getattr(metric, "of_answers", False):
                results = {str(int(way)): metric(read) for way, read in ways.items()}
            else:
                results = {_OWN_SUMS: metric(outputs, target)}
            for key, result in results.items():
                if result is not None or key == _OWN_SUMS:
                    new_sums = to_metric_sums(name, metric, result, samples)
                    sums[key] = [a + b for a, b in zip(sums[key], new_sums, strict=True)] if key in sums else new_sums

    def update_stateful(self, outputs: Any, target: Any, samples: int, comm: Communicator) -> None:
        """Update the stateful metrics on worker 0 with all workers' chunks. Collective; ``samples`` may be 0."""
        if not self._counting:
            return
        own = tree_map_only(Tensor, lambda x: x.detach().cpu(), [outputs, target]) if samples else None
        for chunk in gather(comm, own) or []:
            for metric in self._counting.values() if chunk else ():
                metric.update(*chunk)

    def finish(self, way: TargetFormat | None, comm: Communicator) -> None:
        """Compute the metrics over all workers' samples; ``way`` maps outputs to classes. Collective."""
        all_ranks = gather(comm, self._sums)
        if all_ranks is not None:
            for name, metric in self._metrics.items():
                if name in self._counting:
                    self.results |= flatten_metric_result(name, self._counting[name].compute())
                    continue
                key = str(int(way)) if getattr(metric, "of_answers", False) and way is not None else _OWN_SUMS
                by_worker = [sums[name][key] for sums in all_ranks if key in sums[name]]
                total = [torch.stack(column).sum(0) for column in zip(*by_worker, strict=True)]
                self.results[name] = compute_metric_value(metric, total) if by_worker else None
        self.results = broadcast_value(comm, self.results)


def _make_empty_copy(metric: Metric) -> Metric:
    """Return a reset copy of a metric, leaving the user's object unchanged."""
    empty = copy.deepcopy(metric)
    if callable(getattr(empty, "reset", None)):
        empty.reset()
    return empty
