"""Convert results into JSON."""

import dataclasses
import json
import math
from collections.abc import Mapping
from types import EllipsisType
from typing import TYPE_CHECKING, Any, ClassVar, SupportsFloat


class JsonRecord:
    """A base class for dataclasses that adds `as_dict`, a conversion to JSON-compatible values.

    ``_json_keys`` names the attributes that become keys, in order; ``...`` stands for all fields. The keys are part of
    ``--json`` and of stored files, so renaming one of these attributes changes a format.
    """

    if TYPE_CHECKING:  # a study's store makes a column of everything that `get_type_hints` finds in a record
        _json_keys: ClassVar[tuple[str | EllipsisType, ...]]
    _json_keys = (...,)

    def as_dict(self) -> dict[str, Any]:
        """Return the record as plain values, ready for JSON."""
        values: dict[str, Any] = {}
        for key in self._json_keys:
            values |= convert_fields(self) if key is ... else {key: to_plain(getattr(self, key))}
        return values


def convert_fields(record: Any) -> dict[str, Any]:
    """Return a dataclass's fields as a dictionary, with nested dataclasses and named tuples also converted."""
    return {field.name: to_plain(getattr(record, field.name)) for field in dataclasses.fields(record)}


def to_plain(value: Any) -> Any:
    """Copy ``value``, with a dictionary in place of each record, dataclass and named tuple in it."""
    if isinstance(value, JsonRecord):
        return value.as_dict()
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return convert_fields(value)
    if isinstance(value, tuple) and hasattr(value, "_asdict"):
        return to_plain(value._asdict())
    if isinstance(value, Mapping):
        return {key: to_plain(item) for key, item in value.items()}
    if isinstance(value, list):
        return [to_plain(item) for item in value]
    if isinstance(value, tuple):
        return tuple(to_plain(item) for item in value)
    return value


def format_json(values: Mapping[str, Any], *, indent: int | None = None) -> str:
    """Return ``values`` as valid JSON; a number that is not finite becomes null and is named under ``nonfinite``.

    >>> format_json({"step": 3, "loss": float("nan"), "lr": 0.1})
    '{"step": 3, "loss": null, "lr": 0.1, "nonfinite": {"loss": "nan"}}'
    """
    try:
        return json.dumps(values, allow_nan=False, indent=indent, default=_to_json_value)
    except ValueError:
        nonfinite: dict[str, str] = {}
        finite = {key: _replace_nonfinite(value, key, nonfinite) for key, value in values.items()}
        return json.dumps({**finite, "nonfinite": nonfinite}, allow_nan=False, indent=indent, default=_to_json_value)


def _replace_nonfinite(value: Any, path: str, nonfinite: dict[str, str]) -> Any:
    if isinstance(value, Mapping):
        return {key: _replace_nonfinite(item, f"{path}.{key}", nonfinite) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_replace_nonfinite(item, f"{path}.{i}", nonfinite) for i, item in enumerate(value)]
    if not isinstance(value, str | int | float | None):
        value = _to_json_value(value)
    if isinstance(value, float) and not math.isfinite(value):
        nonfinite[path] = repr(float(value))
        return None
    return value


def _to_json_value(value: Any) -> float | str:
    """Return a 0-dim tensor or a NumPy scalar as a number, and anything else (a path, a strategy …) as text."""
    try:
        return float(value) if isinstance(value, SupportsFloat) else str(value)
    except TypeError, ValueError, RuntimeError:
        return str(value)
