"""The loss functions that the native library computes together with a chain of layers; torch computes all others."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from manyhands.engine.chain.lowering import check_modules
from manyhands.engine.chain.torch_functions import UnsupportedModel
from manyhands.engine.operators.bindings.chain import CROSS_ENTROPY, SQUARED_ERROR
from manyhands.tasks.models.losses import CrossEntropy, SquaredError, TorchSumLoss


@dataclass(frozen=True)
class NativeLoss:
    """A loss function for the native library: the sum or mean of the per-sample losses, times ``factor``.

    - ``per_output``: the mean is over outputs as well as over samples.
    - ``classes``: targets may be class numbers.
    """

    kind: int
    classes: bool
    mean: bool = True
    per_output: bool = False
    factor: float = 1.0

    def weight(self, samples: int, outputs: int) -> float:
        """Return the factor that turns the native library's sum of per-sample losses into the batch's loss."""
        return self.factor / (samples * (outputs if self.per_output else 1)) if self.mean else self.factor

    def supports_target(self, target: Tensor, samples: int, outputs: int) -> bool:
        """Return whether the native library interprets this target tensor in the same way as torch."""
        if target.dtype is torch.int64:
            return self.classes and target.shape == (samples,)
        numbers = target.dtype is torch.float32 and self.kind == SQUARED_ERROR
        return numbers and target.shape == (samples, outputs)


def lower_loss(loss: Any, *, logarithms: bool) -> NativeLoss:
    """Translate a loss function into a `NativeLoss`, or raise `UnsupportedModel`. ``logarithms`` says that the model
    outputs log probabilities.
    """
    kind = type(loss)
    if kind is CrossEntropy and loss == CrossEntropy():
        return NativeLoss(CROSS_ENTROPY, classes=True)
    is_sum = kind is TorchSumLoss
    torch_loss = loss.loss if is_sum else loss
    if isinstance(torch_loss, nn.Module):
        check_modules(torch_loss)
    if torch_loss is F.cross_entropy or (type(torch_loss) is nn.CrossEntropyLoss and _is_unweighted(torch_loss)):
        return NativeLoss(CROSS_ENTROPY, classes=True, mean=not is_sum)
    if logarithms and (torch_loss is F.nll_loss or (type(torch_loss) is nn.NLLLoss and _is_unweighted(torch_loss))):
        return NativeLoss(CROSS_ENTROPY, classes=True, mean=not is_sum)
    if kind is SquaredError and not logarithms:
        return NativeLoss(SQUARED_ERROR, classes=True, mean=False, factor=0.5)
    if (torch_loss is F.mse_loss or type(torch_loss) is nn.MSELoss) and not logarithms:
        return NativeLoss(SQUARED_ERROR, classes=False, mean=not is_sum, per_output=True)
    raise UnsupportedModel(f"the loss {getattr(loss, '__name__', kind.__name__)} has no native version")


def list_loss_modules(loss: Any) -> list[nn.Module]:
    """Return the `nn.Module` objects that make up a natively supported loss; empty if it is a plain function."""
    torch_loss = loss.loss if type(loss) is TorchSumLoss else loss
    return list(torch_loss.modules()) if isinstance(torch_loss, nn.Module) else []


def _is_unweighted(loss: Any) -> bool:
    """Return whether the loss has no weights and no smoothing.

    Ignored labels lie outside the classes; torch computes batches that have some.
    """
    return loss.weight is None and getattr(loss, "label_smoothing", 0.0) == 0.0 and loss.ignore_index < 0
