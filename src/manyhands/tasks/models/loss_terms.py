"""Losses with several named terms: training minimizes their sum, and each term is reported.

Instead of a tensor a loss may return a dict of tensors:

    {"fit": mean, "prior": mean}               means over the samples
    ({"fit": total, "prior": total}, count)    totals, and the count that they cover
    ({"fit": total, "prior": total}, None)     sums, for a loss with reduction="sum"

The sum includes terms that need no gradient.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.tensor_trees import list_tensors
from manyhands.errors import BadInput
from manyhands.tasks.models.loss_counts import (
    LabelMeanRecorder,
    LossWeightFn,
    compute_label_weight,
    extract_loss,
    make_loss_weight_fn,
)

log = logging.getLogger(__name__)


class LossTerms:
    """Running totals of each named component of a loss that returns a dict; recorded while ``keeps`` is true.

    ``sums`` has for each name the total, and the number of samples (or what else the loss counted). Calls without
    gradients are ignored: they are evaluations, or will be repeated.
    """

    def __init__(self, counted: LossWeightFn | None = None) -> None:
        self.keeps = False
        self.sums: dict[str, tuple[float, float]] = {}
        self._counted = counted

    def sum_terms(self, result: Any, target: Any) -> Any:
        """Replace a dict of named components in a loss's result by their sum; return any other result unchanged."""
        terms, *count = result if isinstance(result, tuple) and result else (result,)
        if not isinstance(terms, Mapping):
            return result
        if not terms or not all(map(_is_number, terms.values())):
            kinds = ", ".join(f"{name}: {type(value).__name__}" for name, value in terms.items()) or "nothing"
            raise BadInput(
                f"the loss returned a dict of {kinds}. Named terms must be numbers; training minimizes their sum. "
                'Return {"fit": mean, "prior": mean}, or ({"fit": total, "prior": total}, count).'
            )
        if self.keeps and torch.is_grad_enabled():
            self._record(terms, count, target)
        total: Any = sum(terms.values())
        total = total if isinstance(total, Tensor) else torch.as_tensor(total)
        return (total, *count) if count else total

    def _record(self, terms: Mapping[str, Any], count: list[Any], target: Any) -> None:
        if count and count[0] is not None:
            weight = float(count[0])
            factor = 1.0
        else:
            weight = -1.0 if count or self._counted is None else self._counted(target)
            weight = float(_count_samples(target)) if weight < 0 else weight
            factor = 1.0 if count else weight
        for name, value in terms.items():
            total, counted = self.sums.get(str(name), (0.0, 0.0))
            if weight:  # the mean over nothing is NaN
                number = float(value.detach() if isinstance(value, Tensor) else value)
                self.sums[str(name)] = total + number * factor, counted + weight

    def compute_means(self) -> dict[str, float]:
        """Return the mean of each named loss component over the recorded samples."""
        return {name: total / counted for name, (total, counted) in self.sums.items() if counted}


def merge_term_sums(sums: list[Mapping[str, Any]]) -> dict[str, tuple[float, float]]:
    """Add up several workers' ``(total, count)`` pairs for each named loss component."""
    names = dict.fromkeys(name for terms in sums for name in terms)
    pairs = {name: [terms[name] for terms in sums if name in terms] for name in names}
    return {name: (sum(t for t, _ in values), sum(n for _, n in values)) for name, values in pairs.items()}


def _is_number(value: Any) -> bool:
    return value.numel() == 1 if isinstance(value, Tensor) else isinstance(value, float | int)


def _count_samples(target: Any) -> int:
    """Return the batch size of a target: the length of its first non-scalar tensor, or 1 if it has none."""
    first = next((leaf for leaf in list_tensors(target) if leaf.dim()), None)
    return 1 if first is None else len(first)


class UserLoss:
    """Wraps a user's loss function, to sum its named components and to count the labels it averages over.

    If the loss returns torch's mean over labels, this returns it with the number of labels counted. So ``lambda
    outputs, y: F.cross_entropy(outputs.transpose(1, 2), y)`` is as exact as `torch.nn.CrossEntropyLoss`. A loss that
    declares its count (``counted``), or that it is a sum, is not changed.
    """

    def __init__(self, loss: Callable[[Any, Any], Any]) -> None:
        self.loss = loss
        self.terms = LossTerms(make_loss_weight_fn(loss, nn.Module()))
        self.__name__ = getattr(loss, "__name__", type(loss).__name__)
        for name in ("reduction", "l2", "counted"):
            if hasattr(loss, name):
                setattr(self, name, getattr(loss, name))
        self._declares_count = hasattr(loss, "counted") or getattr(loss, "reduction", "mean") != "mean"
        self._warned = False

    def __call__(self, outputs: Any, target: Any) -> Any:
        """Call the loss; see `losses` for its possible results."""
        result = self.loss(outputs, target) if self._declares_count else self._call_with_count(outputs, target)
        return result if isinstance(result, Tensor) else self.terms.sum_terms(result, target)

    def stop_reading_labels(self) -> None:
        """Disable the check for ignored or weighted labels, which only warns and forces a GPU synchronization."""
        self._warned = True

    def _call_with_count(self, outputs: Any, target: Any) -> Any:
        """Call the loss; return ``(total, count)`` if it is a mean over labels, else its own result."""
        with LabelMeanRecorder() as means:
            result = self.loss(outputs, target)
        for mean, labels, ignored, weights in means.taken:
            if mean is result:
                if labels.numel() > sum(t.numel() for t in list_tensors(target)):
                    return result  # it uses all workers' samples, or several views of each
                count = compute_label_weight(labels, ignored, weights)
                return torch.where(count == 0, 0.0, result * count), count  # the mean over nothing is NaN
            if not self._warned and type(labels) is Tensor and (weights is not None or bool((labels == ignored).any())):
                self._warned = True
                log.warning(
                    "the loss %s leaves labels out or weights them, and returns more than their mean, so workers are "
                    "weighted only by their number of samples. If it returns (total, count), they are weighted by "
                    "that count.",
                    self.__name__,
                )
        return result


def get_model_loss(outputs: Any, target: Any = None, terms: LossTerms | None = None) -> Any:
    """Extract the loss from the outputs of a model that computes its own, summing any named components.

    See `loss_counts.extract_loss`.
    """
    return (terms or LossTerms()).sum_terms(extract_loss(outputs), target)
