"""Gives a model the operators that make it faster."""

from collections.abc import Mapping
from typing import Any

from torch import nn

from manyhands.engine.operators.common.class_swap import find_replaceable_layers, make_operator, set_algorithms
from manyhands.engine.operators.tuning.selection import tune
from manyhands.errors import BadInput


def replace[Model: nn.Module](
    model: Model, *inputs: Any, workspace: str | int | None = None, algorithms: Mapping[str, str] | None = None
) -> Model:
    """Turn a model's linear, convolutional and recurrent layers into operators, in place.

    - With nothing else, a rule picks each call's algorithm by its sizes, and torch's where no gain is expected.
    - With ``inputs`` of the model, `tune` measures the algorithms and chooses within ``workspace``.
    - ``algorithms`` names one for some layers, as ``manyhands operators --json`` does; the others stay as they are.

    Returns ``model``. Its parameters and ``state_dict`` are the same, and its results are the same up to rounding.
    """
    if algorithms is not None and (inputs or workspace is not None):
        raise BadInput("replace got algorithms, and also inputs or a workspace to choose them by. Give one of the two.")
    if workspace is not None and not inputs:
        raise BadInput(
            f"workspace={workspace!r} without inputs: a workspace depends on their sizes. Give a batch, as in "
            f"replace(model, inputs, workspace={workspace!r})."
        )
    if inputs:
        algorithms = tune(model, *inputs, workspace=workspace).algorithms
    if algorithms is not None:
        set_algorithms(model, algorithms)
    else:
        for module in find_replaceable_layers(model).values():
            make_operator(module)
    return model
