"""Encodes optimizer state such as Python numbers and LBFGS's lists as tensors, so that checkpoints can store it."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from manyhands.errors import BadInput

#: Suffixes of keys: a value as JSON (its tensors follow, numbered); a value that cannot be stored; a number in older
#: files.
PACKED_SUFFIX, UNSTORABLE_SUFFIX, _NUMBER_SUFFIX = ":packed", ":lost", ":number"


def pack(key: str, value: Any) -> dict[str, Tensor]:
    """Encode ``value`` as tensors; a value that cannot be stored is replaced by a marker."""
    tensors: list[Tensor] = []
    try:
        text = json.dumps(_jsonable(value, tensors)).encode()
    except (TypeError, RecursionError):
        return {f"{key}{UNSTORABLE_SUFFIX}": torch.ones(())}
    return {
        f"{key}{PACKED_SUFFIX}": torch.frombuffer(bytearray(text), dtype=torch.uint8),
        **{f"{key}{PACKED_SUFFIX}.{n}": x for n, x in enumerate(tensors)},
    }


def _jsonable(value: Any, tensors: list[Tensor]) -> Any:
    if isinstance(value, Tensor):
        tensors.append(value)
        return {"tensor": len(tensors) - 1}
    if value is None or type(value) in (bool, int, float, str):
        return value
    if type(value) is list:
        return [_jsonable(v, tensors) for v in value]
    if type(value) is tuple:
        return {"tuple": [_jsonable(v, tensors) for v in value]}
    if type(value) is dict and all(type(k) in (bool, int, float, str) or k is None for k in value):
        return {"dict": [[k, _jsonable(v, tensors)] for k, v in value.items()]}
    raise TypeError(type(value).__name__)


def _unpack(key: str, values: Mapping[str, Tensor], device: torch.device) -> Any:
    def unpack(value: Any) -> Any:
        if isinstance(value, list):
            return [unpack(v) for v in value]
        if not isinstance(value, dict):
            return value
        if "tensor" in value:
            x = values[f"{key}.{value['tensor']}"].clone()
            return x.to(device) if x.dim() else x
        if "tuple" in value:
            return tuple(unpack(v) for v in value["tuple"])
        return {k: unpack(v) for k, v in value["dict"]}

    return unpack(json.loads(bytes(values[key].tolist())))


def unpack_parameter_state(parameter: str, saved: Mapping[str, Tensor], device: torch.device) -> dict[str, Any]:
    """Return the saved state that belongs to a parameter as a whole, by key, in the optimizer's own form."""
    values: dict[str, Any] = {}
    for key, tensor in saved.items():
        if key.endswith(UNSTORABLE_SUFFIX):
            raise BadInput(
                f"The optimizer's {key.removesuffix(UNSTORABLE_SUFFIX)} of parameter {parameter} could not be stored, "
                "so an exact resume is not possible. Only tensors, numbers, text, lists, tuples and dicts can be "
                "stored."
            )
        if key.endswith(PACKED_SUFFIX):
            values[key.removesuffix(PACKED_SUFFIX)] = _unpack(key, saved, device)
        elif key.endswith(_NUMBER_SUFFIX):
            values[key.removesuffix(_NUMBER_SUFFIX)] = tensor.item()
        elif PACKED_SUFFIX not in key:
            values[key] = tensor.clone()
    return values
