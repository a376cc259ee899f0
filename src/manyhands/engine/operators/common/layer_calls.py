"""Records with which inputs a model calls its layers, and repeats such a call without touching the model."""

import functools
import inspect
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.comparison import TIGHT, WIDE, compute_gradient_floor, is_close
from manyhands._internal.probe import copy_model, probe
from manyhands._internal.tensor_trees import list_tensors
from manyhands._internal.torch_compat.autograd import gradient_hooks
from manyhands._internal.torch_compat.modules import hook_tables
from manyhands._internal.torch_compat.trees import tree_map_only
from manyhands.engine.operators.common.class_swap import find_replaceable_layers, make_operator
from manyhands.engine.operators.operator import TORCH, Operator


class LayerCall:
    """A recorded call of a layer that can be replayed with any algorithm.

    It uses a copy of the layer: hooks must not see the replay, and other workers may write the original's weights.
    """

    def __init__(self, module: nn.Module, inputs: Sequence[Any]) -> None:
        self.key = make_call_key(module, inputs)
        self.backward = _has_backward(module, inputs)
        self.operator = _copy_as_operator(module)
        self.inputs = tree_map_only(Tensor, lambda x: x.detach().clone().requires_grad_(x.requires_grad), tuple(inputs))
        # One operator for each algorithm, since an algorithm may keep what it has prepared, such as rounded weights.
        self._prepared: dict[str, tuple[Operator, list[Tensor]]] = {}

    def run(self, algorithm: str, *, backward: bool = True) -> list[Tensor]:
        """Compute the outputs with ``algorithm``, and in training also the gradients of half their squared norm."""
        if algorithm not in self._prepared:
            (duplicate := _copy_as_operator(self.operator, self.operator.parameters())).set_algorithm(algorithm)
            self._prepared[algorithm] = (
                duplicate,
                [x for x in (*list_tensors(self.inputs), *duplicate.parameters()) if x.requires_grad],
            )
        operator, leaves = self._prepared[algorithm]
        with torch.set_grad_enabled(self.backward):
            outputs = [y for y in list_tensors(operator.forward(*self.inputs)) if y.is_floating_point()]
        values = [y.detach() for y in outputs]
        if not backward or not outputs[0].requires_grad:
            return values
        gradients = torch.autograd.grad(outputs[0], leaves, values[0], allow_unused=True, materialize_grads=True)
        return [*values, *gradients]

    def workspaces(self) -> Mapping[str, int]:
        """Return the workspace size of each native algorithm that supports this call."""
        with torch.set_grad_enabled(self.backward):
            return self.operator.get_workspaces(*self.inputs)

    def matches_torch(self, algorithm: str) -> bool:
        """Return whether ``algorithm`` gives torch's outputs and gradients, where those are finite."""
        results = []
        for name in (TORCH, algorithm):
            with torch.random.fork_rng(devices=[]):
                results.append(self.run(name))
        expected, actual = results
        if not all(x.isfinite().all() for x in expected):
            return True  # the order of a sum decides where it overflows
        tolerance = WIDE if getattr(self.operator, "nonlinearity", "") == "relu" else TIGHT
        floor = compute_gradient_floor(expected)
        return all(is_close(x, y, tolerance, floor) for x, y in zip(actual, expected, strict=True))


def record_layer_calls(model: nn.Module, inputs: Sequence[Any]) -> dict[str, list[LayerCall]]:
    """Call a copy of ``model`` and return the calls of each replaceable layer. Calls of equal sizes are one object."""
    calls: dict[str, list[LayerCall]] = {}
    by_key: dict[str, LayerCall] = {}

    def forward(name: str, module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        outputs = type(module).forward(module, *args, **kwargs)
        arguments = to_positional_args(module, args, kwargs)
        if not any(x.is_nested or x.is_complex() for x in list_tensors(arguments)):
            if (key := make_call_key(module, arguments)) not in by_key:
                by_key[key] = LayerCall(module, arguments)
            calls.setdefault(name, []).append(by_key[key])
        return outputs

    with probe(model) as model, torch.set_grad_enabled(model.training and torch.is_grad_enabled()):
        # Not by hooks: with those, torch's transformers call layers that they otherwise pass by.
        for name, module in find_replaceable_layers(model).items():
            vars(module)["forward"] = functools.partial(forward, name, module)
        model(*tree_map_only(Tensor, Tensor.clone, tuple(inputs)))  # some models overwrite their inputs
    return calls


def to_positional_args(module: nn.Module, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> tuple[Any, ...]:
    """Return the arguments of a call of ``module`` as positional arguments."""
    return inspect.signature(type(module).forward).bind(module, *args, **kwargs).args[1:] if kwargs else args


def make_call_key(module: nn.Module, inputs: Sequence[Any]) -> str:
    """Return a cache key with everything that the time of a call depends on, except the machine and versions."""
    options = {k: v for k, v in vars(module).items() if isinstance(v, int | float | str | tuple) and k[0] != "_"}
    options.pop("algorithm", None)
    backward = _has_backward(module, inputs)
    tensors = [
        (tuple(x.shape), x.layout is torch.strided and x.stride(), x.dtype, x.device.type, backward and x.requires_grad)
        for x in (*list_tensors(inputs), *module.parameters())
    ]
    return repr((type(module).__name__, sorted(options.items()), tensors, torch.get_num_threads()))


def _has_backward(module: nn.Module, inputs: Sequence[Any]) -> bool:
    return torch.is_grad_enabled() and any(x.requires_grad for x in (*list_tensors(inputs), *module.parameters()))


def _copy_as_operator(module: nn.Module, shared: Iterable[Tensor] = ()) -> Operator:
    """Copy a layer as an operator without hooks."""
    attributes = vars(module)
    dropped = {id(x): type(x)() for x in hook_tables(module)}
    # A weight that a hook computes, as in pruning, still needs its gradient.
    computed = {id(x): x.detach().clone().requires_grad_() for x in list_tensors(attributes) if not x.is_leaf}
    duplicate = copy_model(
        module, {id(attributes.get("forward")): None, **dropped, **computed, **{id(x): x for x in shared}}
    )
    vars(duplicate).pop("forward", None)
    for parameter in duplicate.parameters():
        gradient_hooks(parameter).clear()
    return make_operator(duplicate)
