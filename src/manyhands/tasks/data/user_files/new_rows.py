"""Read the rows of a new table for a trained model, in blocks, so that memory does not grow with the file.

Nothing is inferred from its values, and every row is kept, also one of empty cells. Titles, repeated headers, and notes
or blank lines without a separator are no rows. In a file with one column, a blank line before the last value is a
missing value.
"""

from __future__ import annotations

import itertools
import logging
import re
from collections.abc import Iterator

import numpy as np
from numpy.typing import NDArray

from manyhands.tasks.data.user_files import table_files, typed_tables
from manyhands.tasks.data.user_files.delimited import (
    NO_SEPARATOR,
    SAMPLE_ROWS,
    CellGrid,
    name_row_names,
    split_cells,
)
from manyhands.tasks.data.user_files.json_lines import iter_records
from manyhands.tasks.data.user_files.options import UnreadableFile
from manyhands.tasks.data.user_files.raw_table import RawTable, name_columns
from manyhands.tasks.data.user_files.table_source import TableSource

log = logging.getLogger(__name__)

_BLOCK_RECORDS = 4096
#: A quote that stays open for more characters is a stray one.
_MAX_CELL = 2**22


def iter_new_rows(source: TableSource, reported: set[str]) -> Iterator[RawTable]:
    """Yield the rows of a table, and log those of its notes that have not been ``reported``."""
    if source.format == "parquet":
        tables = typed_tables.iter_parquet(source)
    elif source.format == "records":
        records = iter_records(source.path, source.encoding, source.notes)
        tables = map(table_files.convert_records, iter(lambda: list(itertools.islice(records, _BLOCK_RECORDS)), []))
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
        grid, lines = split_cells(text, separator, first_line=line, errors=errors), text.split("\n")
        rest = "\n".join(lines[max(errors) - line :]) if errors and following else ""
        if len(rest) < _MAX_CELL and re.search(rf'(?<![^{separator}\n]) *"(?:[^"]++|"")*+\Z', rest):
            text += following  # the block ends inside quotes
            continue
        rows = np.flatnonzero([bool(lines[number - line].strip(" ")) for number in grid.lines.tolist()])
        if separator == NO_SEPARATOR:
            rows = np.arange(len(grid.lines) if following else rows.max(initial=-1) + 1)
        by_row = {int(grid.lines.searchsorted(number, "right")) - 1: error for number, error in errors.items()}
        yield grid, rows, by_row, not following
        text, line = following, line + len(lines) - 1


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
            kept = table_files.drop_copies(grid, kept, first)
        while is_last and len(kept) > is_start and grid.widths[kept[-1]] == 1 and len(first.cells) > 2:
            kept = kept[:-1]
        skipped = [row for row in grid.take_rows(np.setdiff1d(rows, kept)) if any(row.cells) and row != first]
        notes = (
            [f"skipped as titles, notes or a repeated header: {table_files.format_lines(skipped)}"] if skipped else []
        )
        if len(kept) or is_start:
            errors = table_files.find_misfits(grid, kept, first, separator)
            errors |= {k: quotes[kept[k]] for k in np.flatnonzero(np.isin(kept, list(quotes))).tolist()}
            columns = name_columns(table_files.take_columns(grid, kept, first, has_header=has_header))
            yield RawTable(columns, grid.lines[kept], notes, separator, has_header, errors=errors)
