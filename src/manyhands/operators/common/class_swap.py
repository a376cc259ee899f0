"""Turns torch's modules into operators and back, in place.

Only a module's class changes, so its parameters, hooks and names stay, and so does an optimizer that was made before.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator, Mapping
from typing import Any, TypeGuard, TypeVar

from torch import nn
from torch.nn.utils import parametrize

from manyhands.errors import BadInput, UnknownName
from manyhands.operators import drop_ins
from manyhands.operators.common.user_code import find_patched_function, find_user_method
from manyhands.operators.operator import TORCH, Operator

Model = TypeVar("Model", bound=nn.Module)


@functools.cache
def _classes() -> dict[type[nn.Module], type[Operator]]:
    """The operator for each of torch's classes, and for itself."""
    return {key: ours for ours in map(drop_ins.load, drop_ins) for key in (ours.replaces, ours)}


def torch_class(module: nn.Module) -> type[nn.Module]:
    """The class of ``module``; of one of our operators, the class of torch's that it stands for."""
    return module.replaces if isinstance(module, Operator) and type(module) in _classes() else type(module)


def computes_as(module: nn.Module, kind: type[Model]) -> TypeGuard[Model]:
    """Whether ``module`` is of exactly this class of torch's, or is our operator for it."""
    return torch_class(module) is kind


def replaceable(model: nn.Module) -> dict[str, nn.Module]:
    """The modules that are operators or can become one, by name. A subclass or a patched forward computes otherwise."""
    check_model(model)
    return {name: m for name, m in model.named_modules() if type(m) in _classes() and not is_patched(m)}


def is_patched(layer: nn.Module) -> bool:
    """Return whether a user has replaced a method or function that the operator for ``layer`` would bypass."""
    return bool(find_user_method(layer) or find_patched_function(("linear", "conv2d")))


def check_model(model: object) -> None:
    """Raise `BadInput` unless ``model`` is a module."""
    if not isinstance(model, nn.Module):
        raise BadInput(f"the model is a {type(model).__name__}; it must be a torch.nn.Module. Build it first.")


def make_operator(module: nn.Module) -> Operator:
    """Turn a `replaceable` module into an operator."""
    module.__class__ = _classes()[type(module)]
    assert isinstance(module, Operator)
    return module


def view_as_operator(module: nn.Module) -> Operator:
    """Return an operator that shares all attributes with a `replaceable` module, which keeps its class."""
    operator = object.__new__(_classes()[type(module)])
    object.__setattr__(operator, "__dict__", vars(module))
    return operator


def set_algorithms(model: nn.Module, algorithms: Mapping[str, str]) -> None:
    """Give layers their algorithms, by name. Nothing is changed if a name is unknown."""
    layers = replaceable(model)
    if not hasattr(algorithms, "items"):
        raise BadInput(f"algorithms={algorithms!r}: it must map layers to algorithms, e.g. {{'conv1': 'direct'}}.")
    for name, algorithm in algorithms.items():
        if name not in layers:
            raise UnknownName("layer with algorithms", str(name), layers)
        _classes()[type(layers[name])].check_name(algorithm)
    for name, algorithm in algorithms.items():
        if algorithm != TORCH or isinstance(layers[name], Operator):
            make_operator(layers[name]).use(algorithm)


def restore(model: Model) -> Model:
    """Turn the operators of a model into torch's modules again, e.g. for TorchScript or torch's quantisation."""
    check_model(model)
    for module in model.modules():
        ours, now = parametrize.type_before_parametrizations(module), type(module)
        if isinstance(module, Operator) and ours in _classes():
            for name in [name for name in vars(module) if _is_ours(module, name)]:
                delattr(module, name)
            # A parametrization derives a class of its own, with a property for each computed tensor.
            torchs: Any = module.replaces if now is ours else type(now.__name__, (module.replaces,), dict(vars(now)))
            module.__class__ = torchs
    return model


def _is_ours(operator: Operator, attribute: str) -> bool:
    return hasattr(type(operator), attribute) and not hasattr(operator.replaces, attribute)


@contextlib.contextmanager
def as_torch(model: nn.Module) -> Iterator[None]:
    """Inside, the operators of ``model`` are torch's modules."""
    classes = {module: type(module) for module in model.modules() if torch_class(module) is not type(module)}
    try:
        for module in classes:
            module.__class__ = torch_class(module)
        yield
    finally:
        for module, ours in classes.items():
            module.__class__ = ours
