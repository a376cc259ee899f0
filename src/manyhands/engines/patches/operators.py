"""Routes single layers' calls to native operators where a heuristic expects a gain, in steps that torch computes.

Algorithms are chosen by rule and not by timing, so a run repeats bit for bit.

The layer keeps its class, so copies, pickles, type checks and TorchScript see plain torch. Torch computes a layer that
has hooks, a parametrization or a patched method, and every call that the operator does not take.
"""

from __future__ import annotations

import contextlib
import inspect
import logging
import weakref
from collections.abc import Callable, Collection, Sequence
from typing import Any

import torch
from torch import nn
from torch.overrides import has_torch_function

from manyhands._internal.patching import wrap_module_call
from manyhands._internal.torch_compat import call_override, has_global_module_hooks
from manyhands.engines.chain.lowering import has_hooks
from manyhands.operators.bindings.kernels import is_torch_tracing
from manyhands.operators.common.class_swap import is_patched, is_replaceable, view_as_operator
from manyhands.operators.common.layer_calls import LayerCall, to_positional_args
from manyhands.operators.operator import TORCH, Operator

log = logging.getLogger(__name__)

#: A smaller linear layer gains less than the choice of an algorithm costs.
MIN_LINEAR_WEIGHTS = 2**16


def use_native_operators(model: nn.Module, *, skip: Collection[nn.Module] = ()) -> contextlib.ExitStack:
    """Route a model's layers to native operators until the result is closed, except those in ``skip`` and those that
    are already operators or compiled.
    """
    with contextlib.ExitStack() as stack:
        for layer in model.modules():
            if layer not in skip:
                stack.enter_context(use_native_operator(layer))
        return stack.pop_all()


def use_native_operator(layer: nn.Module, *, after_calls: int = 0) -> contextlib.ExitStack:
    """Route one module to its native operator, if it has one, once torch has computed so many calls."""
    is_small = type(layer) is nn.Linear and layer.in_features * layer.out_features < MIN_LINEAR_WEIGHTS
    if is_small or isinstance(layer, Operator) or not is_replaceable(layer) or call_override(layer) is not None:
        return contextlib.ExitStack()
    return wrap_module_call(layer, _OperatorCall(layer, after_calls), in_replays=False)


class _OperatorCall:
    """Routes one layer's calls to its native operator, checking each algorithm against torch before its first use."""

    def __init__(self, layer: nn.Module, after_calls: int) -> None:
        self._skips = after_calls
        self._layer = weakref.ref(layer)
        self._kind = type(layer)
        self._known = frozenset(inspect.signature(view_as_operator(layer).forward).parameters)
        self._agrees: dict[tuple[str, bool], bool] = {}  # by algorithm and gradient mode

    def __call__(self, call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if self._skips:
            self._skips -= 1
            return call(*args, **kwargs)
        is_known = len(args) <= len(self._known) and self._known.issuperset(kwargs)
        if is_known and not is_torch_tracing() and (layer := self._layer()) is not None and self._is_plain(layer):
            inputs = to_positional_args(layer, args, kwargs)
            operator = view_as_operator(layer)  # if it were kept, a hook that refers to the model would keep that alive
            if inputs and self._supports_inputs(layer, operator, inputs):
                return operator.forward(*inputs)
        return call(*args, **kwargs)

    def _is_plain(self, layer: nn.Module) -> bool:
        """Return whether a call of the layer would run torch's own ``forward`` and nothing else."""
        if type(layer) is not self._kind or "forward" in vars(layer) or has_hooks(layer):
            return False
        return not has_global_module_hooks()

    def _supports_inputs(self, layer: nn.Module, operator: Operator, inputs: tuple[Any, ...]) -> bool:
        algorithm = operator.choose_algorithm(*inputs)
        if algorithm == TORCH or is_patched(layer) or has_torch_function(inputs):
            return False
        key = algorithm, torch.is_grad_enabled()
        if key not in self._agrees:
            self._agrees[key] = check_algorithm(operator, inputs, algorithm)
        return self._agrees[key]


def check_algorithm(layer: Operator, inputs: Sequence[Any], algorithm: str) -> bool:
    """Return whether ``algorithm`` gives torch's results on ``inputs``; log a warning if it does not."""
    # Activation checkpointing counts saved tensors by such hooks, and must not see those of the check.
    with torch.autograd.graph.saved_tensors_hooks(torch.Tensor.detach, lambda x: x):
        agrees = LayerCall(layer, inputs).matches_torch(algorithm)
    if not agrees:
        log.warning("engine=native: torch computes %s, since the results of %s differ", layer, algorithm)
    return agrees
