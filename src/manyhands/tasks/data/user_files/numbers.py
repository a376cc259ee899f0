"""Find the columns of a table that hold numbers, and read them with their decimal mark and unit."""

import contextlib
import dataclasses
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from manyhands.tasks.data.user_files.cells import ID_NAME, MISSING_AMONG_NUMBERS, is_missing, is_same_unit, parse_number
from manyhands.tasks.data.user_files.options import VERSION, UnreadableFile, format_names, format_option_hint
from manyhands.tasks.data.user_files.raw_table import Cells, RawTable, TextColumn, iter_bytes, map_on_threads

#: A column of words with more different values than this, most of which do not repeat, holds no categories.
MAX_RARE_WORDS = 20
#: Fewer codes than this among numbers are taken for typing errors.
MIN_CODES = 3
#: Such as C536379, A/5 21171, 85123A or 12345-6789; neither ``about 5000`` nor ``5000 EUR``.
_CODE = re.compile(r"[A-Z].*\d{3}.*|\d{4,}(?:[A-Z]|[-/]\w).*")
#: A word makes such a cell an amount, as in ``About 5000`` or ``1200/month``.
_WORD = re.compile(r"[a-z]{2}|[A-Z][a-z]\b")
#: So does a space, as in ``USD 5000``, unless this share of the column is odd, as among tickets such as ``PC 17599``.
_MIN_SPACED_SHARE = 0.05
_RANGE = re.compile(r"([1-9]\d*)-([1-9]\d*)")
#: Letters that may stand for thousands, millions and so on.
_MULTIPLES = frozenset("KMBGT")
_AS_MISSING = "bad_cells='missing'"
#: The maximum number of columns for which a message gives an example.
_MAX_EXAMPLES = 8
#: A point that cannot separate thousands: other than three digits follow it, or other than one to three precede it.
_UNAMBIGUOUS = r"\.(?:\d{0,2}$|\d{4}|\d{0,2}[eE])|^[-+]?(?:0\d*|\d{4,})?\."
#: The number of first cells that are tried before all are read; they usually show what a column is not.
_HEAD_CELLS = 100

#: A column's values for each decimal mark that all its cells allow.
Readings = dict[str, NDArray[np.float64]]


class ParsedColumns(NamedTuple):
    """The columns of a table, with the decimal marks and units of those that hold numbers."""

    columns: dict[str, Cells]
    marks: dict[str, str]
    units: dict[str, str]
    #: How many cells of each column could not be read, and count as missing.
    blanked: Mapping[str, int] = {}


class _ColumnReading(NamedTuple):
    """A column's values and unit, with no values if it does not hold numbers; or its first cell that cannot be read."""

    values: Readings
    unit: str = ""
    problem: str = ""


def parse_columns(
    table: RawTable,
    decimal: str | None,
    categorical: Sequence[str] = (),
    ignored: Sequence[str] = (),
    *,
    expected_marks: Mapping[str, str] | None = None,
    numeric: Sequence[str] = (),
    target: str | None = None,
    blanks_bad_cells: bool = False,
    version: int = VERSION,
) -> ParsedColumns:
    """Convert the columns of numbers to arrays, in which NaN is a missing value.

    ``1,234`` and ``1.234`` are read with the ``expected_marks`` of the columns if no number contradicts those, else
    with the decimal mark that the table's other numbers have. Raises `UnreadableFile` if that does not decide, and for
    a word among numbers. Columns that are known to be ``numeric`` have passed `blank_unreadable_numbers`.
    """
    columns = {name: cells for name, cells in table.columns.items() if name not in ignored}
    names = [name for name in columns if name not in categorical]
    numbers = map_on_threads(lambda x: _read_numbers(table, x, decimal, version, is_known=x in numeric), names)
    found, blanked = dict(zip(names, numbers, strict=True)), {}
    for name, column in found.items() if blanks_bad_cells else ():
        if column.problem:
            cells, errors = blank_unreadable_numbers(table, name, None)
            table = dataclasses.replace(table, columns={**table.columns, name: cells})
            found[name], blanked[name] = _read_numbers(table, name, decimal, version, is_known=True), len(errors)
    if problems := {name: column.problem for name, column in found.items() if column.problem}:
        raise UnreadableFile(_describe_bad_cells(problems, target))
    readings = {name: column.values for name, column in found.items()}
    marks = {next(iter(reading)) for reading in readings.values() if len(reading) == 1}
    expected = {name: mark for name, mark in (expected_marks or {}).items() if readings.get(name)}
    if all(mark in readings[name] for name, mark in expected.items()):
        readings |= {name: {mark: readings[name][mark]} for name, mark in expected.items()}
    column_marks = {}
    for name, reading in readings.items():
        if not reading:
            continue
        values = next(iter(reading.values()))
        differs = np.flatnonzero((values != reading.get(",", values)) & ~np.isnan(values))
        if len(differs) and len(marks) == 1:
            values = reading[next(iter(marks))]
        elif len(differs) and (marks or not _has_decimal_points(table, name, differs[0])):
            raise UnreadableFile(
                f"{table.locate(name, differs[0])}, which may have a decimal mark or a thousands separator. Name "
                f"the decimal mark, ',' or '.': {format_option_hint('decimal=' + repr(','))}."
            )
        columns[name] = values
        if len(reading) == 1 or len(marks) == 1 or len(differs):
            column_marks[name] = next(iter(marks if len(marks) == 1 and len(reading) > 1 else reading))
    return ParsedColumns(columns, column_marks, {name: x.unit for name, x in found.items() if x.values}, blanked)


def _describe_bad_cells(problems: Mapping[str, str], target: str | None) -> str:
    names = list(problems)
    text = "; ".join(problems[name] for name in names[:_MAX_EXAMPLES])
    if others := names[_MAX_EXAMPLES:]:
        text += f"; further columns with such cells: {format_names(others, len(others))}"
    text += f". Correct or empty such cells, or read them as missing: {format_option_hint(_AS_MISSING)}."
    return text if target in names else f"{text} In its place, categorical={names!r} or ignore={names!r} also work."


def blank_unreadable_numbers(table: RawTable, name: str, unit: str | None) -> tuple[Cells, dict[int, str]]:
    """Empty the cells that are no finite numbers in a model's ``unit``; also return the reason for each such row.

    A bare number is taken to have that unit, but 0.5 may be 50 %. Without a unit, the most frequent one counts.
    """
    cells = table.columns[name]
    bare = f"but the model was trained on numbers {f'in {unit}' if unit else 'without a unit'}. Convert the column."
    values = cells if isinstance(cells, np.ndarray) else next(iter(read_plain_numbers(cells).values()), None)
    if values is not None:
        is_bad = np.isinf(values) | (unit == "%" and np.nan_to_num(values) != 0)
        reasons = {row: "which is infinite." if np.isinf(values[row]) else bare for row in np.flatnonzero(is_bad)}
    else:
        assert isinstance(cells, TextColumn)
        counts = {cell: n for cell, n in cells.words.count().items() if not is_missing(cell, among_numbers=True)}
        parsed = {cell: parse_number(cell) for cell in counts}
        units, marks = Counter[str](), Counter[str]()
        for cell, number in parsed.items():
            if number is not None:
                units[number.unit] += counts[cell]
                marks.update(dict.fromkeys(number.values, counts[cell]))
        mark = max(".,", key=marks.__getitem__)
        if unit is None:
            unit, bare = max(units, key=units.__getitem__, default=""), "whose other numbers have another unit."
        problems = {}
        for cell, number in parsed.items():
            if number is None:
                problems[cell] = "which must hold numbers."
            elif mark not in number.values:
                problems[cell] = "whose decimal mark is another."
            elif np.isinf(number.values[mark]):
                problems[cell] = "which is infinite."
            elif not is_same_unit(number.unit, unit) and (number.unit or unit == "%") and number.values[mark]:
                problems[cell] = bare
        is_bad = cells.words.look_up(problems.__contains__, bool)
        reasons = {row: problems[cells.words.values[cells.words.codes[row]]] for row in np.flatnonzero(is_bad)}
    errors = {int(row): f"{table.locate(name, row)}, {reason}" for row, reason in reasons.items()}
    if not errors:
        return cells, errors
    if isinstance(cells, np.ndarray):
        return np.where(is_bad, np.nan, cells), errors
    return TextColumn(pc.if_else(pa.chunked_array([is_bad]), "", cells.array)), errors


def _has_decimal_points(table: RawTable, name: str, row: Any) -> bool:
    """Return whether the ``1.234`` in a row can be taken for a fraction without evidence from other numbers."""
    cells = table.columns[name]
    assert isinstance(cells, TextColumn)
    if table.separator == ";" or "," in cells[row]:
        return False
    # Not beside a 999.
    return table.separator == "," or all("." in cell or is_missing(cell) for cell in cells.words.values)


def read_plain_numbers(cells: TextColumn) -> Readings:
    """Read a column without units or thousands separators in compiled code; return nothing for any other."""
    array = cells.array
    mark = "," if _has_character(array, ",") and not _has_character(array, ".") else "."
    array = pc.replace_substring(array, ",", ".") if mark == "," else array
    values = None if _cast(array[:_HEAD_CELLS]) is None else _cast(array)
    if values is None or np.isnan(values).all():
        return {}
    if not _has_character(array, "."):
        return dict.fromkeys(".,", values)
    for part in (array[:_HEAD_CELLS], array):
        if pc.any(pc.match_substring_regex(part, _UNAMBIGUOUS).filter(~np.isnan(values[: len(part)]))).as_py():
            return {mark: values}
    return {}


def _has_character(array: Any, character: str) -> bool:
    return any(ord(character) in part for part in iter_bytes(array))


def _cast(array: Any) -> Any:
    """Convert strings to an array of floats, with NaN for missing ones; None if a cell is neither."""
    with contextlib.suppress(pa.ArrowInvalid):
        return array.cast(pa.float64()).to_numpy()
    is_absent = pc.is_in(pc.ascii_lower(array), pa.array(MISSING_AMONG_NUMBERS))
    with contextlib.suppress(pa.ArrowInvalid):
        return pc.if_else(is_absent, "nan", array).cast(pa.float64()).to_numpy()
    return None


def _is_range(cell: str) -> bool:
    return (match := _RANGE.fullmatch(cell)) is not None and int(match[1]) < int(match[2]) <= 4 * int(match[1])


def _are_places(units: Counter[str]) -> bool:
    """Return whether the endings of numbers are no units: those of seats such as 12A, or of 1st, 2nd and 3rd."""
    endings = set(units) - {""}
    are_letters = all(len(x) == 1 and x.isalpha() for x in endings) and not {x.upper() for x in endings} <= _MULTIPLES
    is_mixed = len(endings) > 1 and 10 * max(units.values()) < 9 * units.total()
    are_capitals = all(map(str.isupper, endings)) or {"a", "b"} <= endings
    return is_mixed and ((are_letters and are_capitals) or endings <= {"st", "nd", "rd", "th"})


def _are_labels(name: str, counts: Mapping[str, int], odd: Sequence[str], version: int) -> bool:
    """Return whether the ``odd`` cells among numbers make a column one of codes or categories, such as 1, 2 and 3+."""
    is_few = len(counts) <= MAX_RARE_WORDS and all(counts[cell] > 1 for cell in odd)
    codes = [cell for cell in odd if _CODE.fullmatch(cell) and (version < 4 or not _is_range(cell))]
    if version >= 5:
        are_rare = sum(counts[cell] for cell in odd) < _MIN_SPACED_SHARE * sum(counts.values())
        codes = [cell for cell in codes if not _WORD.search(cell) and not (are_rare and " " in cell)]
    has_codes = len(codes) >= MIN_CODES
    return bool(ID_NAME.fullmatch(name)) or is_few or (has_codes and all(map(str.isdigit, counts.keys() - set(odd))))


def _read_numbers(table: RawTable, name: str, decimal: str | None, version: int, *, is_known: bool) -> _ColumnReading:
    """Read a column, which surely holds numbers if it ``is_known``."""
    cells = table.columns[name]
    if isinstance(cells, np.ndarray):
        column = _ColumnReading(dict.fromkeys(".,", cells))
    elif plain := {mark: values for mark, values in read_plain_numbers(cells).items() if decimal in (None, mark)}:
        column = _ColumnReading(plain)
    else:
        column = _read_written_numbers(table, name, decimal, version, is_known=is_known)
    if (is_infinite := np.isinf(next(iter(column.values.values()), np.zeros(1)))).any():
        return _ColumnReading({}, problem=f"{table.locate(name, int(is_infinite.argmax()))}, which is infinite")
    return column


def _read_written_numbers(
    table: RawTable, name: str, decimal: str | None, version: int, *, is_known: bool
) -> _ColumnReading:
    cells = table.columns[name]
    assert isinstance(cells, TextColumn)
    counts = {cell: n for cell, n in cells.words.count().items() if not is_missing(cell, among_numbers=True)}
    parsed = {cell: parse_number(cell) for cell in counts}
    numbers = {cell: number for cell, number in parsed.items() if number is not None}
    if not numbers:
        return _ColumnReading(dict.fromkeys(".,", np.full(len(cells), np.nan)) if is_known else {})
    units: Counter[str] = Counter()
    for cell, number in numbers.items():
        units[number.unit] += counts[cell]
    unit, with_unit = units.most_common(1)[0]
    is_mostly_numbers = 2 * units.total() > sum(counts[cell] for cell in parsed)
    has_word_as_unit = unit.isalpha() and with_unit < sum(counts[cell] for cell in parsed)  # 1st, 2nd, 3rd
    odd = [cell for cell, n in parsed.items() if n is None or (n.unit != unit and any(n.values.values()))]
    is_words = not is_mostly_numbers or (has_word_as_unit and len(parsed) <= MAX_RARE_WORDS)
    if not is_known and (is_words or (odd and (_are_labels(name, counts, odd, version) or _are_places(units)))):
        return _ColumnReading({})
    marks = set(decimal or ".,")
    for cell, candidate in parsed.items():
        problem = None
        if candidate is None:
            problem = "whose other values are numbers"
        elif not (is_known or is_same_unit(candidate.unit, unit)) and any(candidate.values.values()):
            problem = f"whose other numbers have {f'the unit {unit}' if unit else 'no unit'}"
        elif not (marks := marks & candidate.values.keys()):
            problem = "whose decimal mark is another"
        if problem:
            return _ColumnReading({}, problem=f"{table.locate(name, cells.find(cell))}, {problem}")
    distinct = [
        numbers[cell].values if cell in numbers else dict.fromkeys(marks, np.nan) for cell in cells.words.values
    ]
    readings = {
        mark: np.array([values[mark] for values in distinct])[cells.words.codes] for mark in sorted(marks)[::-1]
    }
    return _ColumnReading(readings, unit)
