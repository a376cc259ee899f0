"""Lists and maps the tensors in a structure, and tells which classes of tensors behave as torch's own do.

These run in every step or for every operator, where torch's pytree would take several times as long.
"""

import dataclasses
import functools
import math
from collections.abc import Callable, Mapping
from types import EllipsisType, NoneType
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.torch_compat.trees import tree_leaves

#: What most arguments of torch's functions are, if they are no tensors.
_ATOMS = frozenset({NoneType, bool, int, float, str, slice, EllipsisType, torch.dtype, torch.device, torch.Size})
#: Objects may refer to each other in circles.
MAX_DEPTH = 6
#: What a subclass may define anew, since no computation uses it.
_HARMLESS = frozenset(
    {"__new__", "__init__", "__init_subclass__", "__repr__", "__str__", "__deepcopy__", "__reduce_ex__"}
    | {"__getstate__", "__setstate__", *vars(type("Empty", (), {}))}
    | {"__annotations__", "__annotate__", "__annotate_func__", "__annotations_cache__"}
    | {"__slots__", "__firstlineno__", "__static_attributes__"}
)
_remember: Callable[..., Callable[[type], bool]] = functools.lru_cache(maxsize=1024)


def list_tensors(tree: Any) -> list[Tensor]:
    """Return the tensors in nested lists, tuples, mappings and registered pytrees, in order."""
    if isinstance(tree, Tensor):
        return [tree]
    if not isinstance(tree, list | tuple):
        if not isinstance(tree, Mapping):
            return [x for x in tree_leaves(tree) if isinstance(x, Tensor)]
        tree = tree.values()
    found = []
    for x in tree:
        if isinstance(x, Tensor):
            found.append(x)
        elif type(x) not in _ATOMS:
            found += list_tensors(x)
    return found


def list_output_tensors(output: Any, depth: int = MAX_DEPTH) -> list[Tensor]:
    """Return the tensors in containers, dataclasses and other objects that a model may return.

    Modules are left out, and so are key-value caches, which only the model itself reads.
    """
    if isinstance(output, Tensor):
        return [output]
    if not depth or isinstance(output, nn.Module | type) or any(c.__name__ == "Cache" for c in type(output).__mro__):
        return []
    if isinstance(output, list | tuple):
        items = list(output)
    elif isinstance(output, Mapping):
        items = list(output.values())
    elif dataclasses.is_dataclass(output) and not hasattr(output, "__dict__"):
        items = [getattr(output, field.name, None) for field in dataclasses.fields(output)]
    else:
        items = list(getattr(output, "__dict__", {}).values())
    return [x for item in items for x in list_output_tensors(item, depth - 1)]


def map_leaves(function: Callable[[Any], Any], tree: Any) -> Any:
    """Apply ``function`` to all that nested lists, tuples and mappings hold. Every mapping becomes a dict."""
    if isinstance(tree, Tensor):
        return function(tree)
    if isinstance(tree, Mapping):
        return {key: map_leaves(function, item) for key, item in tree.items()}
    if isinstance(tree, tuple | list):
        items = [map_leaves(function, item) for item in tree]
        return type(tree)(*items) if hasattr(tree, "_fields") else type(tree)(items)
    return function(tree)


def map_plain(function: Callable[[Any], Any], kind: type, tree: Any, depth: float = math.inf) -> Any:
    """Apply ``function`` to the instances of ``kind`` in plain lists, tuples and dicts, at most ``depth`` levels down.

    Other containers are leaves, so that a stranger's objects keep their class.
    """
    if depth and type(tree) in (list, tuple):
        return type(tree)([map_plain(function, kind, item, depth - 1) for item in tree])
    if depth and type(tree) is dict:
        return {key: map_plain(function, kind, item, depth - 1) for key, item in tree.items()}
    return function(tree) if isinstance(tree, kind) else tree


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
