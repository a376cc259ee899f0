"""Give the outputs of a published classifier or regressor their meaning: class names, their order, and a unit."""

from collections.abc import Sequence
from typing import Any

import torch
from torch import nn


def find_output_layer(model: nn.Module) -> tuple[str, Any]:
    """Return the name and the module of the layer that computes a model's outputs."""
    return [(name, m) for name, m in model.named_modules() if isinstance(m, nn.Linear | nn.Conv2d)][-1]


def set_class_names(config: Any, names: Sequence[str]) -> None:
    """Write class names into a configuration of transformers."""
    config.id2label = dict(enumerate(names))
    config.label2id = {name: number for number, name in enumerate(names)}


@torch.no_grad()
def reorder_outputs(model: nn.Module, stored: Sequence[str], wanted: Sequence[str]) -> None:
    """Sort the outputs of a trained head as ``wanted``, if it has the same classes in another order or letter case."""
    places = {str(name).casefold(): place for place, name in enumerate(stored)}
    order = [places.get(name.casefold(), -1) for name in wanted]
    if order != sorted(order) == list(range(len(stored))):
        for parameter in find_output_layer(model)[1].parameters():
            parameter.copy_(parameter[order])


@torch.no_grad()
def scale_outputs(model: nn.Module, factor: float, offset: float) -> None:
    """Make a model compute ``outputs · factor + offset``. Its last layer must have a bias."""
    _, layer = find_output_layer(model)
    layer.weight.mul_(factor)
    layer.bias.mul_(factor).add_(offset)
