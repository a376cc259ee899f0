"""Convert nested state to plain JSON and a flat dict of tensors, and back, with all types kept.

    {"adam": {0: {"step": tensor, "betas": (0.9, inf)}}}
      → {"adam": {"$dict": [[0, {"step": {"$tensor": "adam/0/step"}, "betas": {"$tuple": [0.9, {"$float": "inf"}]}}]]}}
      +  {"adam/0/step": tensor}

JSON has no tuples, no infinities, and only text as keys; each of those becomes an object with one key that begins with
"$". A user's dict with such a key, or with a key that is not text, is written as a list of pairs, so nothing is
ambiguous. Every tensor, a 0-dim one too, goes to the flat dict; numbers stay numbers. Subclasses of dict, list, tuple
and numbers, and NumPy scalars, are stored as plain values. Anything else is rejected with its path; pickle is never
used.

Messages between processes may also hold records: dataclasses and named tuples from a table that the caller passes. They
are written as ``{"$record": [class name, fields]}``. Files hold none, so that classes can be renamed.
"""

import dataclasses
import math
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any

import numpy as np
from torch import Tensor

from manyhands.errors import BadInput

#: A name that safetensors reserves.
RESERVED_TENSOR_NAME = "__metadata__"
_NO_RECORDS: Mapping[str, type] = MappingProxyType({})


def encode(state: Any, records: Mapping[str, type] = _NO_RECORDS) -> tuple[Any, dict[str, Tensor]]:
    """Split nested state into a structure for ``json.dumps(…, allow_nan=False)`` and a dict of its tensors by path."""
    tensors: dict[str, Tensor] = {}
    try:
        return _encode(state, (), tensors, records), tensors
    except RecursionError:
        raise BadInput("The state to store contains itself, or is nested hundreds of levels deep.") from None


def _encode(value: Any, path: tuple[str, ...], tensors: dict[str, Tensor], records: Mapping[str, type]) -> Any:
    if isinstance(value, Tensor):
        key = "/".join(path).encode("utf-8", "backslashreplace").decode()
        while key in tensors or key == RESERVED_TENSOR_NAME:  # {"a/b": x, "a": {"b": y}}
            key += "'"
        tensors[key] = value
        return {"$tensor": key}
    if isinstance(value, np.generic):
        value = value.item()
    if value is None or isinstance(value, bool | str):
        return value
    if isinstance(value, int):
        return int(value)
    if isinstance(value, float):
        return float(value) if math.isfinite(value) else {"$float": repr(float(value))}
    if records.get(name := type(value).__name__) is type(value):
        names = _list_fields(value)
        return {"$record": [name, {key: _encode(getattr(value, key), (*path, key), tensors, records) for key in names}]}
    if isinstance(value, list | tuple):
        items = [_encode(item, (*path, str(i)), tensors, records) for i, item in enumerate(value)]
        return {"$tuple": items} if isinstance(value, tuple) else items
    if isinstance(value, Mapping):
        if all(isinstance(key, str) and not key.startswith("$") for key in value):
            return {key: _encode(item, (*path, key), tensors, records) for key, item in value.items()}
        pairs = [
            [_check_key(key, path), _encode(item, (*path, str(key)), tensors, records)] for key, item in value.items()
        ]
        return {"$dict": pairs}
    kind = f"{type(value).__module__}.{type(value).__qualname__}"
    raise BadInput(
        f"State {'/'.join(path) or 'given'} is a {kind}: a checkpoint or a message between workers can hold only "
        "tensors, numbers, text, True/False/None, lists, tuples and dicts. Convert it to one of those first."
    )


def _list_fields(record: Any) -> list[str]:
    """Return the field names of a dataclass or named tuple."""
    return list(getattr(record, "_fields", ())) or [field.name for field in dataclasses.fields(record)]


def _check_key(key: Any, path: tuple[str, ...]) -> Any:
    if isinstance(key, bool | str | int) or key is None:
        return key
    raise BadInput(f"State {'/'.join(path) or 'given'} has the key {key!r}: keys are text, integers or None.")


def decode(structure: Any, tensors: Mapping[str, Tensor], records: Mapping[str, type] = _NO_RECORDS) -> Any:
    """Rebuild nested state from the output of `encode`; invalid input raises KeyError, TypeError or ValueError."""
    if isinstance(structure, list):
        return [decode(item, tensors, records) for item in structure]
    if not isinstance(structure, dict):
        return structure
    match structure:
        case {"$tensor": key}:
            return tensors[key]
        case {"$float": text}:
            return float(text)
        case {"$tuple": items}:
            return tuple(decode(item, tensors, records) for item in items)
        case {"$record": [name, fields]}:
            return records[name](**decode(fields, tensors, records))
        case {"$dict": pairs}:
            return {key: decode(item, tensors, records) for key, item in pairs}
    return {key: decode(item, tensors, records) for key, item in structure.items()}
