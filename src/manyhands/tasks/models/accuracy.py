"""Count correct predictions, inferring the target format from how the loss uses the outputs and from all targets.

    labels     an integer for each row of outputs     the largest output is the prediction
    one-hot    rows of zeros with a single one        the largest output is the prediction
    binary     zeros and ones, as many as outputs     1 is an output above 0, or a probability above 0.5
    other      numbers, as in a regression            accuracy is undefined

A few samples are not enough to distinguish these: a regression's target may also be 1. So each chunk is counted in
every format that fits it. Counts and evidence are summed over chunks and workers, and `infer_target_format` then
decides once for all of them.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from manyhands._internal.number_checks import IGNORED_LABEL


class TargetFormat(IntEnum):
    """How the outputs and targets of a classifier are interpreted."""

    LABELS = 0
    ONE_HOT = 1
    LOGITS = 2  # binary; 1 is predicted above 0
    PROBABILITIES = 3  # binary; 1 is predicted above 0.5


_CLASSES, _LOGITS, _PROBABILITIES, _NUMBERS = range(4)
#: How torch's functions interpret their input. For a loss that calls none of them, the targets alone decide.
_USE_OF_INPUT = {
    **dict.fromkeys(("cross_entropy", "nll_loss", "log_softmax", "softmax", "kl_div", "multi_margin_loss"), _CLASSES),
    **dict.fromkeys(("binary_cross_entropy_with_logits", "multilabel_soft_margin_loss"), _LOGITS),
    **dict.fromkeys(("sigmoid", "special_expit", "logsigmoid", "log_sigmoid", "softplus"), _LOGITS),
    "binary_cross_entropy": _PROBABILITIES,
    **dict.fromkeys(("mse_loss", "l1_loss", "smooth_l1_loss", "huber_loss"), _NUMBERS),
    **dict.fromkeys(("gaussian_nll_loss", "poisson_nll_loss"), _NUMBERS),
}


@dataclass(frozen=True)
class DecodedBatch:
    """Predicted and expected labels of a batch in one target format; ``expected`` is −1 where a label is ignored."""

    outputs: Tensor  # classes, or binary labels, in dim 1
    predicted: Tensor
    expected: Tensor
    is_multiclass: bool = True  # else each output is a binary prediction
    is_fully_labeled: bool = False  # no label is ignored


class LossUsageRecorder(TorchFunctionMode):
    """A torch function mode that records how a loss interprets the outputs, and which labels it ignores."""

    def __init__(self) -> None:
        super().__init__()
        self.taken_for = [0.0] * 4
        self.ignored = {IGNORED_LABEL}

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Record what the called torch function implies about the outputs and ignored labels, then run it."""
        kwargs = kwargs or {}
        kind = _USE_OF_INPUT.get(getattr(func, "__name__", ""))
        if kind is not None:
            self.taken_for[kind] += 1
            self.ignored.add(int(kwargs.get("ignore_index", IGNORED_LABEL)))
        return func(*args, **kwargs)


class AccuracyCounter:
    """Counts correct predictions in a test set, chunk by chunk. Workers add up their `sums`."""

    def __init__(self, uses: LossUsageRecorder) -> None:
        self._uses = uses
        self._counts = [0.0] * (2 * len(TargetFormat))  # for each format: correct predictions, all predictions
        # Numbers of: chunks that fit no format, targets that are neither 0 nor 1, rows that are not one-hot, outputs
        # outside 0 … 1.
        self._evidence = [0.0] * 4

    @property
    def sums(self) -> Tensor:
        """All counts as one vector, for `infer_target_format` and `compute_accuracy`."""
        return torch.tensor([*self._counts, *self._evidence, *self._uses.taken_for], dtype=torch.float64)

    def add(self, outputs: Any, target: Any) -> dict[TargetFormat, DecodedBatch]:
        """Count one batch's correct predictions, and return the batch decoded in every target format that fits."""
        formats = self._decode(outputs, target)
        for target_format, decoded in formats.items():
            self._counts[2 * target_format] += int((decoded.predicted == decoded.expected).sum())
            self._counts[2 * target_format + 1] += (
                decoded.expected.numel() if decoded.is_fully_labeled else int((decoded.expected >= 0).sum())
            )
        return formats

    def _decode(self, outputs: Any, target: Any) -> dict[TargetFormat, DecodedBatch]:
        if isinstance(outputs, Tensor) and isinstance(target, Tensor) and outputs.dim():
            if _get_squeezed_shape(outputs) == _get_squeezed_shape(target):
                shape = outputs.shape if outputs.dim() > 1 else (*outputs.shape, 1)
                return self._decode_elementwise(outputs.reshape(shape), target.reshape(shape))
            has_labels = self._uses.taken_for[_CLASSES] or not target.is_floating_point()  # labels can be 1.0, 2.0 …
            for dim in (1, -1) if has_labels and outputs.dim() > 1 else ():
                rows = outputs.movedim(dim, 1)
                if _get_squeezed_shape(rows[:, 0]) == _get_squeezed_shape(target):
                    return self._decode_labels(rows, target.reshape(rows[:, 0].shape).long())
        self._evidence[0] += 1
        return {}

    def _decode_labels(self, outputs: Tensor, target: Tensor) -> dict[TargetFormat, DecodedBatch]:
        guess = outputs.argmax(dim=1)
        classes = outputs.shape[1]
        ignored = [label for label in self._uses.ignored if 0 <= label < classes]
        low, high = (int(bound) for bound in target.aminmax()) if target.numel() else (0, 0)
        if low >= 0 and high < classes and not ignored:
            return {TargetFormat.LABELS: DecodedBatch(outputs, guess, target, is_fully_labeled=True)}
        labeled = (target >= 0) & (target < classes)  # other labels can only be ones that the loss leaves out
        for label in ignored:
            labeled &= target != label
        return {TargetFormat.LABELS: DecodedBatch(outputs, guess, target.where(labeled, -1))}

    def _decode_elementwise(self, outputs: Tensor, target: Tensor) -> dict[TargetFormat, DecodedBatch]:
        """Decode a batch whose targets have the outputs' shape as one-hot or binary labels, which lie along dim 1."""
        if self._evidence[1] and not self._uses.taken_for[_CLASSES]:
            return {}  # it is a regression
        target = target if target.is_floating_point() else target.float()
        labeled = target != IGNORED_LABEL
        fractions = int((labeled & (target != 0) & (target != 1)).sum())
        self._evidence[1] += fractions
        formats = {}
        if outputs.shape[1] > 1 and (self._uses.taken_for[_CLASSES] or not fractions):
            known = labeled.any(dim=1)
            one_hot = labeled.all(dim=1) & ((target == 1).sum(dim=1) == 1)
            self._evidence[2] += int((known & ~one_hot).sum())
            formats[TargetFormat.ONE_HOT] = DecodedBatch(
                outputs, outputs.argmax(dim=1), target.argmax(dim=1).where(known, -1)
            )
        if not fractions:
            truth = target.to(torch.int8).where(labeled, -1)
            self._evidence[3] += int(((outputs < 0) | (outputs > 1)).sum())
            formats[TargetFormat.LOGITS] = DecodedBatch(outputs, outputs > 0, truth, is_multiclass=False)
            formats[TargetFormat.PROBABILITIES] = DecodedBatch(outputs, outputs > 0.5, truth, is_multiclass=False)
        return formats


def infer_target_format(sums: Sequence[float]) -> TargetFormat | None:
    """Infer the target format from `AccuracyCounter.sums` added over all workers; None if accuracy is undefined."""
    counts = sums[: 2 * len(TargetFormat)]
    unmatched, fractions, mixed, outside = sums[2 * len(TargetFormat) :][:4]
    classes, logits, probabilities, numbers = sums[2 * len(TargetFormat) + 4 :]
    if unmatched:
        return None
    if counts[2 * TargetFormat.LABELS + 1]:
        return TargetFormat.LABELS
    if counts[2 * TargetFormat.ONE_HOT + 1] and (classes or not (fractions or mixed)):
        return TargetFormat.ONE_HOT
    if fractions or (numbers and not (logits or probabilities)):
        return None
    return TargetFormat.LOGITS if logits or (outside and not probabilities) else TargetFormat.PROBABILITIES


def compute_accuracy(sums: Sequence[float]) -> float | None:
    """Compute the accuracy from `AccuracyCounter.sums` added over all workers; None if it is undefined."""
    target_format = infer_target_format(sums)
    if target_format is None:
        return None
    correct, counted = sums[2 * target_format : 2 * target_format + 2]
    return correct / counted if counted else None


def _get_squeezed_shape(tensor: Tensor) -> list[int]:
    """Return the shape without dims of size 1, which outputs or targets may leave out."""
    return [n for n in tensor.shape if n != 1]
