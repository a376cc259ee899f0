"""Export of a study's run results as CSV or Parquet, with one column per nested field.

    plan.strategy, task.model, measured.step_s.median, measured.versions.torch …

A list stays in one column, as JSON.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from manyhands._internal.files import atomic_path
from manyhands._internal.reports.csv import CellValue, format_csv
from manyhands.errors import BadInput, ManyhandsError
from manyhands.research.studies.store import Row

SUFFIXES = (".csv", ".parquet")


def export(rows: Sequence[Row], file: str | os.PathLike[str]) -> Path:
    """Write the rows to ``file``, which ends in .csv or .parquet; an old file is replaced atomically."""
    path = Path(file)
    if path.suffix not in SUFFIXES:
        raise BadInput(
            f"{path}: rows are exported as CSV or Parquet. Give a file name that ends in {' or '.join(SUFFIXES)}."
        )
    head, body = flatten_rows(rows)
    try:
        with atomic_path(path) as new_path:
            if path.suffix == ".csv":
                new_path.write_text(format_csv(head, body), encoding="utf-8", newline="")
            else:
                _write_parquet(head, body, new_path)
    except OSError as e:
        raise ManyhandsError(f"{path} cannot be written ({e.strerror or e}). Name another file.") from e
    return path


def flatten_rows(rows: Iterable[Row]) -> tuple[list[str], list[list[CellValue]]]:
    """Flatten rows into column names, in order of appearance, and one list of values per row."""
    tables = [dict(_flatten_table(row.as_dict())) for row in rows]
    head = list(dict.fromkeys(name for table in tables for name in table))
    return head, [[table.get(name) for name in head] for table in tables]


def _flatten_table(table: Mapping[str, Any], prefix: str = "") -> Iterable[tuple[str, CellValue]]:
    for name, value in table.items():
        key = "measured" if name == "measurement" and not prefix else name
        if isinstance(value, Mapping):
            yield from _flatten_table(value, f"{prefix}{key}.")
        elif isinstance(value, list | tuple):
            yield f"{prefix}{key}", json.dumps(value)
        elif value is not None or not prefix:
            yield f"{prefix}{key}", value


def _write_parquet(head: Sequence[str], body: Sequence[Sequence[CellValue]], path: Path) -> None:
    try:
        import pyarrow
        import pyarrow.parquet
    except ImportError:
        raise BadInput("Parquet needs pyarrow: pip install pyarrow. CSV needs nothing more.") from None
    columns = {name: _unify_types([row[i] for row in body]) for i, name in enumerate(head)}
    pyarrow.parquet.write_table(pyarrow.table(columns), path)


def _unify_types(values: Sequence[CellValue]) -> list[CellValue]:
    """Convert a column to one type: mixed numbers become floats, and other mixtures (4 and "auto") strings."""
    kinds = {type(v) for v in values if v is not None}
    if kinds == {int, float}:
        return [None if v is None else float(v) for v in values]
    return list(values) if len(kinds) < 2 else [None if v is None else str(v) for v in values]
