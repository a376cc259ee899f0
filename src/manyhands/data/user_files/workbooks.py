"""Read a sheet of an Excel workbook with openpyxl, as the text that a CSV file of it would have."""

from __future__ import annotations

import csv
import datetime
import io
import warnings
import zipfile
from pathlib import Path
from typing import Any

from manyhands._internal.number_checks import check_memory
from manyhands.data.user_files.options import UnreadableFile, format_names
from manyhands.errors import shorten


def read_sheet(path: Path, sheet: str | int | None) -> tuple[str, list[str]]:
    """Return the named sheet, or the first visible one with values, separated by commas; and notes."""
    try:
        import openpyxl
    except ImportError:
        raise UnreadableFile("workbooks need openpyxl: pip install openpyxl (the extra excel).") from None
    try:
        with path.open("rb") as file, warnings.catch_warnings(action="ignore"):  # of styles that it does not know
            size_B = sum(part.file_size for part in zipfile.ZipFile(file).infolist())
            check_memory(f"data {path}: its cells", 2 * size_B, "Use a part of the file.")
            sheets = openpyxl.load_workbook(file, read_only=True, data_only=True).worksheets
            titles = [each.title for each in sheets]
            chosen = [each for each in sheets if each.sheet_state == "visible"]
            if sheet is not None:
                chosen = [each for each in sheets if each.title == str(sheet)]
                chosen += [each for number, each in enumerate(sheets, 1) if str(number) == str(sheet)]
            found = next(((each.title, text) for each in chosen if (text := _format_sheet(each)).strip(',"\n')), None)
    except (zipfile.BadZipFile, LookupError, ValueError, TypeError, SyntaxError) as e:
        raise UnreadableFile(f"it is not a valid Excel workbook ({shorten(str(e))}).") from None
    if found is None:
        problem = "no values" if sheet is None else f"no sheet {sheet!r} with values"
        raise UnreadableFile(f"it has {problem}. Its sheets are {format_names(titles)}.")
    is_chosen_here = sheet is None and len(titles) > 1
    return found[1], [f"sheet {found[0]}, of {format_names(titles)} (sheet= names another)"] * is_chosen_here


def _format_sheet(sheet: Any) -> str:
    sheet.reset_dimensions()  # some programs store wrong ones
    rows = [list(map(_format_cell, row)) for row in sheet.iter_rows(values_only=True)]
    width = max(map(len, rows), default=0)
    text = io.StringIO()
    csv.writer(text, lineterminator="\n").writerows(row + [""] * (width - len(row)) for row in rows)
    return text.getvalue()


def _format_cell(value: Any) -> str:
    if isinstance(value, datetime.timedelta):
        value = value.total_seconds()
    return "" if value is None else str(value)
