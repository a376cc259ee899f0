"""Losses: what training minimizes, and how the workers' losses are combined.

A loss is any callable ``(outputs, target)`` that returns one of

    mean              0-dim, a mean over the samples; workers are weighted by their samples
    (total, count)    a total over ``count`` tokens, weighted samples …; workers are weighted by count
    (total, None)     a sum: the workers' totals and gradients are added, so that P workers equal the global batch

A dict of named terms may replace the mean or the total (see `LossTerms`). A loss may have the attributes ``reduction``
(``"mean"`` by default; a sum must set ``"sum"``) and ``l2`` (λ). Those here have both.
"""

import inspect
import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Literal

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from manyhands._internal.factories import call_factory
from manyhands._internal.grammar import parse_call
from manyhands._internal.number_checks import IGNORED_LABEL
from manyhands._internal.registry import Reference
from manyhands._internal.tensor_trees import list_tensors
from manyhands.errors import BadInput
from manyhands.tasks.models import loss_functions
from manyhands.tasks.models.hooks import AUXILIARY_LOSS, add_auxiliary_loss
from manyhands.tasks.models.loss_counts import (
    LabelMeanRecorder,
    LossWeightFn,
    compute_label_weight,
    compute_target_weight,
    extract_loss,
    is_user_loss,
    make_loss_weight_fn,
)

LossOutput = Tensor | tuple[Tensor, Tensor | float | None]
Loss = Callable[[Any, Any], LossOutput]
Reduction = Literal["mean", "sum"]
log = logging.getLogger(__name__)


@dataclass(frozen=True)
class CrossEntropy:
    """−log softmax(outputs)[target], as a mean over samples; outputs are ``(n, classes, …)``, targets labels ``(n, …)``
    or probabilities.

    If a sample has many labels (characters of a text, pixels), it is a mean over them, too.

    Labels of −100 are left out, as in torch. With ``ignore_index`` those labels are left out instead, and the loss
    returns ``(total, kept)``. Shares with different numbers of kept labels are combined into the mean over all kept
    labels.
    """

    label_smoothing: float = 0.0
    ignore_index: int | None = None

    name: ClassVar[str] = "cross_entropy"
    paper: ClassVar[Reference] = Reference(
        "J. S. Bridle",
        "Probabilistic interpretation of feedforward classification network outputs, with relationships to statistical "
        "pattern recognition",
        1990,
        "Neurocomputing, NATO ASI Series F68, 227-236",
    )
    reduction: ClassVar[Reduction] = "mean"
    l2: ClassVar[float] = 0.0

    def __post_init__(self) -> None:
        if type(self.label_smoothing) not in (int, float) or not 0 <= self.label_smoothing <= 1:
            raise BadInput(
                f"loss cross_entropy: label_smoothing={self.label_smoothing!r}; it must be a number from 0 to 1."
            )

    def __call__(self, outputs: Tensor | dict[str, Any], target: Tensor) -> LossOutput:
        """Return the mean cross entropy; with ``ignore_index``, its sum and the number of labels not ignored."""
        if isinstance(outputs, dict):
            if AUXILIARY_LOSS not in outputs:
                raise TypeError(f"cross_entropy takes a tensor, and the model returned a {type(outputs).__name__}")
            with_auxiliary: LossOutput = add_auxiliary_loss(self, outputs, target)
            return with_auxiliary
        if self.ignore_index is None:
            return F.cross_entropy(outputs, target, label_smoothing=self.label_smoothing)
        total = F.cross_entropy(
            outputs, target, ignore_index=self.ignore_index, label_smoothing=self.label_smoothing, reduction="sum"
        )
        return total, (target != self.ignore_index).sum()

    def counted(self, target: Tensor) -> float:
        """Return how many labels the mean loss over ``target`` covers, which is its weight among workers."""
        return compute_target_weight(target, IGNORED_LABEL, None)


@dataclass(frozen=True)
class SquaredError:
    """½ Σ (outputs − target)² over samples *and* outputs: the slides' sum loss J(w) = ½Σ(y−w'x)² + λ/2·‖w‖².

    An integer target is a class and is compared one-hot. Because the loss is a sum, its gradient grows with the batch,
    as does the weight of the data against λ. So a learning rate is right for one global batch size only.

    ``l2`` is λ. The term λ/2·‖w‖² belongs to the parameters, not to a share of a batch, so ``__call__``
    does *not* include it. This object only stores the number. Whoever applies the update adds the gradient λ·w exactly
    once, however many workers there are (P copies would give Pλ).
    """

    l2: float = 0.0

    name: ClassVar[str] = "squared_error"
    paper: ClassVar[Reference] = Reference(
        "Xin Ma",
        "Parallel Parameter Update for Deep Neural Network",
        2018,
        "CSE633 course slides, 3 May 2018",
    )
    reduction: ClassVar[Reduction] = "sum"

    def __post_init__(self) -> None:
        if type(self.l2) not in (int, float) or not 0 <= self.l2 < float("inf"):
            raise BadInput(f"loss squared_error: l2={self.l2!r}; it must be a finite number that is not negative.")

    def __call__(self, outputs: Tensor, target: Tensor) -> tuple[Tensor, None]:
        """Return half the summed squared error as ``(total, None)``, where None marks the loss as a sum."""
        if not target.is_floating_point():
            target = F.one_hot(target.long(), outputs.shape[-1]).to(outputs.dtype)
        elif target.shape != outputs.shape and target.numel() == outputs.numel():
            target = target.reshape(outputs.shape)  # (n,) and (n, 1) would broadcast to (n, n)
        if target.shape != outputs.shape:
            raise BadInput(
                f"loss squared_error: outputs {tuple(outputs.shape)} and target {tuple(target.shape)} differ in shape. "
                "A target must have the outputs' shape, or be an integer for each sample."
            )
        return 0.5 * F.mse_loss(outputs, target, reduction="sum"), None


@dataclass(frozen=True)
class TorchSumLoss:
    """Marks a torch loss with ``reduction="sum"`` as a sum, since it returns just a number."""

    loss: nn.Module
    reduction: ClassVar[Reduction] = "sum"
    l2: ClassVar[float] = 0.0

    def __call__(self, outputs: Any, target: Any) -> tuple[Tensor, None]:
        """Return the wrapped loss's value as ``(total, None)``, where None marks the loss as a sum."""
        return self.loss(outputs, target), None


def build(spec: str | Loss | None, *, device: str | None = None) -> Loss | None:
    """Build the loss that ``spec`` describes; None means that the model returns its own loss.

    Text names one of ours or ``my_pkg.module:name``. A class, a function without required arguments, or a name with
    options is called and returns the loss. A function that takes ``(outputs, target)`` is the loss itself. A module
    is moved to ``device``, with its class weights.
    """
    if spec is None:
        return None
    result: Any = _from_text(spec) if isinstance(spec, str) else spec() if isinstance(spec, type) else spec
    if not callable(result):
        raise BadInput(
            f"loss {spec!r} gave a {type(result).__name__}; the rule is: a loss is called with (outputs, target) and "
            "returns a 0-dim mean, (total, count), or (total, None) for a sum."
        )
    if device is not None and isinstance(result, nn.Module):
        result.to(device)
    loss: Loss = _from_torch(result) if isinstance(result, nn.Module) else result
    return UserLoss(loss) if is_user_loss(result) else loss


def _from_text(text: str) -> Any:
    parsed = parse_call(text, kind="loss")
    entry = loss_functions.load(parsed.name)
    has_options = bool(parsed.args or parsed.kwargs)
    is_factory = isinstance(entry, type) or has_options or (callable(entry) and not _count_required_arguments(entry))
    return call_factory("loss", parsed.name, entry, parsed.args, parsed.kwargs) if is_factory else entry


def _count_required_arguments(function: Callable[..., Any]) -> int:
    if isinstance(function, nn.Module):
        return 2
    try:
        parameters = inspect.signature(function).parameters.values()
    except TypeError, ValueError:
        return 2
    positional = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
    return sum(p.kind in positional and p.default is p.empty for p in parameters)


def _from_torch(module: nn.Module) -> Loss:
    reduction = getattr(module, "reduction", "mean")
    if reduction == "sum":
        return TorchSumLoss(module)
    if reduction == "none":
        raise BadInput(
            f"loss {module}: reduction='none' returns one number for each sample; use reduction='mean' or 'sum'."
        )
    return module


def get_reduction(loss: Loss | None) -> Reduction:
    """Return ``"mean"`` if the workers' gradients are averaged, weighted by count; ``"sum"`` if they are added."""
    return "sum" if getattr(loss, "reduction", "mean") == "sum" else "mean"


# -- loss terms --------------------------------------------------------------------------------------------------------
# Losses with several named terms: training minimizes their sum, and each term is reported.
#
# Instead of a tensor a loss may return a dict of tensors:
#
#     {"fit": mean, "prior": mean}               means over the samples
#     ({"fit": total, "prior": total}, count)    totals, and the count that they cover
#     ({"fit": total, "prior": total}, None)     sums, for a loss with reduction="sum"
#
# The sum includes terms that need no gradient.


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
