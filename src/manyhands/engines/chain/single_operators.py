"""Lets `operators` compute the layers of a pipeline stage that no native chain covers.

Each takes its algorithm by rule, so a run repeats bit for bit. The first time that a layer is called for training, its
algorithm is compared with torch's on those inputs.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import torch
from torch import nn

from manyhands._internal.torch_compat import remove_forward_pre_hook
from manyhands.engines.patches.operators import check_algorithm
from manyhands.operators.bindings.kernels import is_watched
from manyhands.operators.common.class_swap import make_operator, replaceable
from manyhands.operators.common.layer_calls import by_position
from manyhands.operators.operator import TORCH, Operator


def use_operators(model: nn.Module, covered: Collection[nn.Module] = ()) -> None:
    """Turn the layers of ``model`` that are not ``covered`` into operators."""
    layers = [m for m in replaceable(model).values() if m not in covered and not isinstance(m, Operator)]
    for layer in layers:
        layer.register_forward_pre_hook(_check_once, with_kwargs=True)
        make_operator(layer)


def _end_check(layer: nn.Module) -> None:
    """Remove the hook that waits for the first call of ``layer``."""
    remove_forward_pre_hook(layer, _check_once)


def _check_once(layer: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    if not torch.is_grad_enabled() or is_watched() or not isinstance(layer, Operator):
        return
    _end_check(layer)
    inputs = by_position(layer, args, kwargs)
    algorithm = layer.algorithm_for(*inputs)
    if algorithm != TORCH and not check_algorithm(layer, inputs, algorithm):
        layer.use(TORCH)
