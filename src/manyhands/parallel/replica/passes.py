"""What all replicas' passes have in common: the model's arguments, and the rule for a loss that is a sum."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import Tensor

from manyhands.errors import BadInput

#: Called with the loss and its count right before the backward pass that makes gradients final.
LastPassHook = Callable[[Tensor, float], None]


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
