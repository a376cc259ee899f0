"""Records with which inputs a model calls its layers, and repeats such a call without touching the model."""

from __future__ import annotations

import contextlib
import copy
import functools
import inspect
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves, tree_map_only

from manyhands.operators.operator import TORCH, Operator
from manyhands.operators.swapping import make_operator, replaceable

#: Greatest difference from torch that counts as rounding, as a part of a result's norm. A wrong kernel is off by far
#: more; a near-tie in a ReLU moves a gradient by up to 1e-3.
ROUNDING = 0.01


class LayerCall:
    """One call of a layer, on an operator of its own that shares the layer's numbers but not its hooks or gradients."""

    def __init__(self, module: nn.Module, inputs: Sequence[Any]) -> None:
        self.key = key_of(module, inputs)
        self.backward = _has_backward(module, inputs)
        self.operator = _twin(module)
        self.inputs = tree_map_only(Tensor, lambda x: x.detach().clone().requires_grad_(x.requires_grad), tuple(inputs))
        # One operator for each algorithm, since an algorithm may keep what it has prepared, such as rounded weights.
        self._prepared: dict[str, tuple[Operator, list[Tensor]]] = {}

    def run(self, algorithm: str, *, backward: bool = True) -> list[Tensor]:
        """The outputs by ``algorithm``, and in training the gradients of half their squared norm."""
        if algorithm not in self._prepared:
            (twin := _twin(self.operator)).use(algorithm)
            self._prepared[algorithm] = (
                twin,
                [x for x in (*_tensors(self.inputs), *twin.parameters()) if x.requires_grad],
            )
        operator, leaves = self._prepared[algorithm]
        with torch.set_grad_enabled(self.backward):
            outputs = [y for y in _tensors(operator.forward(*self.inputs)) if y.is_floating_point()]
        values = [y.detach() for y in outputs]
        if not backward or not outputs[0].requires_grad:
            return values
        gradients = torch.autograd.grad(outputs[0], leaves, values[0], allow_unused=True, materialize_grads=True)
        return [*values, *gradients]

    def workspaces(self) -> Mapping[str, int]:
        """The algorithms of ours that take this call, each with its workspace."""
        with torch.set_grad_enabled(self.backward):
            return self.operator.workspaces(*self.inputs)

    def agrees(self, algorithm: str) -> bool:
        """Whether ``algorithm`` gives torch's outputs and gradients, where those are finite."""
        results = []
        for name in (TORCH, algorithm):
            with torch.random.fork_rng(devices=[]):
                results.append(self.run(name))
        norms = [float(x.norm()) for x in results[0]]
        return not all(x.isfinite().all() for x in results[0]) or all(
            float((ours - expected).norm()) <= ROUNDING * norm + 1e-6 * max(norms)
            for expected, ours, norm in zip(*results, norms, strict=True)
        )


def record(model: nn.Module, inputs: Sequence[Any]) -> dict[str, list[LayerCall]]:
    """Call ``model`` once and return the calls of each replaceable layer. Calls of equal sizes are one object."""
    calls: dict[str, list[LayerCall]] = {}
    by_key: dict[str, LayerCall] = {}

    def note(name: str, module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        arguments = by_position(module, args, kwargs)
        if (key := key_of(module, arguments)) not in by_key:
            by_key[key] = LayerCall(module, arguments)
        calls.setdefault(name, []).append(by_key[key])

    with contextlib.ExitStack() as hooks, restoring(model):
        for name, module in replaceable(model).items():
            hooks.enter_context(module.register_forward_pre_hook(functools.partial(note, name), with_kwargs=True))
        with torch.set_grad_enabled(model.training and torch.is_grad_enabled()):
            model(*tree_map_only(Tensor, Tensor.clone, tuple(inputs)))  # some models overwrite their inputs
    return calls


@contextlib.contextmanager
def restoring(model: nn.Module) -> Iterator[None]:
    """After ``with``, torch's generator and the model's buffers are as before."""
    generator, buffers = torch.get_rng_state(), [(b, b.clone()) for b in model.buffers()]
    try:
        yield
    finally:
        torch.set_rng_state(generator)
        for buffer, before in buffers:
            buffer.data.copy_(before)


def by_position(module: nn.Module, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> tuple[Any, ...]:
    """The arguments of a call of ``module``, all by position."""
    return inspect.signature(module.forward).bind(*args, **kwargs).args if kwargs else args


def key_of(module: nn.Module, inputs: Sequence[Any]) -> str:
    """All that the time of a call depends on, but for machine and versions."""
    options = {k: v for k, v in vars(module).items() if isinstance(v, int | float | str | tuple) and k[0] != "_"}
    options.pop("algorithm", None)
    backward = _has_backward(module, inputs)
    tensors = [
        (tuple(x.shape), x.layout is torch.strided and x.stride(), x.dtype, x.device.type, backward and x.requires_grad)
        for x in (*_tensors(inputs), *module.parameters())
    ]
    return repr((type(module).__name__, sorted(options.items()), tensors, torch.get_num_threads()))


def _has_backward(module: nn.Module, inputs: Sequence[Any]) -> bool:
    return torch.is_grad_enabled() and any(x.requires_grad for x in (*_tensors(inputs), *module.parameters()))


def _tensors(tree: Any) -> list[Tensor]:
    return [x for x in tree_leaves(tree) if isinstance(x, Tensor)]


def _twin(module: nn.Module) -> Operator:
    attributes = vars(module)
    # Pruning and the older weight normalisation keep a computed weight in an attribute.
    stand_ins: dict[int, Any] = {id(x): nn.Parameter(x.detach(), x.requires_grad) for x in _tensors(attributes)}
    stand_ins |= {id(hooks): type(hooks)() for name, hooks in attributes.items() if name.endswith("_hooks")}
    return make_operator(copy.deepcopy(module, stand_ins))
