"""Finds out whether calling a module runs a user's Python, which native code must never skip.

The answer depends only on where classes and functions were defined; their code is not read.
"""

from collections.abc import Iterable
from types import BuiltinFunctionType, FunctionType

from torch import nn
from torch.nn import functional as F

from manyhands._internal.torch_compat.modules import BOOLEAN_DISPATCH_MODULE, PRIVATE_CALL_METHODS

#: The methods through which torch's layers and containers compute a call.
CALL_METHODS = (
    *("__call__", "forward", "__getattr__", "__iter__", "check_forward_args", "permute_hidden"),
    *PRIVATE_CALL_METHODS,
)
#: The functions of `torch.nn.functional` that native layers and losses replace.
NATIVE_FUNCTION_NAMES = (
    *("linear", "conv2d", "max_pool2d", "avg_pool2d", "adaptive_avg_pool2d", "batch_norm", "dropout", "relu", "gelu"),
    *("log_softmax", "cross_entropy", "nll_loss", "mse_loss"),
)
#: What a user's subclass may define although its base has it, since no call of a module uses it.
_HARMLESS_OVERRIDES = frozenset({
    "__init__", "__module__", "__doc__", "__annotations__", "__slotnames__", "__firstlineno__", "__static_attributes__",
    "__repr__", "extra_repr", "reset_parameters", "__getstate__", "__dict__", "__weakref__",
    "__annotate__", "__annotate_func__", "__annotations_cache__",
})  # fmt: skip
_LIBRARY_MODULES = ("torch.nn.modules.", "torch.nn.functional", BOOLEAN_DISPATCH_MODULE, "manyhands.")


def is_library_function(function: object) -> bool:
    """Return whether ``function`` is a built-in or was defined by torch or manyhands, rather than by the user.

    Its ``__module__`` is not consulted, since that may be copied from another function.
    """
    if isinstance(function, FunctionType):
        return str(function.__globals__.get("__name__")).startswith(_LIBRARY_MODULES)
    return isinstance(function, BuiltinFunctionType)


def find_user_method(module: nn.Module) -> str:
    """Return the name of a user's method or attribute that may take part in a call of ``module``, or an empty string.

    Children and hooks are not examined.
    """
    kind = type(module)
    for name in CALL_METHODS:
        if name in vars(module) or (hasattr(kind, name) and not is_library_function(getattr(kind, name))):
            return name
    if kind.__module__.startswith(_LIBRARY_MODULES):
        return ""
    library_bases = [base for base in kind.__mro__ if base is object or base.__module__.startswith(_LIBRARY_MODULES)]
    for base in kind.__mro__:
        for name, value in () if base in library_bases else vars(base).items():
            # A property, such as that of a parametrization, may replace a parameter or a setting.
            is_descriptor = hasattr(value, "__get__") and not isinstance(
                value, FunctionType | staticmethod | classmethod
            )
            if name not in _HARMLESS_OVERRIDES and (
                is_descriptor or any(name in vars(other) for other in library_bases)
            ):
                return name
    return ""


def find_patched_function(names: Iterable[str] = NATIVE_FUNCTION_NAMES) -> str:
    """Return the name of a function of `torch.nn.functional` that a user has replaced, or an empty string."""
    return next((name for name in names if not is_library_function(getattr(F, name))), "")
