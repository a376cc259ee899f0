"""Compute the weight with which one worker's mean loss enters the mean over all workers.

The weight of a mean over samples is the number of samples. Where labels are left out (torch's −100) or classes have
weights, the loss is a mean over the labels that were kept. Two workers then equal one only if each is weighted by
these.
"""

import inspect
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.overrides import TorchFunctionMode

from manyhands._internal.number_checks import IGNORED_LABEL
from manyhands._internal.probe import probe
from manyhands.tasks.models import host_copies

LossWeightFn = Callable[[Any], float]

#: Name endings of models that predict the next label, so the first label has no prediction.
_CAUSAL_LM_SUFFIXES = ("ForCausalLM", "LMHeadModel")
#: The attribute in which `observe_label_rule` stores its result, so that copies of the model have it too.
_RULE_ATTRIBUTE = "_manyhands_label_rule"
#: Python counts this many labels sooner than two calls of torch do.
MAX_LISTED_LABELS = 256


@dataclass(frozen=True, eq=False)
class LabelRule:
    """Which labels the loss of a model that returns its own loss averages over, and with which weights."""

    skips_first: bool = False
    ignored: int = IGNORED_LABEL
    weights: Tensor | None = None

    def __call__(self, target: Any) -> float:
        """Return the weight of the mean loss for ``target``; -1 if it has no labels."""
        labels = _find_labels(target)
        if labels is None:
            return -1.0
        if labels.is_floating_point() or labels.dim() == 0:
            return float(len(labels)) if labels.dim() else 1.0
        weights = None if self.weights is None else self.weights.to(labels.device)
        return compute_target_weight(self.select(labels), self.ignored, weights)

    def select(self, labels: Tensor) -> Tensor:
        """Return the labels that have a prediction."""
        return labels[..., 1:] if self.skips_first and labels.dim() > 1 else labels


def make_loss_weight_fn(loss: Any, model: nn.Module) -> LossWeightFn | None:
    """Return a function that maps a target to the weight of its mean loss; None if that is the number of samples.

    A loss, or a model that returns its own loss, may define it as a method ``counted(target)``.
    """
    method = getattr(model if loss is None else loss, "counted", None)
    if callable(method):
        return lambda target: float(method(target))
    if loss is None:
        return vars(model).get(_RULE_ATTRIBUTE) or _guess_label_rule(model)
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
    if weights is None and target.dim() == 1 and target.shape[0] <= MAX_LISTED_LABELS:
        listed = target.tolist()
        return float(len(listed) - listed.count(ignored))
    return float(compute_label_weight(target, ignored, weights))


def compute_label_weight(target: Tensor, ignored: int, weights: Tensor | None) -> Tensor:
    """Return, as a tensor, the number of integer labels that are not ``ignored``, or the sum of their class weights."""
    is_kept = target != ignored
    return is_kept.sum() if weights is None else (weights[torch.where(is_kept, target, 0)] * is_kept).sum()


def _find_labels(target: Any) -> Tensor | None:
    labels = target.get("labels") if isinstance(target, Mapping) else target
    return labels if isinstance(labels, Tensor) else None


def _guess_label_rule(model: nn.Module) -> LabelRule:
    """Return the rule of a model whose loss was not observed: torch's defaults, and Hugging Face's class names."""
    return LabelRule(skips_first=any(type(m).__name__.endswith(_CAUSAL_LM_SUFFIXES) for m in model.modules()))


def observe_label_rule(
    model: nn.Module, inputs: Any, target: Any, make_probe: Callable[[], nn.Module] | None = None
) -> None:
    """Run a model that returns its own loss on one sample, and store in it which labels that loss counts.

    Nothing is stored unless the model takes exactly one mean over labels, of all the sample's labels or of all but the
    first. The sample passes in evaluation mode, once or twice. ``make_probe`` returns a copy with parameters of zero
    to run instead, for a model whose own are not in memory.
    """
    labels = _find_labels(inputs if target is None and isinstance(inputs, Mapping) else target)
    if labels is None or labels.is_floating_point() or _RULE_ATTRIBUTE in vars(model):
        return
    runnable = model if make_probe is None else make_probe()
    rules = _match_label_rules(runnable, inputs, target, labels)
    if len(rules) == 2:  # the first label is ignored anyway, so try one that is not
        kept = labels[labels != rules[0].ignored]
        if not len(kept):
            return
        labels = labels.clone()
        labels[..., 0] = kept[0]
        rules = _match_label_rules(runnable, inputs, target, labels)
    # Class weights that are a parameter are zero in the copy.
    if len(rules) == 1 and (rules[0].weights is None or rules[0].weights.any()):
        vars(model)[_RULE_ATTRIBUTE] = rules[0]


def remove_label_rule(model: nn.Module) -> None:
    """Remove what `observe_label_rule` stored in ``model``."""
    vars(model).pop(_RULE_ATTRIBUTE, None)


def _match_label_rules(model: nn.Module, inputs: Any, target: Any, labels: Tensor) -> list[LabelRule]:
    """Run the model with these ``labels``, and return the rules that explain which of them reached its loss."""
    if target is None:
        arguments: tuple[Any, ...] = ({**inputs, "labels": labels},)
    else:
        arguments = (inputs, {**target, "labels": labels} if isinstance(target, Mapping) else labels)
    try:
        with probe((model, arguments)) as (model, arguments), torch.no_grad(), LabelMeanRecorder() as means:
            model.eval()(*arguments)
    except Exception:  # a model may raise anything; training reports it if it matters there
        return []
    if len(means.taken) != 1:
        return []
    _, seen, ignored, weights = means.taken[0]
    weights = None if weights is None else weights.detach().clone()
    rules = [LabelRule(skips_first, ignored, weights) for skips_first in (False, True)[: min(labels.dim(), 2)]]
    kept = seen[seen != ignored].tolist()
    return [rule for rule in rules if [x for x in rule.select(labels).flatten().tolist() if x != ignored] == kept]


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
