"""Read the named columns of a CSV, TSV or Parquet file, without the titles, empty rows and totals around them."""

from __future__ import annotations

import csv
import io
import itertools
import math
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from manyhands.data.user_files.cells import is_missing, normalize_name, parse_number
from manyhands.data.user_files.decoding import read_text
from manyhands.data.user_files.options import FileOptions, UnreadableFile, format_names, format_option_hint
from manyhands.errors import shorten

#: A column with one of these names is the target, unless another is named.
TARGET_NAMES = ("label", "labels", "target", "class", "y")
#: A tie goes to the first: commas also occur in numbers.
_SEPARATORS = "\t;|,"
#: The rows from which the separator and the header are inferred.
_SAMPLE_ROWS = 200
_TOTAL = re.compile(r"(grand |sub-?)?(totals?|totale|totaal|sum|summe|somme|gesamt\w*|average|mean|итого|合计|合計):?")

Cells = Sequence[str] | NDArray[np.float64]


@dataclass(frozen=True)
class RawTable:
    """The columns of a table by name: text, or numbers with NaN for missing ones if the file has types."""

    columns: dict[str, Cells]
    lines: Sequence[int]  # of each row in the file, from 1
    notes: list[str]
    separator: str = ""
    has_header: bool = True
    encoding: str | None = None  # if it was named or guessed

    def find_column(self, name: str | int) -> str:
        """Return the column with this name, in any letter case and spacing, or else with this number from 1."""
        text, names = str(name), list(self.columns)
        matches = [text] if text in names else [n for n in names if normalize_name(n) == normalize_name(text)]
        if len(matches) == 1:
            return matches[0]
        if not matches and text.isdecimal() and len(text) < 10 and 1 <= int(text) <= len(names):
            return names[int(text) - 1]
        raise UnreadableFile(f"it has {len(matches) or 'no'} columns named {shorten(text)!r}. {self.format_columns()}")

    def format_columns(self) -> str:
        """Return a sentence that lists the columns."""
        if self.has_header:
            return f"Its columns are {format_names(self.columns, 30)}."
        return (
            f"It has no header: line {self.lines[0]} looks like data, so the columns are numbered from 1 to "
            f"{len(self.columns)} (if that line has the names: {format_option_hint('header=True')})."
        )


class _Row(NamedTuple):
    line: int
    cells: list[str]


def read_table(path: Path, options: FileOptions) -> RawTable:
    """Read a table; raise `UnreadableFile`, with the line, if its rows do not fit together."""
    if path.suffix.lower() in (".parquet", ".pq"):
        return _read_parquet(path)
    text, notes, encoding = read_text(path, options.encoding)
    separator = _choose_separator(text)
    rows = _split_rows(text, separator)
    if not rows:
        raise UnreadableFile("it has only empty cells.")
    start = _count_title_rows(rows)
    if start:
        notes.append(f"skipped above the table: {_format_lines(rows[:start])}")
    rows = rows[start:]
    has_header = _has_header(rows, options.target_column) if options.header is None else options.header
    first, rows = rows[0], rows[has_header:]
    if not has_header:
        notes.append(f"no header: line {first.line} is data, and the columns are numbered from 1")
    rows, skipped = _drop_summary_rows(rows, first.cells if has_header else None)
    if skipped:
        notes.append(f"skipped as totals, notes or a repeated header: {_format_lines(skipped)}")
    if not rows:
        raise UnreadableFile("it has a header, but no rows of data.")
    width = _check_widths(first, rows, separator)
    names = first.cells if has_header else [str(number) for number in range(1, width + 1)]
    cells = itertools.zip_longest(*(row.cells for row in rows), fillvalue="")
    named = [(n.strip(), c) for n, c in zip(names, cells, strict=False) if any(c) or (n and has_header)]
    return RawTable(_name_columns(named), [row.line for row in rows], notes, separator, has_header, encoding)


def _name_columns(columns: Sequence[tuple[str, Cells]]) -> dict[str, Cells]:
    names = [name or f"unnamed {number}" for number, (name, _) in enumerate(columns, 1)]
    if repeated := [name for name, count in Counter(names).items() if count > 1]:
        raise UnreadableFile(f"several columns are named {format_names(repeated)}. Give each its own name.")
    return {name: cells for name, (_, cells) in zip(names, columns, strict=True)}


def _format_lines(rows: Sequence[_Row]) -> str:
    return format_names((f"line {row.line} ({shorten(next(filter(None, row.cells)), 20)})" for row in rows), 4)


def _iter_rows(text: str, separator: str, **dialect: Any) -> Iterator[_Row]:
    """Yield the rows that are not empty, with stripped cells."""
    reader, line = csv.reader(io.StringIO(text), delimiter=separator, skipinitialspace=True, **dialect), 1
    try:
        for cells in reader:
            if any(stripped := list(map(str.strip, cells))):
                yield _Row(line, stripped)
            line = reader.line_num + 1
    except csv.Error as e:
        raise UnreadableFile(
            f'the row that begins in line {line} cannot be read ({e}). Close every quote, and write one inside as "".'
        ) from None


def _choose_separator(text: str) -> str:
    """Return the separator that gives the most rows the same number of cells."""

    def score(separator: str) -> float:
        rows = list(itertools.islice(_iter_rows(text[:100_000], separator), _SAMPLE_ROWS))
        counts = Counter(len(row.cells) for row in rows if len(row.cells) > 1)
        return max(counts.values(), default=0) / max(len(rows), 1)

    if hint := re.match(r'"?sep=([\t;|,])', text):  # Excel's; the line is then skipped like a title
        return hint[1]
    best = max(_SEPARATORS, key=score)
    if not score(best):
        raise UnreadableFile(
            "it has only one column. A table needs inputs and a target, separated by commas, semicolons, tabs or |."
        )
    return best


def _split_rows(text: str, separator: str) -> list[_Row]:
    if separator != "\t":
        try:
            return list(_iter_rows(text, separator, strict=True))
        except UnreadableFile:  # spaces after a closing quote are harmless
            return list(_iter_rows(re.sub(rf'" +(?=[{separator}\n]|$)', '"', text), separator, strict=True))
    # Many TSV files have no quoting, and a quote at the start of a text is a part of it.
    unquoted = list(_iter_rows(text, separator, quoting=csv.QUOTE_NONE))
    is_regular = len({len(row.cells) for row in unquoted}) == 1
    try:
        quoted = list(_iter_rows(text, separator, strict=True)) if '"' in text else unquoted
    except UnreadableFile:
        if not is_regular:
            raise
        return unquoted
    return unquoted if is_regular and len(quoted) < len(unquoted) else quoted


def _count_filled(row: _Row) -> int:
    return len(row.cells) - row.cells.count("")


def _is_number(cell: str) -> bool:
    number = parse_number(cell)
    return number is not None and not number.unit.isalpha()


def _list_cells(rows: Sequence[_Row], column: int) -> list[str]:
    return [row.cells[column] for row in rows if column < len(row.cells)]


def _count_title_rows(rows: Sequence[_Row]) -> int:
    """Count the rows above the table: titles, comments, details of an export, and names of groups of columns."""
    sample = rows[:_SAMPLE_ROWS]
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


def _has_header(rows: Sequence[_Row], target: str | int | None) -> bool:
    """Return whether the first row holds names: it differs in kind from the rows below, or names the target."""
    first = rows[0].cells
    below = [row for row in rows[1:_SAMPLE_ROWS] if row.cells != first]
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


def _drop_summary_rows(rows: list[_Row], header: list[str] | None) -> tuple[list[_Row], list[_Row]]:
    """Separate the data from repeated headers, subtotals, totals, and the notes below the table."""
    skipped = [row for row in rows if row.cells == header or row.cells[0].lower() in ("subtotal", "sub-total")]
    if len(rows) > 1 and rows[0].cells[0].lower() in ("total", "grand total") and _is_footer([*rows[1:], rows[0]]):
        skipped.append(rows[0])
    skipped_lines = {row.line for row in skipped}
    rows = [row for row in rows if row.line not in skipped_lines]
    while len(rows) > 1 and _is_footer(rows):
        skipped.append(rows.pop())
    return rows, sorted(skipped)


def _is_footer(rows: Sequence[_Row]) -> bool:
    """Return whether the last row is a note, is labeled as a total, or holds the sums of the rows above."""
    last, above = rows[-1], rows[:-1]
    column, label = next((i, cell) for i, cell in enumerate(last.cells) if cell)
    if not _is_number(label) and label not in _list_cells(above, column):
        is_note = _count_filled(last) == 1 and _count_filled(rows[0]) > 2
        if is_note or _TOTAL.fullmatch(label.lower()):
            return True
    numeric = [i for i, cell in enumerate(last.cells) if parse_number(cell)]
    return len(above) >= 5 and bool(numeric) and all(_is_sum(last.cells[i], _list_cells(above, i)) for i in numeric)


def _is_sum(total: str, cells: Sequence[str]) -> bool:
    expected = parse_number(total)
    numbers = [number.values for number in map(parse_number, cells) if number and any(number.values.values())]
    return (
        expected is not None
        and len(numbers) > 1
        and any(
            value and math.isclose(value, sum(number.get(mark, math.nan) for number in numbers), rel_tol=1e-6)
            for mark, value in expected.values.items()
        )
    )


def _check_widths(first: _Row, rows: Sequence[_Row], separator: str) -> int:
    """Return the number of columns; reject a row with more or fewer, in which values may have shifted."""
    width = len(first.cells)
    named = max(i for i, cell in enumerate(first.cells, 1) if cell)
    for row in rows:
        if len(row.cells) < named or any(row.cells[width:]):
            advice = f"Put a value that contains {separator!r} in quotes, and give every column a name."
            raise UnreadableFile(
                f"line {row.line} has {len(row.cells)} cells, but line {first.line} has {width}. "
                + (advice if len(row.cells) > width else "Complete or delete that line.")
            )
    return width


def _read_parquet(path: Path) -> RawTable:
    try:
        import pyarrow
        import pyarrow.parquet
    except ImportError:
        raise UnreadableFile("Parquet needs pyarrow: pip install pyarrow (the extra parquet).") from None
    try:
        with path.open("rb") as file:
            table = pyarrow.parquet.ParquetFile(file).read(use_threads=False)
    except pyarrow.ArrowException as e:
        raise UnreadableFile(f"it is not a valid Parquet file ({shorten(str(e))}).") from None
    if not table.num_rows:
        raise UnreadableFile("it has no rows.")
    columns: list[tuple[str, Cells]] = []
    notes, types = [], pyarrow.types
    for name, column in zip(table.column_names, table.columns, strict=True):
        if types.is_integer(column.type) or types.is_floating(column.type) or types.is_decimal(column.type):
            columns.append((name, column.cast(pyarrow.float64(), safe=False).to_numpy()))
            continue
        try:
            columns.append((name, [(cell or "").strip() for cell in column.cast(pyarrow.large_string()).to_pylist()]))
        except pyarrow.ArrowException:
            notes.append(f"left out: {name} (its type is {shorten(str(column.type), 40)})")
    return RawTable(_name_columns(columns), range(1, table.num_rows + 1), notes)
