"""What all replicas' passes have in common: the model's arguments, the precision, and the rule for a summed loss."""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor

from manyhands.errors import BadInput

#: Called with the loss and its count right before the backward pass that makes gradients final.
LastPassHook = Callable[[Tensor, float], None]
#: The precisions whose forward pass runs under autocast.
AUTOCAST = {"bfloat16": torch.bfloat16, "float16": torch.float16}


def get_model_arguments(inputs: Any, target: Any, loss: object) -> tuple[Any, ...]:
    """Return the arguments for calling the model, which also gets the target if it computes its own loss."""
    return (inputs,) if loss is not None or target is None else (inputs, target)


def check_loss_is_summed(loss: object) -> None:
    """Raise `BadInput` unless a loss that has returned a sum over samples declares ``reduction='sum'``.

    A worker with an empty share never calls the loss, but must know this.
    """
    if getattr(loss, "reduction", "mean") != "sum":
        raise BadInput(
            "the loss returned (total, None), a sum over samples, but it has no reduction='sum'. Give it that "
            "attribute (my_loss.reduction = 'sum'), or return a mean or (total, count)."
        )


@contextlib.contextmanager
def use_matmul_precision(precision: str) -> Iterator[None]:
    """Enable TensorFloat-32 matmuls on GPUs in the block if ``precision`` is tf32; convolutions use it anyway."""
    matmul = torch.backends.cuda.matmul
    # torch has a newer switch, too. Setting the older one sets both; reading it raises if they differ.
    newer = getattr(matmul, "fp32_precision", None)
    if precision != "tf32" or (matmul.allow_tf32 if newer is None else newer == "tf32"):
        yield
        return
    matmul.allow_tf32 = True
    try:
        yield
    finally:
        matmul.allow_tf32 = False
        if newer is not None:
            matmul.fp32_precision = newer
