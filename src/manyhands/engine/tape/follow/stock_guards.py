"""Plans the guards behind which the Python of torch's own modules may be skipped.

Such a module makes the same calls for as long as its class, its attributes, its hooks and the functions that it names
stay the very same objects.
"""

from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from manyhands._internal.channels_last import ChannelsLast
from manyhands._internal.patching import handlers_in_replays
from manyhands._internal.torch_compat.modules import (
    has_call_hooks,
    has_global_module_hooks,
    list_call_tables,
    own_children,
)
from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.kernels.bindings.walker import WalkerRow
from manyhands.engine.operators.common.user_code import CALL_METHODS, find_user_method
from manyhands.engine.tape.follow.replaced import is_foreign

#: Their ``forward`` reads only their attributes and its argument's shape, and has no effect of its own.
STOCK_CLASSES = frozenset({
    nn.Sequential, nn.Identity, nn.Flatten, nn.Dropout, nn.Linear, nn.Conv1d, nn.Conv2d, nn.LayerNorm, nn.GroupNorm,
    nn.ReLU, nn.LeakyReLU, nn.ELU, nn.GELU, nn.SiLU, nn.Mish, nn.Softplus, nn.Tanh, nn.Sigmoid, nn.Softmax,
    nn.LogSoftmax, nn.MaxPool2d, nn.AvgPool2d, nn.AdaptiveAvgPool2d, ChannelsLast,
})  # fmt: skip
#: The types of attributes that refer to nothing of the user's; dicts and sets are torch's own tables.
_PLAIN = bool, int, float, np.number, np.bool_, str, type(None), dict, set


def is_stock_sequence(module: nn.Module) -> bool:
    """Return whether a module is an `nn.Sequential` of several `STOCK_CLASSES`."""
    return type(module) is nn.Sequential and len(own_children(module)) > 1 and _has_stock_classes(module, depth=8)


def _has_stock_classes(module: Any, depth: int) -> bool:
    is_stock = depth > 0 and type(module) in STOCK_CLASSES
    return is_stock and all(_has_stock_classes(child, depth - 1) for child in own_children(module).values())


def list_layers(module: nn.Module) -> list[nn.Module]:
    """Return the layers of nested sequences, in the order of their calls."""
    return [x for child in module for x in list_layers(child)] if type(module) is nn.Sequential else [module]


def find_leading_flatten(module: nn.Module) -> nn.Flatten | None:
    """Return the first layer if it only reshapes the input. Its call involves no parameter, so no program has it."""
    return next((x for x in list_layers(module)[:1] if type(x) is nn.Flatten), None)


def plan_unchanged(module: nn.Module, own: WalkerRow) -> WalkerRow | None:
    """Return whether a call of ``module`` would run the same Python as now; None if a user's takes part in it.

    ``own`` gives the module itself, which the row does not keep alive. Compiled code never reaches a shortcut.
    """
    if not is_stock_sequence(module) or has_global_module_hooks():
        return None
    modules = list(module.modules())
    if any(find_user_method(x) or has_call_hooks(x) or not all(map(_is_plain, vars(x).values())) for x in modules):
        return None
    if not handlers_in_replays.keys().isdisjoint(map(id, modules)):
        return None
    kinds = list(dict.fromkeys(map(type, modules)))
    functions = dict.fromkeys(entry for kind in kinds for entry in _iter_functions(kind))
    if any(is_foreign(getattr(owner, name)) for owner, name in functions):
        return None
    is_wrapped = w.all_of(handlers_in_replays, w.any_of(*(w.contains(handlers_in_replays, id(x)) for x in modules)))
    tables = [table for x in modules for table in list_call_tables(x)]
    guards = [
        w.none_of(w.call(has_global_module_hooks), is_wrapped),
        w.is_(w.call(type, own), type(module)),
        w.holds(w.fields(own, nn.Module).__dict__, vars(module)),
        w.yields(type, modules[1:], list(map(type, modules[1:]))),
        *(w.holds(w.fields(x).__dict__, vars(x)) for x in modules[1:]),
        w.none_of(*(table for table in tables if not table)),
        *(w.holds(table, table) for table in tables if table),
        *(w.equal(w.call(list, table), list(table)) for table in tables if table and type(table) is not dict),
        w.hold_attributes({base for kind in kinds for base in kind.__mro__} - {nn.Module, object}),
        *(w.is_(w.get(owner, name), getattr(owner, name)) for owner, name in functions),
    ]
    return w.all_of(*guards)


def _is_plain(value: Any) -> bool:
    return (
        all(isinstance(x, int | np.integer) for x in value) if isinstance(value, tuple) else isinstance(value, _PLAIN)
    )


def _iter_functions(kind: type) -> Iterator[tuple[Any, str]]:
    """Yield the owner and name of each function that a call of this class may look up."""
    for method in CALL_METHODS:
        if method in vars(nn.Module):
            yield nn.Module, method
        if method.endswith("forward") and hasattr(kind, method):
            for name in getattr(kind, method).__code__.co_names:
                yield from ((owner, name) for owner in (F, torch) if callable(vars(owner).get(name)))
    if kind is nn.Flatten:
        yield Tensor, "flatten"
