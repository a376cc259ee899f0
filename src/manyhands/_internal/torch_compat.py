"""The private names of torch that manyhands uses. No other module uses any, and each has a test."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

# -- autograd ----------------------------------------------------------------------------------------------------------

#: The attribute of `torch.autograd` through which `torch.autograd.grad` starts the engine, however it was imported.
RUN_ENGINE = "_engine_run_backward"


def saved_value(node: Any, name: str, default: Any = None) -> Any:
    """Return what an autograd node has saved under ``name``, such as ``dim`` or ``other``."""
    return getattr(node, f"_saved_{name}", default)


def output_shape(node: Any, index: int = 0) -> list[int]:
    """Return the shape of the tensor whose ``grad_fn`` is ``node``; of a nested tensor, only its length."""
    metadata = node._input_metadata[index]
    return [-1] if metadata.is_nested_tensor else metadata.shape


def is_in_backward() -> bool:
    """Whether this thread is executing a backward pass."""
    return torch._C._current_graph_task_id() != -1


def transform_depth() -> int:
    """Return the number of `torch.func` transforms that enclose the caller."""
    return torch._C._functorch.maybe_current_level() or 0


def tensor_version(tensor: Tensor) -> int:
    """Return the number of in-place changes of ``tensor``."""
    return tensor._version


def gradient_hooks(tensor: Tensor) -> dict[int, Any]:
    """Return the live table of the hooks from `Tensor.register_hook`."""
    return tensor._backward_hooks or {}


def post_accumulate_hooks(tensor: Tensor) -> dict[int, Any]:
    """Return the live table of the hooks from `Tensor.register_post_accumulate_grad_hook`."""
    return tensor._post_accumulate_grad_hooks or {}


# -- optimizers --------------------------------------------------------------------------------------------------------


def has_step_hooks(optimizer: torch.optim.Optimizer) -> bool:
    """Whether an optimizer has hooks around its step; a wrapper that skips `Optimizer.__init__` has none."""
    return any(getattr(optimizer, f"_optimizer_step_{when}_hooks", None) for when in ("pre", "post"))
