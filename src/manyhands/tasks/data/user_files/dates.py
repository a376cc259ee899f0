"""Read a column of dates or times, and derive the features that a model can learn from.

The clock time counts as it is written; a time zone is ignored.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from manyhands.tasks.data.user_files.categories import list_words
from manyhands.tasks.data.user_files.cells import is_missing
from manyhands.tasks.data.user_files.raw_table import Cells

#: The part that is a number: days since 1970. The others are categories.
TIME_PART = "time"
#: The days that the dates have to span for each part to be a feature.
_MIN_SPANS = {TIME_PART: 0, "month": 330, "weekday": 14, "hour": 0}
_PATTERN = (
    r"^(?:(?P<first>\d{4}|\d\d?|[A-Za-z]{3,9})(?P<mark>[-/. ]) ?(?P<second>\d\d?|[A-Za-z]{3,9})(?:[-/. ]|, )"
    r"(?P<third>\d{4}|\d\d?))?(?:(?:^|T|,? +)(?P<hour>\d\d?):(?P<minute>\d\d)(?::(?P<seconds>\d\d)(?:[.,]\d+)?)?"
    r" ?(?P<half>[AaPp][Mm])? ?(?:Z|UTC|GMT|[-+]\d\d(?::?\d\d)?)?)?$"
)
_MONTHS = (
    *("january", "february", "march", "april", "may", "june"),
    *("july", "august", "september", "october", "november", "december"),
)
DAY_S = 86_400
#: Dates such as 20240131, with or without a time: each pattern and its usual form.
_COMPACT_DAY = r"^((?:18|19|20|21)\d\d)([01]\d)([0-3]\d)"
_OTHER_FORMS = {
    _COMPACT_DAY + r"(?:\.0)?$": r"\1-\2-\3",
    _COMPACT_DAY + r"[T _]?(\d\d)$": r"\1-\2-\3 \4:00",
    _COMPACT_DAY + r"[T _]?(\d\d):?(\d\d)$": r"\1-\2-\3 \4:\5",
    _COMPACT_DAY + r"[T _]?(\d\d):?(\d\d):?(\d\d)Z?$": r"\1-\2-\3 \4:\5:\6",
}
#: POSIX's rule for years with two digits, which holds for an encoding that has stored no other.
DEFAULT_LAST_YEAR = 2068


class Times(NamedTuple):
    """The cells of a column as seconds since 1970, which are NaN for those that are missing or invalid."""

    seconds: NDArray[np.float64]
    is_invalid: NDArray[np.bool_]
    day_first: bool | None  # in dates such as 01/02/2024; None if nothing says so
    is_ambiguous: bool  # whether cells are invalid since that is not known
    #: How many more cells show that the day is first than that the month is; None if no cell depends on that.
    day_votes: int | None
    short_years: NDArray[np.int64]  # the distinct years that have two digits


def count_usual_forms(cells: list[str]) -> int:
    """Return how many cells look like dates with separators, or like times."""
    return int(pc.match_substring_regex(pa.array(cells, pa.string()), _PATTERN).true_count)


def format_time(seconds: float) -> str:
    """Format a date, a time of day, or both."""
    day, _, clock = str(np.datetime64(round(seconds), "s")).partition("T")
    clock = clock.removesuffix(":00")
    return day if clock == "00:00" else clock if 0 < seconds < DAY_S else f"{day} {clock}"


def format_range(first_s: float, last_s: float) -> str:
    """Format the earliest and the latest of some times."""
    return f"{'00:00' if first_s == 0 < last_s < DAY_S else format_time(first_s)} to {format_time(last_s)}"


def _read_field(array: Any) -> tuple[NDArray[np.int64], NDArray[np.bool_]]:
    """Return a field's numbers, where a month's name has its number and nothing is -1, and which are names."""

    def read(text: str) -> int:
        months = (number for number, month in enumerate(_MONTHS, 1) if text and month.startswith(text.lower()))
        return int(text) if text.isdecimal() else next(months, -1)

    coded = array.dictionary_encode()
    texts, codes = coded.dictionary.to_pylist(), coded.indices.to_numpy()
    return np.array(list(map(read, texts)))[codes], np.array([text.isalpha() for text in texts])[codes]


def read_times(
    cells: Cells,
    day_first: bool | None,
    *,
    last_year: int = DEFAULT_LAST_YEAR,
    blanks: Collection[str] = (),
    file_votes: int | None = None,
    has_other_forms: bool = True,
) -> Times:
    """Read each cell. Without ``day_first``, the order of day and month is taken from the cells that show it.

    ``blanks``: further words for a missing date. ``file_votes``: the ``day_votes`` of their whole file.
    """
    coded = list_words(cells)
    parsed = pc.extract_regex(words := pa.array(coded.values, pa.string()), _PATTERN)
    if has_other_forms and pc.match_substring_regex(words.filter(parsed.is_null()), r"^\d{4}").true_count:
        for pattern, usual in _OTHER_FORMS.items():
            words = pc.replace_substring_regex(words, pattern, usual)
        parsed = pc.extract_regex(words, _PATTERN)
    fields = {field.name: pc.struct_field(parsed, field.name).fill_null("") for field in parsed.type}

    def equals(array: Any, value: object) -> NDArray[np.bool_]:
        return np.asarray(pc.equal(array, value))

    (first, is_month_first), (second, is_month_second), (third, _), (hour, _), (minute, _), (seconds, _) = (
        _read_field(fields[name]) for name in ("first", "second", "third", "hour", "minute", "seconds")
    )
    has_date, is_year_first = third >= 0, equals(pc.utf8_length(fields["first"]), 4) & ~is_month_first
    is_open = has_date & ~(is_year_first | is_month_first | is_month_second)
    day_votes, month_votes = ((is_open & (x > 12) & (y <= 12)).sum() for x, y in ((first, second), (second, first)))
    votes = int(day_votes - month_votes) if file_votes is None else file_votes
    shown = votes > 0 if votes else None
    if day_first is None:
        has_points = is_open.any() and equals(fields["mark"], ".")[is_open].all()
        day_first = True if shown is None and has_points else shown
    is_unknown = is_open & (day_first is None or shown not in (None, day_first))
    is_day_first = is_month_second | (is_open & bool(day_first))
    year = np.where(is_year_first, first, np.where(third < 100, last_year - (last_year - third) % 100, third))
    month = np.where(is_year_first | is_day_first, second, first)
    day = np.where(is_year_first, third, np.where(is_day_first, first, second))
    months = ((year - 1970) * 12 + month - 1).astype("datetime64[M]")
    dates = months.astype("datetime64[D]") + (day - 1).astype("timedelta64[D]")
    is_valid_date = (month >= 1) & (month <= 12) & (dates.astype("datetime64[M]") == months) & ~is_unknown
    is_valid = np.where(has_date, is_valid_date, hour >= 0) & (hour < 24) & (minute < 60) & (seconds < 61)
    half = pc.ascii_lower(fields["half"])
    hour = np.where(equals(half, ""), hour, hour % 12 + 12 * equals(half, "pm"))
    clock_s = np.where(minute >= 0, 3600 * hour + 60 * minute + np.maximum(seconds, 0), 0)
    values = np.where(is_valid, has_date * dates.astype(np.int64) * DAY_S + clock_s, np.nan)
    is_invalid = ~is_valid
    others = (coded.values[k] for k in np.flatnonzero(is_invalid))
    is_invalid[is_invalid] = [not (is_missing(word) or word in blanks) for word in others]
    return Times(
        values[coded.codes],
        is_invalid[coded.codes],
        day_first,
        bool(is_unknown.any()),
        votes if is_open.any() else None,
        np.unique(third[is_valid & has_date & ~is_year_first & (third < 100)]),
    )


def list_parts(seconds: NDArray[np.float64]) -> list[str]:
    """Return the parts that training can learn from these times."""
    span = (np.nanmax(seconds) - np.nanmin(seconds)) / DAY_S
    has_hours = len(np.unique(compute_part(seconds[~np.isnan(seconds)], "hour"))) > 1
    return [part for part, least in _MIN_SPANS.items() if span >= least and (part != "hour" or has_hours)]


def compute_part(seconds: NDArray[np.float64], part: str) -> NDArray[np.float64]:
    """Return the days since 1970, the month from 1, the weekday from 1 for Monday, or the hour."""
    if part == TIME_PART:
        return seconds / DAY_S
    days = np.floor(seconds / DAY_S)
    if part == "month":
        months = np.nan_to_num(days).astype(np.int64).astype("datetime64[D]").astype("datetime64[M]").astype(np.int64)
        return np.where(np.isnan(days), np.nan, months % 12 + 1)
    values: NDArray[np.float64] = (days + 3) % 7 + 1 if part == "weekday" else np.floor(seconds / 3600) % 24
    return values
