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
from manyhands.data.user_files.cells import (
    ID_NAME,
    is_date,
    is_missing,
    normalize_category,
    normalize_name,
)
from manyhands.data.user_files.numbers import MAX_RARE_WORDS, parse_columns
from manyhands.data.user_files.options import (
    FileOptions,
    UnreadableFile,
    as_list,
    choose_test_samples,
    format_names,
    format_number,
    has_few_integers,
)
from manyhands.data.user_files.raw_table import Cells, CodedWords, RawTable, TextColumn, map_on_threads
from manyhands.data.user_files.table_files import TARGET_NAMES
from manyhands.errors import shorten

#: The most frequent categories of a column get a feature each.
MAX_CATEGORIES = 100
#: Features are computed for blocks of rows of about this size, which stay in the cache.
_BLOCK_B = 2**21
_DATE_NAME = re.compile(r"(?i:(?<![a-z])dat(e|um)(?![a-z]))|[a-z]Date")
_INDEX_NAME = re.compile(r"unnamed:?\d+|index(level\d+)?|idx|row(names?|number)?|no|nr|#")


@dataclass(frozen=True)
class TableTarget:
    """The rows of a table that have a target, their encoded targets, and which of them are for testing."""

    rows: NDArray[np.intp]
    values: NDArray[Any]  # class numbers (n,), or standardized numbers (n, 1)
    is_test: NDArray[np.bool_]
    description: dict[str, Any]  # the column's name, and its classes or its mean and std
    notes: list[str]


def _list_categories(cells: Cells, *, keep_case: bool = False) -> CodedWords:
    """Return each cell as a category in its normal form; the empty string for a missing one."""
    if isinstance(cells, np.ndarray):
        distinct = np.unique(cells)
        return CodedWords(["" if np.isnan(x) else format_number(x) for x in distinct], np.searchsorted(distinct, cells))
    return cells.words.map(lambda cell: "" if is_missing(cell) else normalize_category(cell, keep_case=keep_case))


def _is_alphabet(cells: Cells) -> bool:
    """Return whether a column holds many single characters, among which a and A are meant to differ."""
    distinct = [] if isinstance(cells, np.ndarray) else cells.words.values
    return len(distinct) > 10 and all(len(cell) <= 1 for cell in distinct)


def _list_cased_columns(table: RawTable, options: FileOptions) -> list[str]:
    return [*map(table.find_column, as_list(options.keep_case))]


def _find_spellings(cells: TextColumn, *, keep_case: bool) -> tuple[dict[str, str], str]:
    """Return the most frequent spelling of each category, and a remark on the other spellings, if there are any."""
    spellings = Counter(
        {
            (normalize_category(cell, keep_case=keep_case), cell): count
            for cell, count in cells.words.count().items()
            if not is_missing(cell)
        }
    )
    usual = dict(pair for pair, _ in reversed(spellings.most_common()))
    merged = [f"{cell} as {usual[category]}" for category, cell in spellings if cell != usual[category]]
    return usual, f"read {format_names(merged, 4)}" if merged else ""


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
    keep_case = _is_alphabet(cells) or name in _list_cased_columns(table, options)
    if isinstance(cells, np.ndarray):
        has_target = ~np.isnan(cells)
        distinct: Any = np.unique(cells[has_target])
    else:
        categories = _list_categories(cells, keep_case=keep_case)
        has_target = categories.look_up(bool, bool)
        distinct = list(filter(None, categories.values))
    rows = np.flatnonzero(has_target)
    if len(distinct) < 2:
        found = f"only the value {format_names(_list_categories(cells).count(rows))}" if len(rows) else "no values"
        raise UnreadableFile(f"the target column {name} has {found}; there is nothing to learn.")
    notes = []
    if len(rows) < len(cells):
        lines = format_names(table.lines[~has_target], 5)
        notes.append(f"skipped for lack of a target: {'line' if table.separator else 'row'} {lines}")
    if isinstance(cells, np.ndarray):
        values = cells[rows]
        is_labels = normalize_name(name) in ("label", "labels", "class") and not (values % 1).any()
        is_classes = has_few_integers(values) or (is_labels and 2 * len(distinct) <= len(rows))
        if options.objective == "regression" or (options.objective is None and not is_classes):
            is_test = choose_test_samples(np.zeros(len(rows)), options.test_fraction)
            mean, std = float(values[~is_test].mean()), float(values[~is_test].std()) or 1.0
            notes.append(f"target {name}: regression; loss and metrics are of ({name} − {mean:.6g}) / {std:.6g}")
            scaled = ((values - mean) / std).astype(np.float32)[:, None]
            return TableTarget(rows, scaled, is_test, {"name": name, "mean": mean, "std": std}, notes)
        categories = _list_categories(cells)
        classes = names = list(filter(None, categories.values))
        remark = "" if options.objective or len(classes) == 2 else " (or give objective='regression')"
    else:
        if options.objective == "regression":
            raise UnreadableFile(f"{table.locate(name, rows[0])}, and a regression needs numbers.")
        if options.objective is None and len(distinct) > max(MAX_RARE_WORDS, len(rows) // 2):
            raise UnreadableFile(
                f"the target column {name} has {len(distinct):,} different values in {len(rows):,} rows, such as "
                f"{format_names(distinct, 2)}: neither numbers nor classes. Name another with --target-column."
            )
        classes = sorted(distinct)
        usual, merged = _find_spellings(cells, keep_case=keep_case)
        names = [usual[category] for category in classes]
        remark = f"; {merged}" if merged else ""
    numbers = {category: number for number, category in enumerate(classes)}
    labels = categories.look_up(lambda category: numbers.get(category, -1), np.int64)[rows]
    sizes = format_names(f"{shorten(n, 25)} ({count:,})" for n, count in zip(names, np.bincount(labels), strict=True))
    notes.append(f"target {name}: {len(classes):,} classes: {sizes}{remark}")
    is_test = choose_test_samples(labels, options.test_fraction)
    return TableTarget(rows, labels, is_test, {"name": name, "classes": names}, notes)


def _find_reason_to_omit(name: str, cells: Cells) -> str | None:
    """Return why a column is no input, if it is not."""
    is_index = _INDEX_NAME.fullmatch(normalize_name(name))
    if isinstance(cells, np.ndarray):
        if _DATE_NAME.search(name) and not ((cells < 10_000) | (cells > 80_000)).any():  # a spreadsheet's day numbers
            return "dates"
        is_named = (is_index or ID_NAME.fullmatch(name)) and not (cells % 1 > 0).any()
        return "identifiers" if is_named and 2 * len(np.unique(cells)) > len(cells) else None
    distinct = {cell: count for cell, count in cells.words.count().items() if not is_missing(cell)}
    if distinct and all(map(is_date, distinct)):
        return "dates"
    if len(distinct) > max(MAX_RARE_WORDS, sum(distinct.values()) // 2) or len(distinct) == len(cells) > 4:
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
        entry: dict[str, Any] = {"name": name}
        if isinstance(cells, np.ndarray) and name not in categorical and not ID_NAME.fullmatch(name):
            train = cells.take(train_rows)
            has_gaps = np.isnan(cells).any()
            known = train[~np.isnan(train)] if has_gaps else train
            is_constant = not len(known) or (len(known) == len(train) and known.min() == known.max())
            missing[name] = int(np.isnan(cells[target.rows]).sum()) if has_gaps else 0
            if not is_constant:
                std = float(known.std()) if known.min() < known.max() else 1.0
                entry |= {"mean": float(known.mean()), "std": std, "marks_missing": len(known) < len(train)}
        else:
            keep_case = _is_alphabet(cells) or name in cased
            if not isinstance(cells, np.ndarray):
                _, merged = _find_spellings(cells, keep_case=keep_case)
                hint = "" if keep_case else f" (keep_case=[{name!r}] keeps the letter case)"
                spelling_notes += [f"column {name}: {merged}{hint}"] if merged else []
            categories = _list_categories(cells, keep_case=keep_case)
            counts = categories.count(train_rows)
            is_constant = len(counts) < 2
            missing[name] = categories.count(target.rows)[""] if "" in categories.values else 0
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


def count_features(entry: Mapping[str, Any]) -> int:
    """Return the number of features of a column that `describe_inputs` has described."""
    return int(1 + entry["marks_missing"] if "mean" in entry else len(entry["categories"]))


def _find_places(cells: Cells, entry: Mapping[str, Any]) -> NDArray[np.int16]:
    """Return the number of each cell's category, or -1."""
    places = {category: place for place, category in enumerate(entry["categories"])}
    return _list_categories(cells, keep_case=entry["keep_case"]).look_up(lambda c: places.get(c, -1), np.int16)


def encode_columns(
    columns: Mapping[str, Any], inputs: Sequence[Mapping[str, Any]], rows: NDArray[np.intp]
) -> NDArray[np.float32]:
    """Return the features of ``rows``, ``(rows, features)``, as `describe_inputs` has described them."""
    *starts, width = itertools.accumulate(map(count_features, inputs), initial=0)
    check_memory("the table's features", 8 * len(rows) * width, "Leave out columns with ignore=[…].")
    features = np.zeros((len(rows), width), dtype=np.float32)
    sources = [columns[e["name"]] if "mean" in e else _find_places(columns[e["name"]], e) for e in inputs]
    height = max(_BLOCK_B // (4 * width), 2048)

    def fill(first: int) -> None:
        block = features[first : first + height]
        for entry, source, start in zip(inputs, sources, starts, strict=True):
            values = source.take(rows[first : first + height])
            if "mean" not in entry:
                known = np.flatnonzero(values >= 0)
                block.reshape(-1)[known * width + start + values[known]] = 1
                continue
            is_absent = np.isnan(values)
            values[is_absent] = entry["mean"]
            block[:, start] = (values - entry["mean"]) / entry["std"]
            if entry["marks_missing"]:
                block[:, start + 1] = is_absent

    map_on_threads(fill, range(0, len(rows), height))
    return features


def encode_table(table: RawTable, options: FileOptions) -> tuple[NDArray[np.float32], TableTarget, dict[str, Any]]:
    """Return the features (training rows first, then test rows), the targets with all notes, and the encoding."""
    name = find_target_column(table, options)
    categorical, ignored = ([*map(table.find_column, as_list(o))] for o in (options.categorical, options.ignore))
    if name in ignored:
        raise UnreadableFile(f"the target column {name} is among those to ignore.")
    columns, marks, units = parse_columns(table, options.decimal, categorical, ignored)
    target = encode_target(table, name, columns.pop(name), options)
    inputs, notes = describe_inputs(columns, target, categorical, _list_cased_columns(table, options))
    target.notes.extend(notes)
    rows = np.concatenate([target.rows[~target.is_test], target.rows[target.is_test]])
    return (
        encode_columns(columns, inputs, rows),
        target,
        {"inputs": inputs, "notation": {"decimal": marks, "units": units}},
    )
