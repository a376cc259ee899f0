"""Compute the weight with which one worker's mean loss enters the mean over all workers.

The weight of a mean over samples is the number of samples. Where labels are left out (torch's −100) or classes have
weights, the loss is a mean over the labels that were kept. Two workers then equal one only if each is weighted by
these.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.overrides import TorchFunctionMode

from manyhands._internal.number_checks import IGNORED_LABEL
from manyhands.models import host_copies

LossWeightFn = Callable[[Any], float]

#: Name endings of models that predict the next label, so the first label has no prediction.
_CAUSAL_LM_SUFFIXES = ("ForCausalLM", "LMHeadModel")


def make_loss_weight_fn(loss: Any, model: nn.Module) -> LossWeightFn | None:
    """Return a function that maps a target to the weight of its mean loss; None if that is the number of samples.

    A loss, or a model that returns its own loss, may define it as a method ``counted(target)``.
    """
    method = getattr(model if loss is None else loss, "counted", None)
    if callable(method):
        return lambda target: float(method(target))
    if loss is None:
        return lambda target: _count_labels(target, shifted=type(model).__name__.endswith(_CAUSAL_LM_SUFFIXES))
    if loss is F.cross_entropy or loss is F.nll_loss:
        return lambda target: compute_target_weight(target, IGNORED_LABEL, None)
    if isinstance(loss, nn.CrossEntropyLoss | nn.NLLLoss) and not is_user_loss(loss) and loss.reduction == "mean":
        return lambda target: compute_target_weight(target, loss.ignore_index, loss.weight)
    return None


def is_user_loss(loss: Any) -> bool:
    """Return whether a loss is defined outside torch and manyhands."""
    kind = loss if inspect.isroutine(loss) else type(loss)
    return str(getattr(kind, "__module__", "")).partition(".")[0] not in ("torch", "manyhands")


def extract_loss(outputs: Any) -> Any:
    """Extract the loss that a model returned: the only scalar among its outputs, ``outputs.loss``, or ``outputs``."""
    if isinstance(outputs, Mapping) and "loss" in outputs:
        return outputs["loss"]
    if isinstance(outputs, tuple) and any(isinstance(x, Tensor) and x.dim() for x in outputs):
        losses = [x for x in outputs if isinstance(x, Tensor) and not x.dim()]
        return losses[0] if len(losses) == 1 else outputs
    return getattr(outputs, "loss", outputs)


def compute_loss_weight(counts: LossWeightFn | None, inputs: Any, target: Any, samples: int) -> float:
    """Return the weight of a batch's mean loss: the label count from ``counts`` if available, else the sample count.

    If there is no target, the labels are looked for in the inputs.
    """
    count = -1.0 if counts is None else counts(inputs if target is None else target)
    return float(samples) if count < 0 else count


def compute_target_weight(target: Any, ignored: int, weights: Tensor | None) -> float:
    """Count the labels that are not ``ignored``, or sum their ``weights``; for probabilities, count the samples."""
    if not isinstance(target, Tensor):
        return 0.0
    if target.is_floating_point():
        return float(len(target))
    if target.is_cuda and (labels := host_copies.find_host_copy(target)) is not None:
        target = labels
        weights = None if weights is None else host_copies.get_host_copy(weights)
    return float(compute_label_weight(target, ignored, weights))


def compute_label_weight(target: Tensor, ignored: int, weights: Tensor | None) -> Tensor:
    """Return, as a tensor, the number of integer labels that are not ``ignored``, or the sum of their class weights."""
    is_kept = target != ignored
    return is_kept.sum() if weights is None else (weights[torch.where(is_kept, target, 0)] * is_kept).sum()


def _count_labels(target: Any, *, shifted: bool) -> float:
    labels = target.get("labels") if isinstance(target, Mapping) else target
    if not isinstance(labels, Tensor):
        return -1.0
    if labels.is_floating_point() or labels.dim() == 0:
        return float(len(labels)) if labels.dim() else 1.0
    return compute_target_weight(labels[..., 1:] if shifted and labels.dim() > 1 else labels, IGNORED_LABEL, None)


class LabelMeanRecorder(TorchFunctionMode):
    """A torch function mode that records each mean loss over labels, as ``(mean, labels, ignored, weights)``."""

    def __init__(self) -> None:
        super().__init__()
        self.taken: list[tuple[Tensor, Tensor, int, Tensor | None]] = []

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if func in (F.cross_entropy, F.nll_loss):  # torch passes all their options by keyword
            labels = args[1]
            is_mean = kwargs["reduction"] == "mean" and kwargs["size_average"] is None and kwargs["reduce"] is None
            if is_mean and result.dim() == 0 and not labels.is_floating_point():
                self.taken.append((result, labels, kwargs["ignore_index"], kwargs["weight"]))
        return result
