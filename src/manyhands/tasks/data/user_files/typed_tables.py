"""Read tables whose columns have types: Parquet files and folders, data frames, and rows in memory or in JSON Lines."""

import contextlib
import json
import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from manyhands.errors import shorten
from manyhands.tasks.data.user_files.limits import CELL_B, check_cells, check_columns, check_content
from manyhands.tasks.data.user_files.options import UnreadableFile, format_names
from manyhands.tasks.data.user_files.raw_table import Cells, RawTable, TextColumn, name_columns
from manyhands.tasks.data.user_files.table_source import TableSource

#: The approximate number of cells in a block of new rows.
BLOCK_CELLS = 2**18
_UNITS_PER_SECOND = {"s": 1, "ms": 10**3, "us": 10**6, "ns": 10**9}
_HIVE_NULL = "__HIVE_DEFAULT_PARTITION__"


def convert_table(table: Any, *, reads_types: bool, first_row: int = 1) -> RawTable:
    """Return a table of pyarrow as numbers and texts.

    If it ``reads_types``, durations are seconds, and categories and class labels stay what their writer declared.
    """
    labels, declared = _read_declarations(table.schema.metadata or {}) if reads_types else ({}, set())
    columns: list[tuple[str, Cells]] = []
    notes, categorical, types = [], [], pa.types
    for name, column in zip(table.column_names, table.columns, strict=True):
        if name in labels and types.is_integer(column.type):
            is_named = pc.and_(pc.greater_equal(column, 0), pc.less(column, len(labels[name])))
            column = pc.take(pa.chunked_array([labels[name]]), pc.if_else(is_named, column, None))
        values = column.type.value_type if types.is_dictionary(column.type) else column.type
        is_number = types.is_integer(values) or types.is_floating(values) or types.is_decimal(values)
        if name in labels or (reads_types and is_number and (name in declared or values != column.type)):
            categorical.append(name)
        elif types.is_duration(values) and reads_types:
            counts = column.cast(pa.int64()).cast(pa.float64(), safe=False).to_numpy()
            columns.append((name, counts / _UNITS_PER_SECOND[values.unit]))
            continue
        elif is_number and values == column.type:
            columns.append((name, column.cast(pa.float64(), safe=False).to_numpy()))
            continue
        try:
            columns.append((name, TextColumn(pc.utf8_trim_whitespace(column.cast(pa.string()).fill_null("")))))
        except pa.ArrowException:
            notes.append(f"left out: {name} (its type is {shorten(str(column.type), 40)})")
    lines = np.arange(first_row, first_row + table.num_rows)
    originals = dict(zip(table.column_names, table.columns, strict=True))
    return RawTable(name_columns(columns), lines, notes, categorical=categorical, originals=originals)


def _read_declarations(metadata: Mapping[bytes, bytes]) -> tuple[dict[str, list[str]], set[str]]:
    """Return the names of Hugging Face's class labels by column, and the columns that are categories in pandas."""
    labels, categorical = {}, set()
    with contextlib.suppress(ValueError, LookupError, TypeError, AttributeError):
        features = json.loads(metadata[b"huggingface"])["info"]["features"]
        labels = {k: list(map(str, v["names"])) for k, v in features.items() if isinstance(v, dict) and "names" in v}
    with contextlib.suppress(ValueError, LookupError, TypeError):
        described = json.loads(metadata[b"pandas"])["columns"]
        categorical = {column["field_name"] for column in described if column["pandas_type"] == "categorical"}
    return labels, categorical


# -- Parquet -----------------------------------------------------------------------------------------------------------


def _iter_parquet_parts(source: TableSource, *, in_blocks: bool) -> Iterator[Any]:
    """Yield the tables in a file, or in the files of a folder, whose subfolders ``name=value`` add columns."""
    from pyarrow import parquet

    path, files = source.path, source.list_parquet_files()
    names = [os.path.relpath(file, path).lower() for file in files]
    if any("train" in name for name in names) and any(word in name for name in names for word in ("test", "valid")):
        raise UnreadableFile(
            f"it has files for training and for testing: {format_names(file.name for file in files)}. Name one file, "
            "or a folder with one of the parts; --test-data takes another."
        )
    first_columns, size_B = None, 0
    for file in files:
        keys = dict(part.split("=", 1) for part in Path(os.path.relpath(file, path)).parts[:-1] if "=" in part)
        try:
            with file.open("rb") as stream:
                reader = parquet.ParquetFile(stream)
                found = {*reader.schema_arrow.names, *keys}
                if differing := sorted(found ^ (first_columns := first_columns or found)):
                    raise UnreadableFile(f"only one of {files[0].name} and {file.name} has the column {differing[0]}.")
                check_columns(len(found))
                if not in_blocks:
                    groups = map(reader.metadata.row_group, range(reader.num_row_groups))
                    size_B += sum(max(2 * x.total_byte_size, x.num_rows * len(found) * CELL_B) for x in groups)
                    check_content(f"data {path}: its cells", size_B)
                size = max(BLOCK_CELLS // len(found), 256)
                parts = map(pa.table, reader.iter_batches(size)) if in_blocks else [reader.read(use_threads=False)]
                for part in parts:
                    for key, value in (item for item in keys.items() if item[0] not in part.column_names):
                        part = part.append_column(key, pa.repeat(unquote(value.replace(_HIVE_NULL, "")), len(part)))
                    yield part
        except MemoryError:  # pyarrow's is one of its own exceptions, too
            raise
        except pa.ArrowException as e:
            subject = "it" if file == path else file.name
            raise UnreadableFile(f"{subject} is not a valid Parquet file ({shorten(str(e))}).") from None


def read_parquet(source: TableSource) -> RawTable:
    """Read a Parquet file, or all in a folder."""
    try:
        table = pa.concat_tables(_iter_parquet_parts(source, in_blocks=False), promote_options="permissive")
    except pa.ArrowException as e:
        raise UnreadableFile(f"its files differ in their types ({shorten(str(e))}).") from None
    if not table.num_rows:
        raise UnreadableFile("it has no rows.")
    return convert_table(table, reads_types=source.reads_types)


def iter_parquet(source: TableSource) -> Iterator[RawTable]:
    """Read as `read_parquet` does, in blocks."""
    row = 1
    for part in _iter_parquet_parts(source, in_blocks=True):
        yield convert_table(part, reads_types=source.reads_types, first_row=row)
        row += len(part)


# -- tables in memory --------------------------------------------------------------------------------------------------


def is_table(source: Any) -> bool:
    """Return whether an object is a data frame, a table of pyarrow or a mapping of columns."""
    return isinstance(source, Mapping) or (hasattr(source, "__arrow_c_stream__") and hasattr(source, "columns"))


def _make_array(values: Any) -> Any:
    try:
        return pa.array(values, from_pandas=True)
    except pa.ArrowException, OverflowError, TypeError:  # of several types
        return pa.array([None if x is None or x != x else str(x) for x in values], pa.string())


def convert_rows(source: Any, names: Sequence[str] = ()) -> Any:
    """Return a data frame, a mapping of columns, one row or a sequence of rows as a table of pyarrow.

    Rows are mappings, or else sequences of the values of the columns ``names``.
    """
    if hasattr(source, "iloc"):  # pandas' own conversion fails for a column of several types
        if len(set(map(str, source.columns))) < len(source.columns):
            raise UnreadableFile("several columns have the same name. Give each its own.")
        columns = {str(name): source[name] for name in source.columns}
    elif not isinstance(source, Mapping) and is_table(source):
        return pa.table(source)
    elif isinstance(source, Mapping):
        are_cells = [isinstance(x, str) or not np.ndim(x) for x in source.values()]
        columns = {str(name): [x] if any(are_cells) else x for name, x in source.items()}
    elif all(isinstance(row, Mapping) for row in source):
        keys = dict.fromkeys(key for row in source for key in row)
        check_cells(len(source), len(keys))
        columns = {str(key): [row.get(key) for row in source] for key in keys}
    else:
        rows = [row.tolist() if hasattr(row, "tolist") else row for row in source]
        rows = [[row] if isinstance(row, str) or not isinstance(row, Sequence) else row for row in rows]
        if any(len(row) != len(names) for row in rows):
            raise UnreadableFile(f"a row is a mapping by column, or has exactly the values {format_names(names)}.")
        columns = {name: [row[k] for row in rows] for k, name in enumerate(names)}
    if len({len(values) for values in columns.values()}) > 1:
        raise UnreadableFile("its columns differ in length.")
    return pa.table({name: _make_array(values) for name, values in columns.items()})
