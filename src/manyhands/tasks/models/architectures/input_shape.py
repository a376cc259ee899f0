"""Check the shape of the samples that a model is built for."""

from collections.abc import Sequence
from math import prod
from typing import Any

from torch import Tensor

from manyhands._internal.number_checks import check_integer
from manyhands.errors import BadInput


def check_sample_shape(model: str, inputs: Any) -> tuple[int, ...]:
    """Check that ``inputs`` is the shape of one sample, and return it as a tuple of positive sizes."""
    if isinstance(inputs, str) or not isinstance(inputs, Sequence) or not inputs:
        raise BadInput(f"model {model}: inputs={inputs!r} is not the shape of a sample; e.g. inputs=(1, 28, 28).")
    return tuple(check_integer(f"model {model}: a size in inputs", n) for n in inputs)


def flatten_samples(model: str, input: Any, features: int) -> Tensor:
    """Flatten a batch of samples with ``features`` elements each to ``(n, features)``."""
    is_tensor = isinstance(input, Tensor)
    if not is_tensor or input.dim() < 2 or prod(input.shape[1:]) != features or not input.is_floating_point():
        actual = f"{tuple(input.shape)} of {input.dtype}" if is_tensor else f"a {type(input).__name__}"
        raise BadInput(
            f"model {model} was given {actual}; it takes a batch of samples with {features} floating-point numbers "
            f"each, e.g. of shape (10, {features})."
        )
    rows: Tensor = input.flatten(1)
    return rows
