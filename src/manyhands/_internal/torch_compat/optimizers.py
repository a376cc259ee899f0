"""The hooks and flags of optimizers."""

from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from manyhands._internal.torch_lookup import (
    find,
    find_name,
    needs,
    require,
)

#: The attribute of an optimizer that makes `torch.amp.GradScaler` leave unscaling and skipping to its step.
STEP_UNSCALES = "_step_supports_amp_scaling"
#: An empty method of `Optimizer` that torch calls after each step. Unlike a global hook, nothing looks for it.
AFTER_OPTIMIZER_STEP = find_name("optim.Optimizer._optimizer_step_code")
_STEP_HOOKS = "optim.Optimizer._optimizer_step_pre_hooks", "optim.Optimizer._optimizer_step_post_hooks"
_GLOBAL_STEP_HOOKS = "optim.optimizer._global_optimizer_pre_hooks", "optim.optimizer._global_optimizer_post_hooks"
# A missing table counts as one with hooks, so that the optimizer's own step runs.
_global_optimizer_pre_hooks, _global_optimizer_post_hooks = map(find, _GLOBAL_STEP_HOOKS)
#: The live tables of the hooks around all optimizers' steps, and the attributes with an optimizer's own.
GLOBAL_STEP_HOOK_TABLES = _global_optimizer_pre_hooks, _global_optimizer_post_hooks
STEP_HOOK_ATTRIBUTES = tuple(map(find_name, _STEP_HOOKS))
#: What a function mode gets when a block of `torch.no_grad` begins or ends.
SET_GRAD_ENABLED = find("_C._set_grad_enabled")
#: The modules that work on tensors where no function mode sees it.
UNSEEN_MODULES = "torch.distributed", "torch._C._distributed", "torch._dynamo", "torch.jit._", "torch.multiprocessing"
#: The packages whose code reaches tensors only through calls that a mode sees.
SEEN_MODULES = (
    *("torch.optim", "torch.nn", "torch.functional", "torch.autograd", "torch.foreach", "torch.amp", "torch.compiler"),
    *("torch._compile", "torch.random", "torch.cuda", "torch.backends", "torch.utils._foreach_utils"),
    *("torch._tensor", "torch._utils", "torch._lowrank", "torch._C._nn", "torch._C._linalg", "torch._C._special"),
    *("torch._C._fft", "torch.utils._contextlib"),
)
#: The attribute that `mark_stepped` sets.
STEPPED_FLAG = "_opt_called"


@needs(*_STEP_HOOKS)
def has_step_hooks(optimizer: Optimizer) -> bool:
    """Return whether an optimizer has hooks around its step; a wrapper that skips `Optimizer.__init__` has none."""
    return any(getattr(optimizer, f"_optimizer_step_{when}_hooks", None) for when in ("pre", "post"))


def has_global_step_hooks() -> bool:
    """Return whether a hook is registered around the steps of all optimizers."""
    return bool(_global_optimizer_pre_hooks or _global_optimizer_post_hooks)


@needs(*_STEP_HOOKS, *_GLOBAL_STEP_HOOKS)
def list_step_hooks(optimizer: Optimizer) -> tuple[list[Any], list[Any]]:
    """Return the hooks that run before a step of ``optimizer`` and those after it, each in the order of their calls."""
    return (
        [*_global_optimizer_pre_hooks.values(), *optimizer._optimizer_step_pre_hooks.values()],
        [*optimizer._optimizer_step_post_hooks.values(), *_global_optimizer_post_hooks.values()],
    )


def mark_stepped(optimizer: Optimizer) -> None:
    """Keep schedulers from warning that they advance before the first step of ``optimizer``."""
    vars(optimizer)[STEPPED_FLAG] = True


def set_lbfgs_parameters(optimizer: torch.optim.LBFGS, parameters: list[nn.Parameter]) -> None:
    """Replace the list of parameters that LBFGS keeps apart from its ``param_groups``."""
    require(optimizer, "_params")
    optimizer._params = parameters
