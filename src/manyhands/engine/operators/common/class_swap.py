"""Converts torch modules to manyhands' drop-in operators and back, in place.

Only a module's class changes, so its parameters, hooks and names stay, and so does an optimizer that was made before.
"""

import functools
from collections.abc import Mapping
from typing import Any, TypeGuard

from torch import nn
from torch.nn.utils import parametrize

from manyhands.engine.operators import drop_ins
from manyhands.engine.operators.common.user_code import find_patched_function, find_user_method
from manyhands.engine.operators.operator import TORCH, Operator
from manyhands.errors import BadInput, UnknownName


@functools.cache
def _get_operator_classes() -> dict[type[nn.Module], type[Operator]]:
    """Return the operator class for each supported torch class, and for each operator class itself."""
    return {
        key: operator_class
        for operator_class in map(drop_ins.load, drop_ins)
        for key in (operator_class.replaces, operator_class)
    }


def get_torch_class(module: nn.Module) -> type[nn.Module]:
    """Return the class of ``module``, or for an operator the torch class that it replaces."""
    return module.replaces if isinstance(module, Operator) and type(module) in _get_operator_classes() else type(module)


def has_torch_class[Model: nn.Module](module: nn.Module, kind: type[Model]) -> TypeGuard[Model]:
    """Return whether ``module`` is exactly of the torch class ``kind``, or is the operator that replaces it."""
    return get_torch_class(module) is kind


def find_replaceable_layers(model: nn.Module) -> dict[str, nn.Module]:
    """Return by name the modules that are operators or can become one. Subclasses and patched layers are left out."""
    check_model(model)
    return {name: m for name, m in model.named_modules() if is_replaceable(m)}


def is_replaceable(module: nn.Module) -> bool:
    """Return whether a module is an operator or can become one."""
    return type(module) in _get_operator_classes() and not is_patched(module)


def is_patched(layer: nn.Module) -> bool:
    """Return whether a user has replaced a method or function that the operator for ``layer`` would bypass."""
    return bool(find_user_method(layer) or find_patched_function(("linear", "conv2d")))


def check_model(model: object) -> None:
    """Raise `BadInput` unless ``model`` is a module."""
    if not isinstance(model, nn.Module):
        raise BadInput(f"the model is a {type(model).__name__}; it must be a torch.nn.Module. Build it first.")


def make_operator(module: nn.Module) -> Operator:
    """Convert a replaceable torch layer to its drop-in operator, in place, by changing its class."""
    module.__class__ = _get_operator_classes()[type(module)]
    assert isinstance(module, Operator)
    return module


def set_algorithms(model: nn.Module, algorithms: Mapping[str, str]) -> None:
    """Set the algorithm of each named layer. Nothing is changed if a layer or algorithm name is unknown."""
    layers = find_replaceable_layers(model)
    if not hasattr(algorithms, "items"):
        raise BadInput(f"algorithms={algorithms!r}: it must map layers to algorithms, e.g. {{'conv1': 'direct'}}.")
    for name, algorithm in algorithms.items():
        if name not in layers:
            raise UnknownName("layer with algorithms", str(name), layers)
        _get_operator_classes()[type(layers[name])].check_name(algorithm)
    for name, algorithm in algorithms.items():
        if algorithm != TORCH or isinstance(layers[name], Operator):
            make_operator(layers[name]).set_algorithm(algorithm)


def restore[Model: nn.Module](model: Model) -> Model:
    """Turn the operators of a model into torch's modules again, e.g. for TorchScript or torch's quantization."""
    check_model(model)
    for module in model.modules():
        operator_class, current_class = parametrize.type_before_parametrizations(module), type(module)
        if isinstance(module, Operator) and operator_class in _get_operator_classes():
            for name in [name for name in vars(module) if _is_operator_attribute(module, name)]:
                delattr(module, name)
            # A parametrization derives a class of its own, with a property for each computed tensor.
            restored_class: Any = (
                module.replaces
                if current_class is operator_class
                else type(current_class.__name__, (module.replaces,), dict(vars(current_class)))
            )
            module.__class__ = restored_class
    return model


def _is_operator_attribute(operator: Operator, attribute: str) -> bool:
    return hasattr(type(operator), attribute) and not hasattr(operator.replaces, attribute)
