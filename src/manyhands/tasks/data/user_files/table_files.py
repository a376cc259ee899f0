"""Read the named columns of a table, to train on or as new rows, without the titles and totals around them."""

import dataclasses
import itertools
import logging
import math
import re
from collections import Counter
from collections.abc import Iterator, Sequence

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from manyhands.errors import shorten
from manyhands.tasks.data.user_files import typed_tables
from manyhands.tasks.data.user_files.cells import WrittenNumber, is_missing, normalize_name, parse_number
from manyhands.tasks.data.user_files.delimited import (
    NO_SEPARATOR,
    SAMPLE_ROWS,
    CellGrid,
    GridRow,
    name_row_names,
    split_cells,
)
from manyhands.tasks.data.user_files.json_lines import TextRecord, iter_records
from manyhands.tasks.data.user_files.numbers import read_plain_numbers
from manyhands.tasks.data.user_files.options import UnreadableFile, format_names
from manyhands.tasks.data.user_files.raw_table import RawTable, TextColumn, iter_bytes, name_columns
from manyhands.tasks.data.user_files.table_source import TableSource
from manyhands.tasks.data.user_files.typed_tables import convert_rows, convert_table, read_parquet

#: A column with one of these names is the target, unless another is named.
TARGET_NAMES = ("label", "labels", "target", "class", "y")
_TOTAL = re.compile(r"(grand |sub-?)?(totals?|totale|totaal|sum|summe|somme|gesamt\w*|average|mean|итого|合计|合計):?")
log = logging.getLogger(__name__)

_BLOCK_RECORDS = 4096
#: A quote that stays open for more characters is a stray one.
_MAX_CELL = 2**22


def read_table(source: TableSource) -> RawTable:
    """Read a table to train on; raise `UnreadableFile`, with the line, if its rows do not fit together."""
    notes = source.notes
    if source.format in ("parquet", "records"):
        records = (record.require_readable() for record in iter_records(source.path, source.encoding, notes))
        table = read_parquet(source) if source.format == "parquet" else convert_records(list(records))
        return dataclasses.replace(table, notes=notes + table.notes)
    separator = source.choose_separator(text := source.read_text(), has_target=True)
    if separator == NO_SEPARATOR:
        raise UnreadableFile(
            "it has only one column. A table needs inputs and a target, separated by commas, semicolons, tabs or |."
        )
    grid = split_cells(name_row_names(text, separator), separator)
    rows = grid.find_filled_rows()
    if not len(rows):
        raise UnreadableFile("it has only empty cells.")
    sample = grid.take_rows(rows[:SAMPLE_ROWS])
    header = source.find_header(sample)
    if start := _count_title_rows(sample) if header is None else header:
        notes.append(f"skipped above the table: {format_lines(sample[:start])}")
        sample = grid.take_rows(rows[start : start + SAMPLE_ROWS])
    has_header = source.header
    if has_header is None or source.has_unexpected_header(sample[0]):
        has_header = header is not None or _has_header(sample, source.target_column)
    first, rows = sample[0], rows[start + has_header :]
    if not has_header:
        notes.append(f"no header: line {first.line} is data, and the columns are numbered from 1")
    kept = _drop_summary_rows(grid, drop_copies(grid, rows, first) if has_header else rows)
    if len(kept) < len(rows):
        skipped = grid.take_rows(np.setdiff1d(rows, kept, assume_unique=True))
        notes.append(f"skipped as totals, notes or a repeated header: {format_lines(skipped)}")
    for error in find_misfits(grid, kept, first, separator).values():
        raise UnreadableFile(error)
    columns = take_columns(grid, kept, first, has_header=has_header)
    named = [(n, c) for n, c in columns if (n and has_header) or any(map(len, iter_bytes(c.array)))]
    repeated = [name for name, count in Counter(name for name, _ in named).items() if name and count > 1]
    targets = TARGET_NAMES if source.target_column is None else (normalize_name(str(source.target_column)),)
    for name in (name for name in repeated if normalize_name(name) in targets):
        raise UnreadableFile(f"several columns are named {name}, as the target is. Give each its own name.")
    if repeated:
        notes.append(f"several columns are named {format_names(repeated)}; the second is read as {repeated[0]}.1")
    return RawTable(
        name_columns(named), grid.lines[kept], notes, separator, has_header, source.encoding, sheet=source.sheet
    )


def convert_records(records: Sequence[TextRecord]) -> RawTable:
    """Return the objects of a JSON Lines file as rows."""
    table = convert_table(convert_rows([record.fields for record in records]), reads_types=True)
    errors = {row: str(record.make_error(record.problem)) for row, record in enumerate(records) if record.problem}
    if not table.columns:
        raise UnreadableFile(errors[min(errors)] if errors else "its records have no values.")
    return dataclasses.replace(
        table, lines=np.array([record.line for record in records]), separator="\n", errors=errors
    )


def format_lines(rows: Sequence[GridRow]) -> str:
    """Name the first rows by their lines and first values."""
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


def drop_copies(grid: CellGrid, rows: NDArray[np.intp], header: GridRow) -> NDArray[np.intp]:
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
    return np.asarray(rows)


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


def find_misfits(grid: CellGrid, rows: NDArray[np.intp], first: GridRow, separator: str) -> dict[int, str]:
    """Return an error for each row with more or fewer cells than the first, as its values may have shifted."""
    width = len(first.cells)
    named = max((i for i, cell in enumerate(first.cells, 1) if cell), default=width)
    places = np.flatnonzero((grid.widths[rows] < named) | np.isin(rows, grid.find_filled_rows(width)))
    advice = f"Put a value that contains {separator!r} in quotes, and give every column a name."
    return {
        int(place): f"line {line} has {count} cell{'s' * int(count != 1)}, but line {first.line} has {width}. "
        + (advice if count > width else "Complete or delete that line.")
        for place, line, count in zip(places, grid.lines[rows[places]], grid.widths[rows[places]], strict=True)
    }


def take_columns(
    grid: CellGrid, rows: NDArray[np.intp], first: GridRow, *, has_header: bool
) -> list[tuple[str, TextColumn]]:
    """Return the columns with the names in the first row, or with their numbers."""
    if not len(rows):
        raise UnreadableFile("it has a header, but no rows of data.")
    names = first.cells if has_header else map(str, range(1, len(first.cells) + 1))
    return [(name, TextColumn(grid.take_column(column, rows))) for column, name in enumerate(names)]


# -- new rows ----------------------------------------------------------------------------------------------------------
# Read the rows of a new table for a trained model, in blocks, so that memory does not grow with the file.
#
# Nothing is inferred from its values, and every row is kept, also one of empty cells. Titles, repeated headers, and
# notes or blank lines without a separator are no rows. In a file with one column, a blank line before the last value is
# a missing value.


def iter_new_rows(source: TableSource, reported: set[str]) -> Iterator[RawTable]:
    """Yield the rows of a table, and log those of its notes that have not been ``reported``."""
    if source.format == "parquet":
        tables = typed_tables.iter_parquet(source)
    elif source.format == "records":
        records = iter_records(source.path, source.encoding, source.notes)
        tables = map(convert_records, iter(lambda: list(itertools.islice(records, _BLOCK_RECORDS)), []))
    else:
        tables = _iter_delimited(source)
    count = 0
    for table in tables:
        count += len(table.lines)
        for note in (note for note in (*source.notes, *table.notes) if note not in reported):
            log.warning("data %s: %s", source.path, note)
            reported.add(note)
        yield table
    if not count:
        raise UnreadableFile("it has no rows.")


def _iter_grids(
    text: str, blocks: Iterator[str], separator: str
) -> Iterator[tuple[CellGrid, NDArray[np.intp], dict[int, str], bool]]:
    """Yield the cells of each block, its rows that are not blank, errors by row, and whether it is the last."""
    line = 1
    for following in itertools.chain(blocks, [""]):
        errors: dict[int, str] = {}
        grid = split_cells(text, separator, first_line=line, errors=errors)
        may_have_blanks = text.startswith("\n") or text.endswith(" ") or "\n\n" in text or " \n" in text
        lines = text.split("\n") if errors or may_have_blanks else []
        rest = "\n".join(lines[max(errors) - line :]) if errors and following else ""
        if len(rest) < _MAX_CELL and re.search(rf'(?<![^{separator}\n]) *"(?:[^"]++|"")*+\Z', rest):
            text += following  # the block ends inside quotes
            continue
        rows = np.arange(len(grid.lines))
        if lines:
            rows = np.flatnonzero([bool(lines[number - line].strip(" ")) for number in grid.lines.tolist()])
        if separator == NO_SEPARATOR:
            rows = np.arange(len(grid.lines) if following else rows.max(initial=-1) + 1)
        by_row = {int(grid.lines.searchsorted(number, "right")) - 1: error for number, error in errors.items()}
        yield grid, rows, by_row, not following
        text, line = following, line + text.count("\n")


def _iter_delimited(source: TableSource) -> Iterator[RawTable]:
    text, first, has_header = next(blocks := source.iter_text()), None, source.expects_header
    separator = source.choose_separator(text, has_target=False)
    for grid, rows, quotes, is_last in _iter_grids(name_row_names(text, separator), blocks, separator):
        kept, is_start = rows, first is None
        if first is None:
            if not len(rows):
                raise UnreadableFile("it has only empty cells.")
            sample = grid.take_rows(rows[:SAMPLE_ROWS])
            start = source.find_header(sample) or 0 if has_header else int(np.argmax(grid.widths[rows] > 1))
            first, kept = grid.take_rows(rows[start : start + 1])[0], rows[start + has_header :]
        if has_header and separator != NO_SEPARATOR:
            kept = drop_copies(grid, kept, first)
        while is_last and len(kept) > is_start and grid.widths[kept[-1]] == 1 and len(first.cells) > 2:
            kept = kept[:-1]
        dropped = grid.take_rows(np.setdiff1d(rows, kept, assume_unique=True))
        skipped = [row for row in dropped if any(row.cells) and row != first]
        notes = [f"skipped as titles, notes or a repeated header: {format_lines(skipped)}"] if skipped else []
        if len(kept) or is_start:
            errors = find_misfits(grid, kept, first, separator)
            errors |= {k: quotes[kept[k]] for k in np.flatnonzero(np.isin(kept, list(quotes))).tolist()}
            columns = name_columns(take_columns(grid, kept, first, has_header=has_header))
            yield RawTable(columns, grid.lines[kept], notes, separator, has_header, errors=errors)
