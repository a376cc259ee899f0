"""Tells which classes of tensors behave in each call as torch's own do."""

from __future__ import annotations

import functools
from collections.abc import Callable

from torch import Tensor, nn

#: What a subclass may define anew, since no computation uses it.
_HARMLESS = frozenset(
    {"__new__", "__init__", "__init_subclass__", "__repr__", "__str__", "__deepcopy__", "__reduce_ex__"}
    | {"__getstate__", "__setstate__", *vars(type("Empty", (), {"__annotations__": {}}))}
    | {"__slots__", "__firstlineno__", "__static_attributes__"}
)
_remember: Callable[..., Callable[[type], bool]] = functools.lru_cache(maxsize=1024)


@_remember
def is_parameter_type(kind: type) -> bool:
    """Return whether a class is `nn.Parameter`, or a subclass that only adds to it, such as a label."""
    if not issubclass(kind, nn.Parameter):
        return False
    added = {name for base in kind.__mro__ if base not in nn.Parameter.__mro__ for name in vars(base)}
    return not any(hasattr(nn.Parameter, name) for name in added - _HARMLESS)


@_remember
def is_plain_type(kind: type) -> bool:
    """Return whether a class is `Tensor`, or one that `is_parameter_type` accepts."""
    return kind is Tensor or is_parameter_type(kind)
