"""Infer what each column of a table holds, and encode the rows as numbers with statistics of the training rows.

    number     (x − mean) / std, and 0 if missing; a second feature marks missing values, if training rows have any
    category   one-hot; all zeros if missing, rare or not seen in training
    left out   identifiers, row numbers, dates, free text, and constant or empty columns

Nothing here imports torch.
"""

from __future__ import annotations

import itertools
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from manyhands._internal.number_checks import check_memory
from manyhands.data.user_files.cells import is_date, is_missing, normalize_category, normalize_name, parse_number
from manyhands.data.user_files.options import (
    FileOptions,
    UnreadableFile,
    as_list,
    choose_test_samples,
    format_names,
    format_number,
    format_option_hint,
    has_few_integers,
)
from manyhands.data.user_files.table_files import TARGET_NAMES, Cells, RawTable
from manyhands.errors import shorten

#: The most frequent categories of a column get a feature each.
MAX_CATEGORIES = 100
#: A column of words with more different values than this, most of which do not repeat, holds no categories.
MAX_RARE_WORDS = 20
_ID_NAME = re.compile(r"(?i:|.*[ _.-])(?i:id|uuid)|.*[a-z](Id|ID)")
_DATE_NAME = re.compile(r"(?i:(?<![a-z])dat(e|um)(?![a-z]))|[a-z]Date")
_INDEX_NAME = re.compile(r"unnamed:?\d+|index(level\d+)?|idx|row(names?|number)?|no|nr|#")
_UNAMBIGUOUS = re.compile(r"(?![-+]?[1-9]\d{0,2}\.\d{3}$).*\.")  # a point that cannot separate thousands


@dataclass(frozen=True)
class TableTarget:
    """The rows of a table that have a target, their encoded targets, and which of them are for testing."""

    rows: NDArray[np.intp]
    values: NDArray[Any]  # class numbers (n,), or standardized numbers (n, 1)
    is_test: NDArray[np.bool_]
    description: dict[str, Any]  # the column's name, and its classes or its mean and std
    notes: list[str]


def parse_columns(
    table: RawTable,
    decimal: str | None,
    categorical: Sequence[str] = (),
    ignored: Sequence[str] = (),
    *,
    expected_marks: Mapping[str, str] | None = None,
) -> tuple[dict[str, Cells], dict[str, str]]:
    """Convert the columns of numbers to arrays, in which NaN is a missing value; also return their decimal marks.

    ``1,234`` and ``1.234`` are read with the ``expected_marks`` of the columns if no number contradicts those, else
    with the decimal mark that the table's other numbers have. Raises `UnreadableFile` if that does not decide, and for
    a word among numbers.
    """
    columns = {name: cells for name, cells in table.columns.items() if name not in ignored}
    readings = {name: _read_numbers(table, name, decimal) for name in columns if name not in categorical}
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
                f"{_locate(table, name, differs[0])}, which may have a decimal mark or a thousands separator. Name "
                f"the decimal mark, ',' or '.': {format_option_hint('decimal=' + repr(','))}."
            )
        if np.isinf(values).any():
            row = int(np.isinf(values).argmax())
            raise UnreadableFile(f"{_locate(table, name, row)}, which is infinite. Replace it, or empty the cell.")
        columns[name] = values
        if len(reading) == 1 or len(marks) == 1 or len(differs):
            column_marks[name] = next(iter(marks if len(marks) == 1 and len(reading) > 1 else reading))
    return columns, column_marks


def _has_decimal_points(table: RawTable, name: str, row: Any) -> bool:
    """Return whether the ``1.234`` in a row can be taken for a fraction without evidence from other numbers."""
    cells = table.columns[name]
    if table.separator == ";" or "," in cells[row]:
        return False
    return table.separator == "," or all("." in cell or is_missing(cell) for cell in cells)  # not beside a 999


def _locate(table: RawTable, name: str, row: Any) -> str:
    place = f"{'line' if table.separator else 'row'} {table.lines[row]}"
    return f"{place} has {shorten(str(table.columns[name][row]), 40)!r} in column {name}"


def _read_numbers(table: RawTable, name: str, decimal: str | None) -> dict[str, NDArray[np.float64]]:
    """Return a column's values for each decimal mark that all its cells allow; nothing if it does not hold numbers."""
    cells = table.columns[name]
    if isinstance(cells, np.ndarray):
        return dict.fromkeys(".,", cells)
    distinct = dict.fromkeys(cells)
    if decimal != "," and any(map(_UNAMBIGUOUS.match, distinct)) and "_" not in "".join(distinct):
        try:  # the usual column of measurements, which is too slow to parse cell by cell
            return {".": np.array([cell or "nan" for cell in cells], dtype=np.float64)}
        except ValueError:
            pass
    parsed = {cell: parse_number(cell) for cell in distinct if not is_missing(cell, among_numbers=True)}
    numbers = {cell: number for cell, number in parsed.items() if number is not None}
    if not numbers:
        return {}
    counts = Counter(cells)
    units: Counter[str] = Counter()
    for cell, number in numbers.items():
        units[number.unit] += counts[cell]
    unit, with_unit = units.most_common(1)[0]
    is_mostly_numbers = 2 * units.total() > sum(counts[cell] for cell in parsed)
    has_word_as_unit = unit.isalpha() and with_unit < sum(counts[cell] for cell in parsed)  # 1st, 2nd, 3rd
    if not is_mostly_numbers or (has_word_as_unit and len(parsed) <= MAX_RARE_WORDS):
        return {}
    marks = set(decimal or ".,")
    for cell, candidate in parsed.items():
        problem = None
        if candidate is None:
            problem = "whose other values are numbers"
        elif candidate.unit != unit and any(candidate.values.values()):
            problem = f"whose other numbers have {f'the unit {unit}' if unit else 'no unit'}"
        elif not (marks := marks & candidate.values.keys()):
            problem = "whose decimal mark is another"
        if problem:
            raise UnreadableFile(
                f"{_locate(table, name, cells.index(cell))}, {problem}. Correct or empty the cell, or give "
                f"{format_option_hint(f'categorical=[{name!r}]')}, or ignore=[{name!r}]."
            )
    lookups = {mark: {cell: number.values[mark] for cell, number in numbers.items()} for mark in ".," if mark in marks}
    readings: dict[str, NDArray[np.float64]] = {}
    for mark, lookup in lookups.items():
        is_same = "." in readings and lookup == lookups["."]
        values = map(lookup.get, cells, itertools.repeat(np.nan))
        readings[mark] = readings["."] if is_same else np.fromiter(values, np.float64, len(cells))
    return readings


def _list_categories(cells: Cells, *, keep_case: bool = False) -> list[str]:
    """Return each cell as a category in its normal form; the empty string for a missing one."""
    if isinstance(cells, np.ndarray):
        return ["" if np.isnan(value) else format_number(value) for value in cells]
    forms = {cell: "" if is_missing(cell) else normalize_category(cell, keep_case=keep_case) for cell in set(cells)}
    return [forms[cell] for cell in cells]


def _is_alphabet(cells: Cells) -> bool:
    """Return whether a column holds many single characters, among which a and A are meant to differ."""
    distinct = set() if isinstance(cells, np.ndarray) else set(cells)
    return len(distinct) > 10 and all(len(cell) <= 1 for cell in distinct)


def _list_cased_columns(table: RawTable, options: FileOptions) -> list[str]:
    return [*map(table.find_column, as_list(options.keep_case))]


def _find_spellings(categories: Sequence[str], cells: Sequence[str]) -> tuple[dict[str, str], str]:
    """Return the most frequent spelling of each category, and a remark on the other spellings, if there are any."""
    spellings = Counter((category, cell) for category, cell in zip(categories, cells, strict=True) if category)
    usual = dict(pair for pair, _ in reversed(spellings.most_common()))
    merged = [f"{cell} as {usual[category]}" for category, cell in spellings if cell != usual[category]]
    return usual, f"read {format_names(merged, 4)}" if merged else ""


def _take_rows(cells: Cells, rows: NDArray[np.intp]) -> Cells:
    return cells[rows] if isinstance(cells, np.ndarray) else [cells[row] for row in rows.tolist()]


def find_target_column(table: RawTable, options: FileOptions) -> str:
    """Return the column that the user named, or the only one with a usual name for a target."""
    if options.target_column is not None:
        return table.find_column(options.target_column)
    usual = [name for name in table.columns if normalize_name(name) in TARGET_NAMES]
    if len(usual) > 1:  # beside a label, y is a coordinate
        usual = [name for name in usual if normalize_name(name) != "y"]
    if len(usual) != 1:
        raise UnreadableFile(
            f"name the column to predict with --target-column (target_column=). {table.format_columns()}"
        )
    return usual[0]


def encode_target(table: RawTable, name: str, cells: Cells, options: FileOptions) -> TableTarget:
    """Decide between classification and regression, drop the rows without a target, and choose the test rows."""
    categories = _list_categories(cells, keep_case=_is_alphabet(cells) or name in _list_cased_columns(table, options))
    rows = np.flatnonzero([bool(category) for category in categories])
    counts = Counter(filter(None, categories))
    if len(counts) < 2:
        found = f"only the value {format_names(counts)}" if counts else "no values"
        raise UnreadableFile(f"the target column {name} has {found}; there is nothing to learn.")
    notes = []
    if len(rows) < len(cells):
        lines = format_names((line for line, category in zip(table.lines, categories, strict=True) if not category), 5)
        notes.append(f"skipped for lack of a target: {'line' if table.separator else 'row'} {lines}")
    if isinstance(cells, np.ndarray):
        values = cells[rows]
        is_labels = normalize_name(name) in ("label", "labels", "class") and not (values % 1).any()
        is_classes = has_few_integers(values) or (is_labels and 2 * len(counts) <= len(rows))
        if options.objective == "regression" or (options.objective is None and not is_classes):
            is_test = choose_test_samples(np.zeros(len(rows)), options.test_fraction)
            mean, std = float(values[~is_test].mean()), float(values[~is_test].std()) or 1.0
            notes.append(f"target {name}: regression; loss and metrics are of ({name} − {mean:.6g}) / {std:.6g}")
            scaled = ((values - mean) / std).astype(np.float32)[:, None]
            return TableTarget(rows, scaled, is_test, {"name": name, "mean": mean, "std": std}, notes)
        classes = names = sorted(counts, key=float)
        remark = "" if options.objective or len(classes) == 2 else " (or give objective='regression')"
    else:
        if options.objective == "regression":
            raise UnreadableFile(f"{_locate(table, name, rows[0])}, and a regression needs numbers.")
        if options.objective is None and len(counts) > max(MAX_RARE_WORDS, len(rows) // 2):
            raise UnreadableFile(
                f"the target column {name} has {len(counts):,} different values in {len(rows):,} rows, such as "
                f"{format_names(counts, 2)}: neither numbers nor classes. Name another with --target-column."
            )
        classes = sorted(counts)
        usual, merged = _find_spellings(categories, cells)
        names = [usual[category] for category in classes]
        remark = f"; {merged}" if merged else ""
    numbers = {category: number for number, category in enumerate(classes)}
    labels = np.array([numbers[category] for category in categories if category], dtype=np.int64)
    sizes = format_names(f"{shorten(n, 25)} ({counts[c]:,})" for n, c in zip(names, classes, strict=True))
    notes.append(f"target {name}: {len(classes):,} classes: {sizes}{remark}")
    is_test = choose_test_samples(labels, options.test_fraction)
    return TableTarget(rows, labels, is_test, {"name": name, "classes": names}, notes)


def _find_reason_to_omit(name: str, cells: Cells) -> str | None:
    """Return why a column is no input, if it is not."""
    is_index = _INDEX_NAME.fullmatch(normalize_name(name))
    if isinstance(cells, np.ndarray):
        if _DATE_NAME.search(name) and not ((cells < 10_000) | (cells > 80_000)).any():  # a spreadsheet's day numbers
            return "dates"
        is_named = (is_index or _ID_NAME.fullmatch(name)) and not (cells % 1 > 0).any()
        return "identifiers" if is_named and 2 * len(np.unique(cells)) > len(cells) else None
    words = [cell for cell in cells if not is_missing(cell)]
    distinct = set(words)
    if words and all(map(is_date, distinct)):
        return "dates"
    if len(distinct) > max(MAX_RARE_WORDS, len(words) // 2) or len(distinct) == len(cells) > 4:
        return "identifiers or free text"
    return None


def _is_row_number(cells: Cells) -> bool:
    return isinstance(cells, np.ndarray) and len(cells) >= 10 and cells[0] in (0, 1) and (np.diff(cells) == 1).all()


def describe_inputs(
    columns: Mapping[str, Cells], target: TableTarget, categorical: Sequence[str], cased: Sequence[str] = ()
) -> tuple[list[dict[str, Any]], list[str]]:
    """Return how each input column is encoded, from the training rows alone, and notes for the user."""
    inputs: list[dict[str, Any]] = []
    omitted, missing = {}, {}
    spelling_notes = []
    train_rows = target.rows[~target.is_test]
    for name, cells in columns.items():
        reason = None if name in categorical else _find_reason_to_omit(name, cells)
        if reason or (name not in categorical and len(columns) > 1 and _is_row_number(cells)):
            omitted[name] = reason or "row numbers"
            continue
        train = _take_rows(cells, train_rows)
        entry: dict[str, Any] = {"name": name}
        if isinstance(train, np.ndarray) and name not in categorical and not _ID_NAME.fullmatch(name):
            known = train[~np.isnan(train)]
            is_constant = not len(known) or (len(known) == len(train) and known.min() == known.max())
            missing[name] = int(np.isnan(np.asarray(cells)[target.rows]).sum())
            if not is_constant:
                std = float(known.std()) if known.min() < known.max() else 1.0
                entry |= {"mean": float(known.mean()), "std": std, "marks_missing": len(known) < len(train)}
        else:
            keep_case = _is_alphabet(cells) or name in cased
            if not isinstance(cells, np.ndarray):
                _, merged = _find_spellings(_list_categories(cells, keep_case=keep_case), cells)
                hint = "" if keep_case else f" (keep_case=[{name!r}] keeps the letter case)"
                spelling_notes += [f"column {name}: {merged}{hint}"] if merged else []
            counts = Counter(_list_categories(train, keep_case=keep_case))
            is_constant = len(counts) < 2
            missing[name] = _list_categories(_take_rows(cells, target.rows)).count("")
            del counts[""]
            frequent = sorted(category for category, _ in counts.most_common(MAX_CATEGORIES))
            entry |= {"categories": frequent, "keep_case": keep_case, "is_numeric": isinstance(cells, np.ndarray)}
        if is_constant:
            omitted[name] = "empty" if missing.pop(name) == len(target.rows) else "constant"
        else:
            inputs.append(entry)
    left_out = format_names(f"{shorten(name, 37 - len(why))} ({why})" for name, why in omitted.items())
    if not inputs:
        raise UnreadableFile(
            f"no column is left as an input{f': {left_out}' if omitted else ''}. Text needs a model with a tokenizer, "
            "such as --model hf:NAME."
        )
    lists = {
        "numbers, standardized": format_names(c["name"] for c in inputs if "mean" in c),
        "categories, one-hot": format_names(f"{c['name']} ({len(c['categories'])})" for c in inputs if "mean" not in c),
        "left out": left_out,
        "missing values": format_names(f"{name} ({count:,})" for name, count in missing.items() if count) or "none",
    }
    return inputs, [f"{title}: {names}" for title, names in lists.items() if names] + spelling_notes


def encode_columns(columns: Mapping[str, Cells], inputs: Sequence[Mapping[str, Any]]) -> NDArray[np.float32]:
    """Return the features of all rows, ``(rows, features)``, as `describe_inputs` has described them."""
    widths = [1 + entry["marks_missing"] if "mean" in entry else len(entry["categories"]) for entry in inputs]
    count = len(columns[inputs[0]["name"]])
    check_memory("the table's features", 8 * count * sum(widths), "Leave out columns with ignore=[…].")
    features = np.zeros((count, sum(widths)), dtype=np.float32)
    for entry, block in zip(inputs, np.split(features, np.cumsum(widths)[:-1], axis=1), strict=True):
        cells = columns[entry["name"]]
        if "mean" not in entry:
            places = {category: place for place, category in enumerate(entry["categories"])}
            found = np.array([places.get(c, -1) for c in _list_categories(cells, keep_case=entry["keep_case"])])
            block[found >= 0, found[found >= 0]] = 1
            continue
        if not isinstance(cells, np.ndarray):
            if words := [cell for cell in cells if not is_missing(cell, among_numbers=True)]:
                raise UnreadableFile(f"column {entry['name']} has {format_names(words, 3)}, but must hold numbers.")
            cells = np.full(count, np.nan)
        block[:, 0] = np.nan_to_num((cells - entry["mean"]) / entry["std"])
        if entry["marks_missing"]:
            block[:, 1] = np.isnan(cells)
    return features


def encode_table(table: RawTable, options: FileOptions) -> tuple[NDArray[np.float32], TableTarget, dict[str, Any]]:
    """Return the features of the rows that have a target, those targets with all notes, and the encoding."""
    name = find_target_column(table, options)
    categorical, ignored = ([*map(table.find_column, as_list(o))] for o in (options.categorical, options.ignore))
    if name in ignored:
        raise UnreadableFile(f"the target column {name} is among those to ignore.")
    columns, marks = parse_columns(table, options.decimal, categorical, ignored)
    target = encode_target(table, name, columns.pop(name), options)
    inputs, notes = describe_inputs(columns, target, categorical, _list_cased_columns(table, options))
    target.notes.extend(notes)
    notation = {"encoding": table.encoding, "separator": table.separator, "decimal": marks}
    return encode_columns(columns, inputs)[target.rows], target, {"inputs": inputs, "notation": notation}
