"""The state, hooks and calls of modules, and the internals of torch's own layers."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from torch import Tensor, nn

from manyhands._internal.torch_lookup import (
    find,
    find_name,
    needs,
    require,
)

#: The attributes of a module that hold `own_parameters` and `own_buffers`.
PARAMETER_TABLE = "_parameters"
BUFFER_TABLE = "_buffers"
#: The last part of the key under which `state_dict` stores the result of `get_extra_state`.
EXTRA_STATE_KEY = "_extra_state"


@needs("nn.Module._parameters")
def own_parameters(module: nn.Module) -> dict[str, nn.Parameter | None]:
    """Return the live table of a module's own parameters, including repeated ones and those that are None."""
    return module._parameters


@needs("nn.Module._buffers")
def own_buffers(module: nn.Module) -> dict[str, Tensor | None]:
    """Return the live table of a module's own buffers, including repeated ones and those that are None."""
    return module._buffers


def initialize_lazy_module(module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    """Initialize a lazy module as its first call with these arguments would, without running its forward."""
    require(module, "_infer_parameters")(module, args, kwargs)


@needs("nn.Module._modules")
def own_children(module: nn.Module) -> dict[str, nn.Module | None]:
    """Return the live table of a module's children, including repeated ones, which `named_children` leaves out."""
    return module._modules


def has_members(module: nn.Module) -> bool:
    """Return whether a module, which need not be initialized, has parameters or children of its own."""
    state = module.__dict__
    return bool(state.get("_parameters") or state.get("_modules"))


#: The attribute of a module that holds the hooks from `register_load_state_dict_pre_hook`.
LOAD_PRE_HOOKS = find_name("nn.Module._load_state_dict_pre_hooks", "sending hooks for load_state_dict to workers")
#: Whether a hook is registered for all modules.
has_global_module_hooks: Callable[[], Any] = find("nn.modules.module._has_any_global_hook")


@needs("nn.Module._forward_pre_hooks")
def forward_pre_hooks(module: nn.Module) -> dict[int, Any]:
    """Return the live table of the hooks from `Module.register_forward_pre_hook`."""
    return module._forward_pre_hooks


@needs("nn.Module._forward_hooks")
def forward_hooks(module: nn.Module) -> dict[int, Any]:
    """Return the live table of the hooks from `Module.register_forward_hook`."""
    return module._forward_hooks


@needs("nn.Module._backward_pre_hooks")
def backward_pre_hooks(module: nn.Module) -> dict[int, Any]:
    """Return the live table of the hooks from `Module.register_full_backward_pre_hook`."""
    return module._backward_pre_hooks


@needs("nn.Module._backward_hooks")
def backward_hooks(module: nn.Module) -> dict[int, Any]:
    """Return the live table of the hooks from `Module.register_full_backward_hook`."""
    return module._backward_hooks


def hook_tables(module: nn.Module) -> list[Any]:
    """Return the live tables of all kinds of hooks of ``module``."""
    return [table for name, table in vars(module).items() if name.endswith("_hooks")]


def list_call_tables(module: nn.Module) -> list[Any]:
    """Return the live tables that a call of ``module`` reads: its hooks, parameters, buffers and children."""
    hooks = forward_pre_hooks, forward_hooks, backward_pre_hooks, backward_hooks
    return [table(module) for table in (*hooks, own_parameters, own_buffers, own_children)]


def has_call_hooks(module: nn.Module) -> bool:
    """Return whether ``module`` has hooks around its forward or backward pass."""
    return any(table(module) for table in (forward_pre_hooks, forward_hooks, backward_pre_hooks, backward_hooks))


@needs(*(f"nn.Module._{kind}_hooks" for kind in ("forward_pre", "forward", "backward_pre", "backward")))
def share_call_hooks(source: nn.Module, target: nn.Module) -> None:
    """Replace the forward and backward hooks of ``target`` by those of ``source``; their handles stay valid."""
    prefixes = "_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks", "_is_full_backward"
    vars(target).update({name: value for name, value in vars(source).items() if name.startswith(prefixes)})


@needs(
    "nn.Module._forward_pre_hooks",
    "nn.Module._forward_pre_hooks_with_kwargs",
    needed_by="wrapping the inputs and outputs of models",
)
def remove_forward_pre_hook(module: nn.Module, hook: Callable[..., Any]) -> None:
    """Remove ``hook`` without its handle, which a copy of the module does not have."""
    for number, registered in list(module._forward_pre_hooks.items()):
        if registered is hook:
            del module._forward_pre_hooks[number]
            module._forward_pre_hooks_with_kwargs.pop(number, None)


#: The attribute of a module that, unless it is None, is called in the place of `plain_call`.
CALL_OVERRIDE = find_name("nn.Module._compiled_call_impl")
#: The private methods through which torch's layers compute a call.
PRIVATE_CALL_METHODS = ("_call_impl", "_conv_forward", "_check_input_dim")


@needs("nn.Module._call_impl")
def plain_call(module: nn.Module) -> Callable[..., Any]:
    """Return the method that runs the hooks and ``forward`` of ``module``."""
    return module._call_impl


@needs("nn.Module._compiled_call_impl")
def call_override(module: nn.Module) -> Callable[..., Any] | None:
    """Return the callable that replaces a module's normal call, as set by `Module.compile`; None if there is none."""
    return module._compiled_call_impl


if TYPE_CHECKING:
    from torch.nn.modules.batchnorm import _BatchNorm, _NormBase
else:
    _BatchNorm = next(base for base in nn.BatchNorm1d.__mro__ if issubclass(nn.SyncBatchNorm, base))
    _NormBase = next(base for base in nn.BatchNorm1d.__mro__ if issubclass(nn.InstanceNorm1d, base))


#: The base of all batch normalization layers, and the base that they share with instance normalization.
BatchNormBase = _BatchNorm
NormBase = _NormBase

#: The Python module that defines the function behind `torch.nn.functional.max_pool2d`.
BOOLEAN_DISPATCH_MODULE = "torch._jit_internal"


def has_packed_projections(attention: nn.MultiheadAttention) -> bool:
    """Return whether queries, keys and values have the same width, so that ``in_proj_weight`` holds all three
    projections.
    """
    return bool(require(attention, "_qkv_same_embed_dim"))


def recurrent_weight_names(module: nn.RNNBase) -> list[str]:
    """Return the names of the weights and biases of ``module`` in the order in which torch's kernels take them."""
    try:
        return module._flat_weights_names
    except AttributeError:  # torch documents these names
        kinds = [
            "weight_ih",
            "weight_hh",
            *["bias_ih", "bias_hh"] * module.bias,
            *["weight_hr"] * (module.proj_size > 0),
        ]
        directions = ["", "_reverse"] if module.bidirectional else [""]
        return [f"{kind}_l{layer}{end}" for layer in range(module.num_layers) for end in directions for kind in kinds]


@needs("nn.Conv2d._conv_forward")
def conv_forward(conv: nn.Conv2d, x: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
    """Apply torch's convolution with the settings of ``conv`` and the given weights."""
    output: Tensor = conv._conv_forward(x, weight, bias)
    return output


@needs("nn.Conv2d._reversed_padding_repeated_twice")
def conv_pad_widths(conv: nn.Conv2d) -> list[int]:
    """Return the padding of ``conv`` as `torch.nn.functional.pad` takes it."""
    return conv._reversed_padding_repeated_twice
