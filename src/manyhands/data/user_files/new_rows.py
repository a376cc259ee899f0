"""Read the rows of a new table for a trained model, in blocks, so that memory does not grow with the file.

Nothing is inferred from its values, and every row is kept, also one of empty cells. Titles, repeated headers, and notes
or blank lines without a separator are no rows. In a file with one column, a blank line before the last value is a
missing value.
"""

from __future__ import annotations

import itertools
import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from manyhands.data.user_files import table_files, typed_tables
from manyhands.data.user_files.cells import normalize_name
from manyhands.data.user_files.decoding import choose_known_encoding, iter_text
from manyhands.data.user_files.delimited import (
    NO_SEPARATOR,
    SAMPLE_ROWS,
    CellGrid,
    choose_separator,
    name_row_names,
    split_cells,
)
from manyhands.data.user_files.json_lines import iter_records
from manyhands.data.user_files.options import FileOptions, UnreadableFile
from manyhands.data.user_files.raw_table import RawTable, name_columns
from manyhands.data.user_files.spec import get_table_format
from manyhands.data.user_files.workbooks import read_sheet

log = logging.getLogger(__name__)

_BLOCK_RECORDS = 4096


def iter_new_rows(
    path: Path, names: Sequence[str], description: Mapping[str, Any], options: FileOptions
) -> Iterator[RawTable]:
    """Yield the rows of a table that has the columns ``names``, and is laid out like the described one."""
    form, notation = get_table_format(path), description.get("notation", {})
    notes: list[str] = []
    if form == "parquet":
        tables = typed_tables.iter_parquet(path, reads_types=notation.get("reads_types", False))
    elif form == "records":
        records = iter_records(path, options.encoding, notes)
        tables = map(table_files.convert_records, iter(lambda: list(itertools.islice(records, _BLOCK_RECORDS)), []))
    else:
        blocks: Iterable[str]
        if form == "workbook":
            text, notes = read_sheet(path, options.sheet)
            blocks = [text]
        else:
            blocks = iter_text(path, options.encoding or choose_known_encoding(path, description), notes)
        has_header = description.get("has_header", True) if options.header is None else options.header
        tables = _iter_delimited(iter(blocks), names, notation, has_header=has_header, is_sheet=form == "workbook")
    reported: set[str] = set()
    count = 0
    for table in tables:
        count += len(table.lines)
        for note in (note for note in (*notes, *table.notes) if note not in reported):
            log.warning("data %s: %s", path, note)
            reported.add(note)
        yield table
    if not count:
        raise UnreadableFile("it has no rows.")


def _choose_separator(text: str, names: Sequence[str], notation: Mapping[str, Any], *, has_header: bool) -> str:
    lines = text[:100_000].split("\n")
    if has_header:
        is_one_column = {normalize_name(lines[0].strip('" '))} == set(map(normalize_name, names))
    else:  # bare texts may have commas
        is_one_column = notation.get("columns") == 2 and not all(notation["separator"] in x for x in lines[:-1] if x)
        is_one_column = is_one_column and (lines[0].count('"') == 0 or notation["separator"] not in lines[0])
    return NO_SEPARATOR if is_one_column else choose_separator(text)


def _iter_grids(text: str, blocks: Iterator[str], separator: str) -> Iterator[tuple[CellGrid, NDArray[np.intp], bool]]:
    """Yield the cells of each block, its rows that are not blank, and whether it is the last."""
    line = 1
    for following in itertools.chain(blocks, [""]):
        try:
            grid = split_cells(text, separator, first_line=line)
        except UnreadableFile:  # the block may end inside quotes
            if not following:
                raise
            text += following
            continue
        lines = text.split("\n")
        rows = np.flatnonzero([bool(lines[number - line].strip(" ")) for number in grid.lines.tolist()])
        if separator == NO_SEPARATOR:
            rows = np.arange(len(grid.lines) if following else rows.max(initial=-1) + 1)
        yield grid, rows, not following
        text, line = following, line + len(lines) - 1


def _iter_delimited(
    blocks: Iterator[str], names: Sequence[str], notation: Mapping[str, Any], *, has_header: bool, is_sheet: bool
) -> Iterator[RawTable]:
    text, first = next(blocks), None
    separator = "," if is_sheet else _choose_separator(text, names, notation, has_header=has_header)
    wanted = set(map(normalize_name, names))
    for grid, rows, is_last in _iter_grids(name_row_names(text, separator), blocks, separator):
        kept, is_start = rows, first is None
        if first is None:
            if not len(rows):
                raise UnreadableFile("it has only empty cells.")
            sample = grid.take_rows(rows[:SAMPLE_ROWS])
            scores = [len(wanted.intersection(map(normalize_name, row.cells))) for row in sample]
            start = int(np.argmax(scores if has_header else grid.widths[rows] > 1))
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
            columns = name_columns(table_files.take_columns(grid, kept, first, has_header=has_header))
            yield RawTable(columns, grid.lines[kept], notes, separator, has_header, errors=errors)
