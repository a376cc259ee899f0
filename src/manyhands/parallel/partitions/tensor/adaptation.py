"""Adapts a user's module to working on some of the heads or neurons, without changing its code."""

from __future__ import annotations

import functools
import math
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from manyhands._internal.torch_compat.modes import push_function_mode, remove_function_mode
from manyhands._internal.torch_compat.modules import own_parameters
from manyhands.communication.autograd_collectives import compute_shard_lengths, copy_to_ranks
from manyhands.communication.communicator import Communicator
from manyhands.parallel.partitions.tensor.rules import DetectedRule


def adapt_module(module: nn.Module, rule: DetectedRule, group: Communicator) -> str:
    """Apply a detected ``heads`` rule to ``module``, in place, and describe the change."""

    def scale(size: int, units: int) -> int:
        return size // units * compute_shard_lengths(units, group.size)[group.rank]

    changes = []
    for name, units in dict(rule.sizes).items():
        size = getattr(module, name)
        setattr(module, name, scale(size, units))
        changes.append(f"{name} {size} → {getattr(module, name)}")
    if rule.reshapes:
        mode = _LocalReshapes({(*key, size): scale(size, units) for *key, size, units in rule.reshapes})
        module.register_forward_pre_hook(mode.enter)
        module.register_forward_hook(mode.leave, always_call=True)
        changes.append("reshapes to this worker's heads")
    for name in rule.summed:
        wholes: list[Any] = []
        module.register_forward_pre_hook(functools.partial(_sum_gradient, name, group, wholes))
        module.register_forward_hook(functools.partial(_restore_parameter, name, wholes), always_call=True)
        changes.append(f"sums the gradient of {name}")
    return ", ".join(changes)


def _sum_gradient(name: str, group: Communicator, wholes: list[Any], module: nn.Module, args: Any) -> None:
    table: Any = own_parameters(module)
    wholes.append(table[name])
    table[name] = copy_to_ranks(table[name], group)


def _restore_parameter(name: str, wholes: list[Any], module: nn.Module, *_: Any) -> None:
    if wholes:
        table: Any = own_parameters(module)
        used, table[name] = table[name], wholes.pop()
        if used.untyped_storage() is not table[name].untyped_storage():  # the module has assigned to its ``data``
            table[name].data = used.data


class _LocalReshapes(TorchFunctionMode):
    """Corrects a ``view`` or ``reshape`` that asks for the whole size of a split dim, and so would raise.

    ``sizes`` maps (input dims, output dims, dim, whole size) to this rank's size.
    """

    def __init__(self, sizes: Mapping[tuple[int, ...], int]) -> None:
        super().__init__()
        self._sizes = sizes

    def enter(self, *_: Any) -> None:
        """Start correcting."""
        push_function_mode(self)

    def leave(self, *_: Any) -> None:
        """Stop correcting."""
        remove_function_mode(self)

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func in (Tensor.view, Tensor.reshape, torch.reshape) and len(args) > 1 and isinstance(args[0], Tensor):
            x, shape = args[0], args[1] if isinstance(args[1], tuple | list) else args[1:]
            if all(type(size) is int and size > 0 for size in shape) and math.prod(shape) != x.numel():
                for dim, size in enumerate(shape):
                    local = [*shape[:dim], self._sizes.get((x.dim(), len(shape), dim, size), 0), *shape[dim + 1 :]]
                    if math.prod(local) == x.numel():
                        return func(x, local)
        return func(*args, **kwargs or {})
