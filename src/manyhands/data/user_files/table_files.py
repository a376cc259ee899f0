"""Read the named columns of a CSV, TSV or Parquet file, without the titles, empty rows and totals around them."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from manyhands.data.user_files.cells import WrittenNumber, is_missing, normalize_name, parse_number
from manyhands.data.user_files.decoding import read_text
from manyhands.data.user_files.delimited import (
    NO_SEPARATOR,
    SAMPLE_ROWS,
    CellGrid,
    GridRow,
    choose_separator,
    split_cells,
)
from manyhands.data.user_files.numbers import read_plain_numbers
from manyhands.data.user_files.options import FileOptions, UnreadableFile, format_names
from manyhands.data.user_files.raw_table import Cells, RawTable, TextColumn, iter_bytes
from manyhands.errors import shorten

#: A column with one of these names is the target, unless another is named.
TARGET_NAMES = ("label", "labels", "target", "class", "y")
_TOTAL = re.compile(r"(grand |sub-?)?(totals?|totale|totaal|sum|summe|somme|gesamt\w*|average|mean|итого|合计|合計):?")

_PARQUET_SUFFIXES = (".parquet", ".pq")


def read_table(path: Path, options: FileOptions) -> RawTable:
    """Read a table to train on; raise `UnreadableFile`, with the line, if its rows do not fit together."""
    if path.suffix.lower() in _PARQUET_SUFFIXES:
        return _read_parquet(path)
    text, notes, encoding = read_text(path, options.encoding)
    separator = choose_separator(text)
    if separator == NO_SEPARATOR:
        raise UnreadableFile(
            "it has only one column. A table needs inputs and a target, separated by commas, semicolons, tabs or |."
        )
    grid = split_cells(text, separator)
    rows = grid.find_filled_rows()
    if not len(rows):
        raise UnreadableFile("it has only empty cells.")
    sample = grid.take_rows(rows[:SAMPLE_ROWS])
    if start := _count_title_rows(sample):
        notes.append(f"skipped above the table: {_format_lines(sample[:start])}")
        sample = grid.take_rows(rows[start : start + SAMPLE_ROWS])
    has_header = _has_header(sample, options.target_column) if options.header is None else options.header
    first, rows = sample[0], rows[start + has_header :]
    if not has_header:
        notes.append(f"no header: line {first.line} is data, and the columns are numbered from 1")
    kept = _drop_summary_rows(grid, _drop_copies(grid, rows, first) if has_header else rows)
    if len(kept) < len(rows):
        skipped = grid.take_rows(np.setdiff1d(rows, kept, assume_unique=True))
        notes.append(f"skipped as totals, notes or a repeated header: {_format_lines(skipped)}")
    columns = _take_columns(grid, kept, first, separator=separator, has_header=has_header)
    named = [(n, c) for n, c in columns if (n and has_header) or any(map(len, iter_bytes(c.array)))]
    return RawTable(_name_columns(named), grid.lines[kept], notes, separator, has_header, encoding)


def read_new_rows(path: Path, names: Sequence[str], *, has_header: bool, encoding: str | None) -> RawTable:
    """Read a table that has the columns ``names``, for a trained model. Nothing is inferred from its values.

    Every row is kept, also one of empty cells. Titles, repeated headers, and notes or blank lines without a separator
    are no rows. In a file with one column, a blank line before the last value is a missing value.
    """
    if path.suffix.lower() in _PARQUET_SUFFIXES:
        return _read_parquet(path)
    text, notes, encoding = read_text(path, encoding)
    lines = text.split("\n")
    wanted = set(map(normalize_name, names))
    is_one_column = has_header and {normalize_name(lines[0].strip('" '))} == wanted
    separator = NO_SEPARATOR if is_one_column else choose_separator(text)
    grid = split_cells(text, separator)
    rows = np.flatnonzero([bool(lines[line - 1].strip(" ")) for line in grid.lines.tolist()])
    if separator == NO_SEPARATOR:
        rows = np.arange(rows[-1] + 1)
    sample = grid.take_rows(rows[:SAMPLE_ROWS])
    if has_header:
        start = int(np.argmax([len(wanted.intersection(map(normalize_name, row.cells))) for row in sample]))
    else:
        start = int(np.argmax(grid.widths[rows] > 1))
    first = grid.take_rows(rows[start : start + 1])[0]
    kept = (
        _drop_copies(grid, rows[start:], first)
        if has_header and separator != NO_SEPARATOR
        else rows[start + has_header :]
    )
    while len(kept) > 1 and grid.widths[kept[-1]] == 1 and len(first.cells) > 2:
        kept = kept[:-1]
    skipped = [row for row in grid.take_rows(np.setdiff1d(rows, kept)) if any(row.cells) and row != first]
    if skipped:
        notes.append(f"skipped as titles, notes or a repeated header: {_format_lines(skipped)}")
    columns = _take_columns(grid, kept, first, separator=separator, has_header=has_header)
    return RawTable(_name_columns(columns), grid.lines[kept], notes, separator, has_header, encoding)


def _name_columns(columns: Sequence[tuple[str, Cells]]) -> dict[str, Cells]:
    names = [name or f"unnamed {number}" for number, (name, _) in enumerate(columns, 1)]
    if repeated := [name for name, count in Counter(names).items() if count > 1]:
        raise UnreadableFile(f"several columns are named {format_names(repeated)}. Give each its own name.")
    return {name: cells for name, (_, cells) in zip(names, columns, strict=True)}


def _format_lines(rows: Sequence[GridRow]) -> str:
    return format_names((f"line {row.line} ({shorten(next(filter(None, row.cells)), 20)})" for row in rows), 4)


def _count_filled(row: GridRow) -> int:
    return len(row.cells) - row.cells.count("")


def _is_number(cell: str) -> bool:
    number = parse_number(cell)
    return number is not None and not number.unit.isalpha()


def _list_cells(rows: Sequence[GridRow], column: int) -> list[str]:
    return [row.cells[column] for row in rows if column < len(row.cells)]


def _count_title_rows(sample: Sequence[GridRow]) -> int:
    """Count the rows above the table: titles, comments, details of an export, and names of groups of columns."""
    width = max(map(_count_filled, sample[len(sample) // 2 :]))
    start = next((i for i, row in enumerate(sample) if _count_filled(row) > 1), 0)
    for i, row in enumerate(sample[start : start + 20], start):
        if _count_filled(row) >= width:
            below = [other for other in sample[i + 1 :] if other.cells != row.cells]
            is_names = not any(
                _is_number(cell) or cell in _list_cells(below, column) for column, cell in enumerate(row.cells) if cell
            )
            is_below_index_header = i == start + 1 and not sample[start].cells[0] and all(sample[start].cells[1:])
            if is_names and not is_below_index_header:
                return i
            break
    while start + 1 < len(sample) and sample[start].cells[0].startswith("#") and len(sample[start].cells) < width:
        start += 1
    is_bare = start > 0 and any(_is_number(cell) for cell in sample[start - 1].cells)  # data with missing values
    return start - 1 if is_bare and len(sample[start - 1].cells) >= width else start


def _has_header(rows: Sequence[GridRow], target: str | int | None) -> bool:
    """Return whether the first row holds names: it differs in kind from the rows below, or names the target."""
    first = rows[0].cells
    below = [row for row in rows[1:] if row.cells != first]
    names = [cell for cell in first if cell]
    if not below or (len(names) > 2 and names == [str(i) for i in range(len(names))]):  # pandas' default names
        return True
    years = [int(name) for name in names if re.fullmatch(r"(19|20)[0-9][0-9]", name)]
    if len(years) > 1 and years == list(range(years[0], years[0] + len(years))) and not _is_number(names[0]):
        return True
    is_position = str(target).isdecimal() and len(str(target)) < 10 and int(str(target)) <= len(first)
    target_names = TARGET_NAMES if target is None or is_position else (normalize_name(str(target)),)
    is_like_data = False
    for column, cell in enumerate(first):
        cells = [c for c in _list_cells(below, column) if not is_missing(c, among_numbers=True)]
        if is_missing(cell, among_numbers=True) or not cells:
            continue
        is_numeric = 2 * sum(map(_is_number, cells)) > len(cells)
        is_repeated = cell in cells
        if (is_numeric and not _is_number(cell)) or (normalize_name(cell) in target_names and not is_repeated):
            return True
        is_like_data |= is_numeric or is_repeated
    return not is_like_data


def _drop_copies(grid: CellGrid, rows: NDArray[np.intp], header: GridRow) -> NDArray[np.intp]:
    """Return the rows that do not repeat the header."""
    copies = rows[grid.widths[rows] == len(header.cells)]
    for column, name in enumerate(header.cells):
        if len(copies):
            copies = copies[pc.equal(grid.take_column(column, copies), name).to_numpy()]
    return np.setdiff1d(rows, copies, assume_unique=True) if len(copies) else rows


def _drop_summary_rows(grid: CellGrid, rows: NDArray[np.intp]) -> NDArray[np.intp]:
    """Return the rows without subtotals, totals, and the notes below the table."""
    if not len(rows):
        return rows
    labels = pc.ascii_lower(grid.take_column(0, rows))
    has_total_first = (
        len(rows) > 1 and labels[0].as_py() in ("total", "grand total") and _is_footer(grid, rows[:1], rows[1:])
    )
    rows = rows[~pc.is_in(labels, pa.array(["subtotal", "sub-total"])).to_numpy()][int(has_total_first) :]
    while len(rows) > 1 and _is_footer(grid, rows[-1:], rows[:-1]):
        rows = rows[:-1]
    return rows


def _is_footer(grid: CellGrid, row: NDArray[np.intp], others: NDArray[np.intp]) -> bool:
    """Return whether one row is a note, is labeled as a total, or holds the sums of the others."""
    (last,) = grid.take_rows(row)
    column, label = next((i, cell) for i, cell in enumerate(last.cells) if cell)
    is_note = _count_filled(last) == 1 and _count_filled(grid.take_rows(others[:1])[0]) > 2
    is_labeled = (is_note or _TOTAL.fullmatch(label.lower())) and not _is_number(label)
    if is_labeled and TextColumn(grid.take_column(column, others)).find(label) < 0:
        return True
    totals = {i: number for i, cell in enumerate(last.cells) if (number := parse_number(cell))}
    are_sums = (_is_sum(total, TextColumn(grid.take_column(i, others))) for i, total in totals.items())
    return len(others) >= 5 and bool(totals) and all(are_sums)


def _is_sum(total: WrittenNumber, cells: TextColumn) -> bool:
    readings = {mark: np.nan_to_num(values, posinf=0, neginf=0) for mark, values in read_plain_numbers(cells).items()}
    if not readings:
        numbers = [(n.values, count) for cell, count in cells.words.count().items() if (n := parse_number(cell))]
        terms = [values for values, count in numbers if any(values.values()) for _ in range(count)]
        readings = {mark: np.array([term.get(mark, math.nan) for term in terms]) for mark in total.values}
    return any(
        np.count_nonzero(values) > 1 and math.isclose(total.values[mark], values.sum(), rel_tol=1e-6)
        for mark, values in readings.items()
        if total.values.get(mark)
    )


def _take_columns(
    grid: CellGrid, rows: NDArray[np.intp], first: GridRow, *, separator: str, has_header: bool
) -> list[tuple[str, TextColumn]]:
    """Return the named columns; reject a row with more or fewer cells than the first, as values may have shifted."""
    if not len(rows):
        raise UnreadableFile("it has a header, but no rows of data.")
    width = len(first.cells)
    named = max((i for i, cell in enumerate(first.cells, 1) if cell), default=width)
    misfits = rows[(grid.widths[rows] < named) | np.isin(rows, grid.find_filled_rows(width))]
    for row in grid.take_rows(misfits[:1]):
        advice = f"Put a value that contains {separator!r} in quotes, and give every column a name."
        raise UnreadableFile(
            f"line {row.line} has {len(row.cells)} cells, but line {first.line} has {width}. "
            + (advice if len(row.cells) > width else "Complete or delete that line.")
        )
    names = first.cells if has_header else map(str, range(1, width + 1))
    return [(name, TextColumn(grid.take_column(column, rows))) for column, name in enumerate(names)]


def _read_parquet(path: Path) -> RawTable:
    from pyarrow import parquet

    try:
        with path.open("rb") as file:
            table = parquet.ParquetFile(file).read(use_threads=False)
    except pa.ArrowException as e:
        raise UnreadableFile(f"it is not a valid Parquet file ({shorten(str(e))}).") from None
    if not table.num_rows:
        raise UnreadableFile("it has no rows.")
    columns: list[tuple[str, Cells]] = []
    notes, types = [], pa.types
    for name, column in zip(table.column_names, table.columns, strict=True):
        if types.is_integer(column.type) or types.is_floating(column.type) or types.is_decimal(column.type):
            columns.append((name, column.cast(pa.float64(), safe=False).to_numpy()))
            continue
        try:
            columns.append((name, TextColumn(pc.utf8_trim_whitespace(column.cast(pa.string()).fill_null("")))))
        except pa.ArrowException:
            notes.append(f"left out: {name} (its type is {shorten(str(column.type), 40)})")
    return RawTable(_name_columns(columns), np.arange(1, table.num_rows + 1), notes)
