"""The autograd engine, its nodes, the hooks of tensors, and gradient clipping."""

import functools
import operator
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.torch_lookup import (
    find,
    find_name,
    needs,
    require,
)

_unsafe_view = find("ops.aten._unsafe_view")
#: ``alias_with_history(x, x.shape)`` has the memory and the gradient of ``x``, but is no view for autograd.
alias_with_history: Callable[..., Tensor] = getattr(_unsafe_view, "default", _unsafe_view)


#: The attribute of `torch.autograd` through which `torch.autograd.grad` starts the engine, however it was imported.
RUN_ENGINE = find_name("autograd._engine_run_backward", "mh.join")
find(f"autograd.{RUN_ENGINE}")  # the native engine patches it, too
#: The attribute of `torch.autograd` that `backward` and `grad` call with their roots before they start the engine.
MAKE_GRADS = find_name("autograd._make_grads")
#: The function that starts the engine, without the checks of `torch.autograd.backward`; None if torch lacks it.
run_engine: Callable[..., Any] | None = getattr(torch.autograd.graph, RUN_ENGINE, None)
#: The attribute of `torch.nn.utils.clip_grad` through which `clip_grad_norm_` computes the norm.
TOTAL_NORM = find_name("nn.utils.clip_grad._get_total_norm")
#: The attribute of the same module through which it scales the gradients.
CLIP_WITH_NORM = find_name("nn.utils.clip_grad._clip_grads_with_norm_")


#: The C++ part of `torch.autograd.Function.apply`, and the class in which a replacement of it is found.
FUNCTION_APPLY = vars(find("_C._FunctionBase", fallback=torch.autograd.Function))["apply"]
FUNCTION_APPLY_OWNER: type = (
    torch.autograd.Function
    if vars(torch.autograd.Function)["apply"] is FUNCTION_APPLY
    else find("autograd.function._SingleLevelFunction")
)
#: ``DelayedError(message, n)(*tensors)`` returns the n tensors with a history that raises in backward.
DelayedError: Any = find("_C._functions.DelayedError")


@functools.cache
def saves_tensors(node_type: type) -> bool:
    """Return whether autograd nodes of this type hold tensors, which a backward pass frees."""
    return any(name.startswith("_raw_saved_") for name in dir(node_type))


def saved_value(node: Any, name: str, default: Any = None) -> Any:
    """Return what an autograd node has saved under ``name``, such as ``dim`` or ``other``."""
    return getattr(node, f"_saved_{name}", default)


def find_symbolic_number(tensor: Tensor) -> Any:
    """Return the symbolic number for which torch has made this operand, whose own value means nothing; or None."""
    return getattr(tensor, "_wrapped_number", None)


@needs("_C._functions.AddBackward0._input_metadata")
def output_shape(node: Any, index: int = 0) -> list[int]:
    """Return the shape of the tensor whose ``grad_fn`` is ``node``; of a nested tensor, only its length."""
    metadata = node._input_metadata[index]
    return [-1] if metadata.is_nested_tensor else metadata.shape


def newest_node_number(default: int) -> int:
    """Return the sequence number of this thread's newest autograd node; ``default`` if torch does not report it."""
    upcoming = getattr(torch.autograd, "_get_sequence_nr", None)
    return default if upcoming is None else int(upcoming()) - 1


def running_node_number(default: int) -> int:
    """Return the sequence number of the autograd node that is executing; ``default`` if torch reports none."""
    current = getattr(torch._C, "_current_autograd_node", None)
    node = None if current is None else current()
    return default if node is None else int(require(node, "_sequence_nr")())


#: Returns the tables of both kinds of hooks of a tensor; each may be None.
get_hook_tables = needs("Tensor._backward_hooks", "Tensor._post_accumulate_grad_hooks")(
    operator.attrgetter("_backward_hooks", "_post_accumulate_grad_hooks")
)


@needs("Tensor._backward_hooks")
def gradient_hooks(tensor: Tensor) -> dict[int, Any]:
    """Return the live table of the hooks from `Tensor.register_hook`."""
    return tensor._backward_hooks or {}


@needs("Tensor._post_accumulate_grad_hooks")
def post_accumulate_hooks(tensor: Tensor) -> dict[int, Any]:
    """Return the live table of the hooks from `Tensor.register_post_accumulate_grad_hook`."""
    return tensor._post_accumulate_grad_hooks or {}


def node_hook_tables(node: Any) -> list[dict[int, Any]]:
    """Return the live tables of the Python hooks before and after an autograd node."""
    with node.register_prehook(_change_nothing) as before, node.register_hook(_change_nothing) as after:
        return [before.hooks_dict_ref(), after.hooks_dict_ref()]


def _change_nothing(*_: object) -> None:
    """Be a hook that another thread's pass may call."""
