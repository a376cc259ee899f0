"""Pass a batch's ``inputs`` to a model as the several arguments of its ``forward``.

If ``forward`` takes more than one argument, a mapping is passed by keyword and a tuple by position; otherwise
``inputs`` is passed as a single argument. A hook before the model's forward pass does this, so training, evaluation and
predictions need no special case.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.probe import probe
from manyhands._internal.torch_compat.modules import forward_pre_hooks, remove_forward_pre_hook
from manyhands.tasks.models.logits import remove_logits_hooks

_BY_POSITION = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
_BY_KEYWORD = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY)
#: The name of the target in models that return their loss.
_TARGET_KEYWORD = "labels"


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
    """Remove the hooks that `unpack_inputs` and `models.logits` have registered."""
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
