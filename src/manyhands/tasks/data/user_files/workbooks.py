"""Read a sheet of an Excel workbook with openpyxl, as the text that a CSV file of it would have."""

import csv
import datetime
import io
import re
import warnings
import zipfile
from pathlib import Path
from typing import Any

from manyhands.errors import shorten
from manyhands.tasks.data.user_files.limits import check_cells, check_content
from manyhands.tasks.data.user_files.options import FileOptions, UnreadableFile, format_names

_MAX_ROWS = 2**20
_MERGED_RANGE = re.compile(rb"<(?:\w+:)?mergeCell\s+ref=[\"']([A-Z]{1,3})(\d+):[A-Z]+(\d+)")


def read_sheet(path: Path, options: FileOptions, usual: str | int | None) -> tuple[str, list[str], str | None]:
    """Return a sheet separated by commas, notes, and its title if it was asked for.

    It is the one that is named, or else the model's ``usual`` one, or else the first visible one with values.
    """
    sheet, notes = options.sheet, list[str]()
    try:
        import openpyxl
    except ImportError:
        raise UnreadableFile("workbooks need openpyxl: pip install openpyxl (the extra excel).") from None
    try:
        with path.open("rb") as file, warnings.catch_warnings(action="ignore"):  # of styles that it does not know
            size_B = sum(part.file_size for part in zipfile.ZipFile(file).infolist())
            check_content(f"data {path}: its cells", 2 * size_B)
            sheets = openpyxl.load_workbook(file, read_only=True, data_only=True).worksheets
            titles = [each.title for each in sheets]
            wanted = usual if sheet is None else sheet
            asked = [each for each in sheets if wanted is not None and each.title == str(wanted)]
            asked += [each for number, each in enumerate(sheets, 1) if str(number) == str(wanted)]
            chosen = asked + [each for each in sheets if sheet is None and each.sheet_state == "visible"]
            found = next(((each, text) for each in chosen if (text := _format_sheet(each, options, notes))), None)
    except (zipfile.BadZipFile, LookupError, ValueError, TypeError, SyntaxError) as e:
        raise UnreadableFile(f"it is not a valid Excel workbook ({shorten(str(e))}).") from None
    if found is None:
        problem = "no values" if sheet is None else f"no sheet {sheet!r} with values"
        raise UnreadableFile(f"it has {problem}. Its sheets are {format_names(titles)}.")
    if sheet is None and len(titles) > 1:
        notes.insert(0, f"sheet {found[0].title}, of {format_names(titles)} (sheet= names another)")
    return found[1], notes, found[0].title if found[0] in asked else None


def _fill_merged_cells(sheet: Any, rows: list[list[str]]) -> int:
    """Repeat a cell's value in the rows over which it is merged, unless they are empty; return how often."""
    from openpyxl.utils import column_index_from_string

    with sheet._get_source() as source:  # openpyxl lists them only if it keeps an object for each cell
        ranges = _MERGED_RANGE.findall(source.read())
    count = 0
    for letters, top, bottom in ranges:
        column, covered = column_index_from_string(letters.decode()) - 1, rows[int(top) - 1 : int(bottom)]
        for row in covered[1:] if covered and any(covered[0][column : column + 1]) else ():
            if any(row):
                row[column] = covered[0][column]
                count += 1
    return count


def _format_sheet(sheet: Any, options: FileOptions, notes: list[str]) -> str:
    sheet.reset_dimensions()  # some programs store wrong ones
    rows: list[list[str]] = []
    width = checked = 0
    for row in sheet.iter_rows(values_only=True):
        cells = list(map(_format_cell, row)) if row.count(None) < len(row) else []
        rows.append(cells)
        if len(rows) > _MAX_ROWS:
            raise UnreadableFile(f"a sheet has more than {_MAX_ROWS:,} rows, which is Excel's limit.")
        if cells and len(rows) * (width := max(width, len(cells))) > 1.1 * checked:
            check_cells(len(rows), width)
            checked = len(rows) * width
    while rows and not any(map(str.strip, rows[-1])):  # they have only a format, or formulas without a result
        rows.pop()
    width = max(map(len, rows), default=0)
    for row in rows:
        row.extend([""] * (width - len(row)))
    if options.version >= 3 and (count := _fill_merged_cells(sheet, rows)):
        notes.append(f"{count:,} merged cells have the value above them")
    text = io.StringIO()
    csv.writer(text, lineterminator="\n").writerows(rows)
    return text.getvalue()


def _format_cell(value: Any) -> str:
    if isinstance(value, datetime.timedelta):
        value = value.total_seconds()
    return "" if value is None else str(value)
