"""Recognize and read a column of dates or times, and derive the features that a model can learn from.

The time itself follows the order of the moments, whatever their zones. Month, weekday and hour are those of the local
clock, since people act by that. `place_times` has the details.
"""

import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from manyhands.tasks.data.user_files.cells import ID_NAME, is_date, is_missing
from manyhands.tasks.data.user_files.options import FileOptions, format_names, format_option_hint
from manyhands.tasks.data.user_files.raw_table import Cells, TextColumn, list_words

#: The part that is a number: days since 1970. The others are categories.
TIME_PART = "time"
#: The days that the dates have to span for each part to be a feature.
_MIN_SPANS = {TIME_PART: 0, "month": 330, "weekday": 14, "hour": 0}
_PATTERN = (
    r"^(?:(?P<first>\d{4}|\d\d?|[A-Za-z]{3,9})(?P<mark>[-/. ]) ?(?P<second>\d\d?|[A-Za-z]{3,9})(?:[-/. ]|, )"
    r"(?P<third>\d{4}|\d\d?))?(?:(?:^|T|,? +)(?P<hour>\d\d?):(?P<minute>\d\d)(?::(?P<seconds>\d\d)(?:[.,]\d+)?)?"
    r" ?(?P<half>[AaPp][Mm])? ?(?P<zone>Z|UTC|GMT|[-+]\d\d(?::?\d\d)?)?)?$"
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
    _COMPACT_DAY + r"[T _]?(\d\d):?(\d\d):?(\d\d)(Z?)$": r"\1-\2-\3 \4:\5:\6\7",
}
#: POSIX's rule for years with two digits, which holds for an encoding that has stored no other.
DEFAULT_LAST_YEAR = 2068
DATE_NAME = re.compile(r"(?i:(?<![a-z])dat(e|um)(?![a-z]))|[a-z]Date")
#: The maximum number of different words, such as ``unknown`` or ``0000-00-00``, that stand for a missing date.
_MAX_BLANKS = 5
_SAMPLED_CELLS = 100
_MAX_CATEGORIES = 100
#: Years with two digits are put into the century in which their middle is not after this one. The clock must not
#: decide, or a run could not resume in the next year.
_LATEST_MIDDLE = 2035


class Times(NamedTuple):
    """The cells of a column as seconds since 1970 on their own clocks; NaN for those that are missing or invalid."""

    seconds: NDArray[np.float64]
    is_invalid: NDArray[np.bool_]
    day_first: bool | None  # in dates such as 01/02/2024; None if nothing says so
    is_ambiguous: bool  # whether cells are invalid since that is not known
    #: How many more cells show that the day is first than that the month is; None if no cell depends on that.
    day_votes: int | None
    short_years: NDArray[np.int64]  # the distinct years that have two digits
    offsets_s: NDArray[np.float64]  # how far each cell's clock is ahead of UTC; NaN if it names no zone


class PlacedTimes(NamedTuple):
    """Seconds since 1970: the ``moments`` on one clock for all cells, and the ``local`` time of each."""

    moments: NDArray[np.float64]
    local: NDArray[np.float64]

    def compute(self, part: str) -> NDArray[np.float64]:
        """Return a part, as `compute_part` does."""
        return compute_part(self.moments if part == TIME_PART else self.local, part)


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


def _read_offsets_s(zones: Any) -> NDArray[np.float64]:
    def read(text: str) -> float:
        if not text or text.isalpha():
            return 0.0 if text else np.nan
        hours, minutes = int(text[1:3]), int(text[3:].lstrip(":") or 0)
        return (3600.0 * hours + 60 * minutes) * (-1 if text[0] == "-" else 1)

    coded = zones.dictionary_encode()
    distinct_s = np.array(list(map(read, coded.dictionary.to_pylist())), dtype=np.float64)
    return np.asarray(distinct_s[coded.indices.to_numpy()])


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
        np.where(is_valid & has_date, _read_offsets_s(fields["zone"]), np.nan)[coded.codes],  # 8:00-12:00 has no zone
    )


def list_zones(times: Times) -> list[int]:
    """Return the offsets from UTC that the cells name, in seconds, the most frequent first."""
    offsets_s, counts = np.unique(times.offsets_s[~np.isnan(times.offsets_s)], return_counts=True)
    return [int(x) for x in offsets_s[np.argsort(-counts, kind="stable")]]


def place_times(times: Times, zones_s: Sequence[int]) -> PlacedTimes:
    """Return the times for a model whose training file had these `list_zones`.

    Moments are on the clock of the first zone, and so is a cell that names none. A cell's own clock is its local one if
    training had its zone, or had it in another season. Any other zone is only another way to write the moment.
    """
    if not zones_s:
        return PlacedTimes(times.seconds, times.seconds)
    moments = times.seconds + np.nan_to_num(zones_s[0] - times.offsets_s)
    seasonal_s = [zone + shift for zone in zones_s if zone for shift in (-3600, 3600) if zone + shift]
    return PlacedTimes(moments, np.where(np.isin(times.offsets_s, [*zones_s, *seasonal_s]), times.seconds, moments))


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


class DateColumn(NamedTuple):
    """A column's times, and the ``notation`` by which other files are read; or why it is no input."""

    times: Times
    notation: dict[str, Any]
    remark: str = ""
    problem: str = ""
    warning: str = ""

    def place(self) -> PlacedTimes:
        """Return the times in the zones of the notation."""
        return place_times(self.times, self.notation.get("zones_s", ()))


def infer_times(name: str, cells: Cells, options: FileOptions, earlier: Mapping[str, Any]) -> DateColumn | None:
    """Read a column as dates or times; None if it has none. ``earlier``: its notation in a model's training file."""
    day_first = earlier.get("day_first") if options.day_first is None else options.day_first
    if options.version < 3:
        return _infer_by_version_2(cells, day_first) if options.version == 2 else None
    if not _may_have_times(name, cells):
        return None
    times = read_times(cells, day_first)
    invalid = list_words(cells).count(np.flatnonzero(times.is_invalid))
    if times.is_ambiguous and 2 * sum(n for cell, n in invalid.items() if is_date(cell)) > invalid.total():
        example = next(filter(is_date, invalid))
        cause = f"nothing shows whether {example} has the day first" if day_first is None else "it has the other order"
        warning = f"column {name} is not read, since {cause}: {format_option_hint('day_first=True')}, or False"
        return DateColumn(times, {}, problem="dates need day_first=", warning=warning)
    valid = np.isfinite(times.seconds).sum()
    words = sum(count for cell, count in invalid.items() if not is_missing(cell, among_numbers=True))
    if 20 * words > valid and len(list_words(cells).values) <= _MAX_CATEGORIES:  # such as 8:00, 9:00 and closed
        return None
    has_blanks = len(invalid) <= _MAX_BLANKS and len(invalid) < len(np.unique(times.seconds)) / 2
    if not valid or (not has_blanks and 100 * invalid.total() >= valid):
        if invalid.total() >= valid or isinstance(cells, np.ndarray):
            return None
        warning = f"column {name} is not read, since {invalid.total():,} cells are no dates: {format_names(invalid, 3)}"
        return DateColumn(times, {}, problem="dates", warning=warning)
    remarks, warning = [], ""
    if times.day_votes is not None:
        remarks.append(f"the {'day' if times.day_first else 'month'} is first")
    last_year = options.last_year or earlier.get("last_year") or _choose_last_year(times)
    if len(short := times.short_years):
        times = read_times(cells, day_first, last_year=last_year)
        remarks.append("its years have two digits (last_year= names their century)")
        if times.day_first and short[0] >= 1 and 28 <= short[-1] <= 31 and len(short) >= 20:
            warning = f"column {name} is read with the year last. If it is first, write it with four digits"
    if invalid:
        remarks.append(f"read as missing: {format_names(invalid, 3)}")
    notation = {"day_first": times.day_first, "last_year": last_year, "blanks": sorted(invalid) * has_blanks}
    if options.version >= 5 and (zones_s := earlier.get("zones_s") or list_zones(times)):
        notation["zones_s"] = zones_s
        remarks.insert(0, f"in UTC{zones_s[0] / 3600:+g}")
    return DateColumn(times, notation, "".join(f"; {x}" for x in remarks), warning=warning)


def _may_have_times(name: str, cells: Cells) -> bool:
    """Return whether cells from all over the column look like dates, before all are read."""
    rows = np.arange(0, len(cells), max(len(cells) // _SAMPLED_CELLS, 1))
    if isinstance(cells, np.ndarray):
        if not (cells[rows] > 1e7).any() or (ID_NAME.fullmatch(name) and not DATE_NAME.search(name)):
            return False
        seconds = read_times(cells[rows], None).seconds
        days = np.unique(seconds[~np.isnan(seconds)]) / DAY_S
        return len(days) > 0 and bool(DATE_NAME.search(name) or (len(days) >= 10 and np.ptp(days) > 31))
    words = sorted({cell for cell in cells.array.take(rows).to_pylist() if not is_missing(cell, among_numbers=True)})
    if 2 * count_usual_forms(words) >= len(words):
        return True
    return bool(np.isfinite(read_times(TextColumn.from_texts(words), None).seconds).mean() >= 0.5)


def _choose_last_year(times: Times) -> int:
    """Return the end of the hundred years that have a column's dates in their middle."""
    if not len(short := times.short_years):
        first, last = (1970 + int(f(times.seconds) // (365.2425 * DAY_S)) for f in (np.nanmin, np.nanmax))
        return min(max((first + last) // 2 + 50, last), DEFAULT_LAST_YEAR + 31)
    gaps = np.diff(short, append=short[0] + 100)
    if gaps.max() == 1:
        return _LATEST_MIDDLE
    end = int(short[gaps.argmax()] + (gaps.max() - 1) // 2)
    return _LATEST_MIDDLE + 50 - (_LATEST_MIDDLE + 50 - end) % 100


def _infer_by_version_2(cells: Cells, day_first: bool | None) -> DateColumn | None:
    if not isinstance(cells, TextColumn):
        return None
    head = [cell for cell in cells.array[:_SAMPLED_CELLS].to_pylist() if not is_missing(cell)]
    if count_usual_forms(head) < len(head):
        return None
    times = read_times(cells, day_first, has_other_forms=False)
    if times.is_ambiguous and all(is_missing(cell) or is_date(cell) for cell in cells.words.values):
        return DateColumn(times, {}, problem="dates need day_first=")
    if 100 * times.is_invalid.sum() >= np.isfinite(times.seconds).sum():
        return None
    return DateColumn(times, {"day_first": times.day_first})
