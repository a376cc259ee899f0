"""Decide whether a column of a training file holds dates, and how they are written."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from manyhands.tasks.data.user_files import dates
from manyhands.tasks.data.user_files.categories import list_words
from manyhands.tasks.data.user_files.cells import ID_NAME, is_date, is_missing
from manyhands.tasks.data.user_files.options import FileOptions, format_names, format_option_hint
from manyhands.tasks.data.user_files.raw_table import Cells, TextColumn

DATE_NAME = re.compile(r"(?i:(?<![a-z])dat(e|um)(?![a-z]))|[a-z]Date")
#: The maximum number of different words, such as ``unknown`` or ``0000-00-00``, that stand for a missing date.
_MAX_BLANKS = 5
_SAMPLED_CELLS = 100
_MAX_CATEGORIES = 100
#: Years with two digits are put into the century in which their middle is not after this one. The clock must not
#: decide, or a run could not resume in the next year.
_LATEST_MIDDLE = 2035


class DateColumn(NamedTuple):
    """A column's times, and the ``notation`` by which other files are read; or why it is no input."""

    seconds: NDArray[np.float64]
    notation: dict[str, Any]
    remark: str = ""
    problem: str = ""
    warning: str = ""


def infer_times(name: str, cells: Cells, options: FileOptions, earlier: Mapping[str, Any]) -> DateColumn | None:
    """Read a column as dates or times; None if it has none. ``earlier``: its notation in a model's training file."""
    day_first = earlier.get("day_first") if options.day_first is None else options.day_first
    if options.version < 3:
        return _infer_by_version_2(cells, day_first) if options.version == 2 else None
    if not _may_have_times(name, cells):
        return None
    times = dates.read_times(cells, day_first)
    invalid = list_words(cells).count(np.flatnonzero(times.is_invalid))
    if times.is_ambiguous and 2 * sum(n for cell, n in invalid.items() if is_date(cell)) > invalid.total():
        example = next(filter(is_date, invalid))
        cause = f"nothing shows whether {example} has the day first" if day_first is None else "it has the other order"
        warning = f"column {name} is not read, since {cause}: {format_option_hint('day_first=True')}, or False"
        return DateColumn(times.seconds, {}, problem="dates need day_first=", warning=warning)
    valid = np.isfinite(times.seconds).sum()
    words = sum(count for cell, count in invalid.items() if not is_missing(cell, among_numbers=True))
    if 20 * words > valid and len(list_words(cells).values) <= _MAX_CATEGORIES:  # such as 8:00, 9:00 and closed
        return None
    has_blanks = len(invalid) <= _MAX_BLANKS and len(invalid) < len(np.unique(times.seconds)) / 2
    if not valid or (not has_blanks and 100 * invalid.total() >= valid):
        if invalid.total() >= valid or isinstance(cells, np.ndarray):
            return None
        warning = f"column {name} is not read, since {invalid.total():,} cells are no dates: {format_names(invalid, 3)}"
        return DateColumn(times.seconds, {}, problem="dates", warning=warning)
    remarks, warning = [], ""
    if times.day_votes is not None:
        remarks.append(f"the {'day' if times.day_first else 'month'} is first")
    last_year = options.last_year or earlier.get("last_year") or _choose_last_year(times)
    if len(short := times.short_years):
        times = dates.read_times(cells, day_first, last_year=last_year)
        remarks.append("its years have two digits (last_year= names their century)")
        if times.day_first and short[0] >= 1 and 28 <= short[-1] <= 31 and len(short) >= 20:
            warning = f"column {name} is read with the year last. If it is first, write it with four digits"
    if invalid:
        remarks.append(f"read as missing: {format_names(invalid, 3)}")
    notation = {"day_first": times.day_first, "last_year": last_year, "blanks": sorted(invalid) * has_blanks}
    return DateColumn(times.seconds, notation, "".join(f"; {x}" for x in remarks), warning=warning)


def _may_have_times(name: str, cells: Cells) -> bool:
    """Return whether cells from all over the column look like dates, before all are read."""
    rows = np.arange(0, len(cells), max(len(cells) // _SAMPLED_CELLS, 1))
    if isinstance(cells, np.ndarray):
        if not (cells[rows] > 1e7).any() or (ID_NAME.fullmatch(name) and not DATE_NAME.search(name)):
            return False
        seconds = dates.read_times(cells[rows], None).seconds
        days = np.unique(seconds[~np.isnan(seconds)]) / dates.DAY_S
        return len(days) > 0 and bool(DATE_NAME.search(name) or (len(days) >= 10 and np.ptp(days) > 31))
    words = sorted({cell for cell in cells.array.take(rows).to_pylist() if not is_missing(cell, among_numbers=True)})
    if 2 * dates.count_usual_forms(words) >= len(words):
        return True
    return bool(np.isfinite(dates.read_times(TextColumn.from_texts(words), None).seconds).mean() >= 0.5)


def _choose_last_year(times: dates.Times) -> int:
    """Return the end of the hundred years that have a column's dates in their middle."""
    if not len(short := times.short_years):
        first, last = (1970 + int(f(times.seconds) // (365.2425 * dates.DAY_S)) for f in (np.nanmin, np.nanmax))
        return min(max((first + last) // 2 + 50, last), dates.DEFAULT_LAST_YEAR + 31)
    gaps = np.diff(short, append=short[0] + 100)
    if gaps.max() == 1:
        return _LATEST_MIDDLE
    end = int(short[gaps.argmax()] + (gaps.max() - 1) // 2)
    return _LATEST_MIDDLE + 50 - (_LATEST_MIDDLE + 50 - end) % 100


def _infer_by_version_2(cells: Cells, day_first: bool | None) -> DateColumn | None:
    if not isinstance(cells, TextColumn):
        return None
    head = [cell for cell in cells.array[:_SAMPLED_CELLS].to_pylist() if not is_missing(cell)]
    if dates.count_usual_forms(head) < len(head):
        return None
    times = dates.read_times(cells, day_first, has_other_forms=False)
    if times.is_ambiguous and all(is_missing(cell) or is_date(cell) for cell in cells.words.values):
        return DateColumn(times.seconds, {}, problem="dates need day_first=")
    if 100 * times.is_invalid.sum() >= np.isfinite(times.seconds).sum():
        return None
    return DateColumn(times.seconds, {"day_first": times.day_first})
