"""Represents an optimizer step as one entry in the table of operator times: its name gives the update rule, and its
operands are the parameters.

Plain SGD updates all parameters as one vector, so its time depends on the number of elements. Adam and the like update
one parameter after the other with a dozen calls each, so theirs depends on the number of parameters as well.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import torch

from manyhands.planning.prediction.analytic import operations
from manyhands.planning.prediction.analytic.operations import TracedOperator

#: See `count_state_tensors`; other optimizers are assumed to have two.
_STATE_TENSORS = {"sgd": 0, "sgd+momentum": 1, "adagrad": 1, "rmsprop": 1}


def get_update_kind(optimizer: torch.optim.Optimizer) -> str:
    """Return the name of an optimizer's update rule, such as ``sgd``, ``sgd+momentum`` or ``adam``."""
    group = optimizer.param_groups[0]
    name = type(optimizer).__name__.lower()
    if name == "sgd":
        name += "+momentum" if group.get("momentum") else ""
        name += "+decay" if group.get("weight_decay") else ""
    return name


def count_state_tensors(optimizer: torch.optim.Optimizer) -> int:
    """Return how many parameter-sized state tensors the optimizer keeps."""
    return _STATE_TENSORS.get(get_update_kind(optimizer).removesuffix("+decay"), 2)


def make_optimizer_operator(
    optimizer: torch.optim.Optimizer, numels: Sequence[int], dtype: str = "float32"
) -> TracedOperator:
    """Describe an optimizer step as a single operator; ``numels`` lists each parameter's number of elements."""
    size_B = sum(numels) * getattr(torch, dtype).itemsize
    update = operations.make_update_operator({"": size_B}, state=count_state_tensors(optimizer), dtype=dtype)
    return replace(
        update, name=f"update:{get_update_kind(optimizer)}", operands=tuple((n,) for n in numels), results=()
    )
