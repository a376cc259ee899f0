"""Let a model take a task's inputs and return what its loss takes, by hooks that training removes again."""

import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.probe import probe
from manyhands._internal.torch_compat.modules import forward_hooks, forward_pre_hooks, remove_forward_pre_hook

#: In training, a model with an auxiliary loss returns a dict with these keys instead of its logits.
LOGITS, AUXILIARY_LOSS = "logits", "auxiliary_loss"
_ADDS_AUXILIARY_LOSS = "_manyhands_adds_auxiliary_loss"
#: The outputs that transformers adds to a model's own loss, with the names of their coefficients.
_AUXILIARY_OUTPUTS = {
    **dict.fromkeys(("aux_loss", "encoder_aux_loss", "decoder_aux_loss"), ("router_aux_loss_coef", "aux_loss_coef")),
    **dict.fromkeys(("encoder_z_loss", "decoder_z_loss"), ("router_z_loss_coef",)),
}
_BY_POSITION = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
_BY_KEYWORD = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY)
#: The name of the target in models that return their loss.
_TARGET_KEYWORD = "labels"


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


# -- multiple inputs ---------------------------------------------------------------------------------------------------
# Pass a batch's ``inputs`` to a model as the several arguments of its ``forward``.
#
# If ``forward`` takes more than one argument, a mapping is passed by keyword and a tuple by position; otherwise
# ``inputs`` is passed as a single argument. A hook before the model's forward pass does this, so training, evaluation
# and predictions need no special case.


def _unpack_inputs_hook(model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[Any, Any]:
    """Pass a batch's inputs as separate arguments (a forward pre-hook)."""
    if kwargs or not args:
        return args, kwargs
    inputs, *target = args
    if isinstance(inputs, Mapping):
        return (), {**inputs, **dict(zip((_TARGET_KEYWORD,), target, strict=False))}
    return ((*inputs, *target), kwargs) if isinstance(inputs, list | tuple) else (args, kwargs)


def unpack_inputs(model: nn.Module, inputs: Any, target: Any, *, loss: object) -> None:
    """Register a hook that passes a tuple or mapping of inputs to ``forward`` as separate arguments, if possible.

    The target is passed too if the task has no ``loss``.
    """
    if isinstance(inputs, Tensor) or _unpack_inputs_hook in forward_pre_hooks(model).values():
        return
    extra = 0 if loss is not None or target is None else 1
    if isinstance(inputs, Mapping):
        separately = _accepts_by_name(model, {*inputs, *(_TARGET_KEYWORD,) * extra})
    else:
        plain = isinstance(inputs, list | tuple) and not hasattr(inputs, "_fields")
        separately = plain and _accepts_by_position(model, inputs, [target] * extra)
    if separately:
        model.register_forward_pre_hook(_unpack_inputs_hook, with_kwargs=True)


def remove_unpack_hook(model: nn.Module) -> None:
    """Remove the hooks that this module has registered."""
    remove_forward_pre_hook(model, _unpack_inputs_hook)
    remove_logits_hooks(model)


def _accepts_by_name(model: nn.Module, names: set[str]) -> bool:
    parameters = inspect.signature(model.forward).parameters.values()
    by_keyword = [p for p in parameters if p.kind in _BY_KEYWORD]
    needed = {p.name for p in by_keyword if p.default is p.empty}
    if any(p.kind is p.VAR_KEYWORD for p in parameters):
        return needed <= names
    return len(by_keyword) > 1 and needed <= names <= {p.name for p in by_keyword}


def _accepts_by_position(model: nn.Module, inputs: Sequence[Any], target: list[Any]) -> bool:
    """Return whether the model takes the inputs as separate arguments; run it if its signature is ambiguous."""
    parameters = inspect.signature(model.forward).parameters.values()
    positional = [p for p in parameters if p.kind in _BY_POSITION]
    needed = sum(p.default is p.empty for p in positional)
    count = len(inputs) + len(target)
    any_number = any(p.kind is p.VAR_POSITIONAL for p in parameters)
    if len(inputs) < 2 or needed > count or (count > len(positional) and not any_number):
        return False
    if needed > 1 + len(target):
        return True
    return not _can_run(model, inputs, *target) and _can_run(model, *inputs, *target)


def _can_run(model: nn.Module, *args: Any) -> bool:
    try:
        with probe((model, args)) as (model, args), torch.no_grad():
            model.eval()(*args)
        return True
    except Exception:  # a model may raise anything for wrong arguments
        return False
