"""Let a published model take a task's inputs and return what its loss takes, by hooks that training removes again."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import Tensor, nn

from manyhands._internal.torch_compat.modules import forward_hooks, remove_forward_pre_hook

#: In training, a model with an auxiliary loss returns a dict with these keys instead of its logits.
LOGITS, AUXILIARY_LOSS = "logits", "auxiliary_loss"
_ADDS_AUXILIARY_LOSS = "_manyhands_adds_auxiliary_loss"
#: The outputs that transformers adds to a model's own loss, with the names of their coefficients.
_AUXILIARY_OUTPUTS = {
    **dict.fromkeys(("aux_loss", "encoder_aux_loss", "decoder_aux_loss"), ("router_aux_loss_coef", "aux_loss_coef")),
    **dict.fromkeys(("encoder_z_loss", "decoder_z_loss"), ("router_z_loss_coef",)),
}


def _find_coefficient(model: Any, names: tuple[str, ...]) -> float:
    owners = model, model.config.get_text_config()
    return next((getattr(owner, name) for owner in owners for name in names if hasattr(owner, name)), 0.0)


def has_auxiliary_loss(model: Any) -> bool:
    """Return whether a model that returns logits for a task's loss also computes a loss that balances its experts."""
    if not returns_logits(model):
        return False
    is_computed = getattr(model.config.get_text_config(), "output_router_logits", False)
    return is_computed and any(_find_coefficient(model, names) for names in _AUXILIARY_OUTPUTS.values())


def _return_logits_hook(model: nn.Module, args: tuple[Any, ...], outputs: Any) -> Any:
    """Replace a model's outputs by their logits, with the classes in dim 1 as losses expect (a forward hook)."""
    logits = outputs.logits.transpose(1, 2) if outputs.logits.dim() == 3 else outputs.logits
    if not (model.training and vars(model).get(_ADDS_AUXILIARY_LOSS)):
        return logits
    terms = [
        coefficient * outputs[name]
        for name, names in _AUXILIARY_OUTPUTS.items()
        if name in outputs and (coefficient := _find_coefficient(model, names))
    ]
    return {LOGITS: logits, AUXILIARY_LOSS: sum(terms)} if terms else logits


def _cast_inputs_hook(model: nn.Module, args: tuple[Any, ...]) -> tuple[Any, ...]:
    return args[0].to(next(model.parameters()).dtype), *args[1:]


def return_logits(model: nn.Module) -> None:
    """Register a hook with which ``model`` returns the ``logits`` of its outputs, so that any loss can take them."""
    model.register_forward_hook(_return_logits_hook)


def returns_logits(model: nn.Module) -> bool:
    """Return whether `return_logits` has got this model."""
    return _return_logits_hook in forward_hooks(model).values()


def return_auxiliary_loss(model: nn.Module) -> None:
    """Let a model that `has_auxiliary_loss` return it in training, for a loss that calls `add_auxiliary_loss`."""
    vars(model)[_ADDS_AUXILIARY_LOSS] = True


def cast_inputs(model: nn.Module) -> None:
    """Register a hook that converts images to the dtype of the model's parameters."""
    model.register_forward_pre_hook(_cast_inputs_hook)


def remove_logits_hooks(model: nn.Module) -> None:
    """Remove the hooks of `return_logits` and `cast_inputs`."""
    remove_forward_pre_hook(model, _cast_inputs_hook)
    vars(model).pop(_ADDS_AUXILIARY_LOSS, None)
    hooks = forward_hooks(model)
    for number in [number for number, hook in hooks.items() if hook is _return_logits_hook]:
        del hooks[number]


def add_auxiliary_loss(loss: Callable[[Any, Any], Any], outputs: dict[str, Any], target: Tensor) -> Any:
    """Return ``loss`` of the logits, with the model's auxiliary loss added to its mean."""
    result = loss(outputs[LOGITS], target)
    if isinstance(result, Tensor):
        return result + outputs[AUXILIARY_LOSS]
    total, count = result
    return total + outputs[AUXILIARY_LOSS] * count, count
