"""Find the target column of a table, and read it as classes or as the numbers of a regression."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from manyhands.errors import shorten
from manyhands.tasks.data.user_files.cells import ID_NAME, is_missing, normalize_category, normalize_name
from manyhands.tasks.data.user_files.classes import match_classes
from manyhands.tasks.data.user_files.hashes import Hashes, hash_numbers, hash_texts, place_hashes
from manyhands.tasks.data.user_files.numbers import MAX_RARE_WORDS
from manyhands.tasks.data.user_files.options import (
    FileOptions,
    UnreadableFile,
    format_names,
    format_option_hint,
    has_few_integers,
)
from manyhands.tasks.data.user_files.raw_table import (
    Cells,
    RawTable,
    TextColumn,
    find_spellings,
    is_alphabet,
    list_categories,
    list_words,
)
from manyhands.tasks.data.user_files.table_files import TARGET_NAMES

_AS_REGRESSION = format_option_hint("objective='regression'")
_CODE_NAME = re.compile(r"(?i:|.*[ _.-])(?i:code|category|class|label)|.*[a-z](Code|Category|Class|Label)")
#: A number whose digits matter: a float would lose its leading zeros, or its end.
_DIGIT_CODE = re.compile(r"0[0-9]+|[0-9]{16,}")
#: Such as EU and AS, among which NA is no missing value.
_ABBREVIATION = re.compile(r"[A-Z]{2}")


@dataclass(frozen=True)
class TableTarget:
    """The rows of a table that have a target, and its values there: class numbers, or the numbers of a regression."""

    name: str
    rows: NDArray[np.intp]
    values: NDArray[Any]
    classes: list[str] | None
    notes: list[str]
    scale: tuple[float, float] | None = None  # the mean and std of a trained model

    @property
    def groups(self) -> NDArray[np.int64]:
        """The class of each row; the same number for all rows of a regression."""
        return np.zeros(len(self.rows), np.int64) if self.classes is None else self.values

    def compute_hashes(self) -> Hashes:
        """Return the target's part in the hash of each row."""
        if self.classes is None:
            return place_hashes(hash_numbers(self.values), 0)
        return np.asarray(place_hashes(hash_texts(map(normalize_category, self.classes)), 0).take(self.values))

    def encode(self, is_test: NDArray[np.bool_]) -> tuple[NDArray[Any], dict[str, Any], list[str]]:
        """Return class numbers (n,) or standardized numbers (n, 1), their description, and all notes."""
        if self.classes is not None:
            return self.values, {"name": self.name, "classes": self.classes}, self.notes
        train = self.values[~is_test]
        mean, std = self.scale or (float(train.mean()), float(train.std()) or 1.0)
        note = f"target {self.name}: regression; the loss is that of ({self.name} − {mean:.6g}) / {std:.6g}"
        scaled = ((self.values - mean) / std).astype(np.float32)[:, None]
        return scaled, {"name": self.name, "mean": mean, "std": std}, [*self.notes, note]


def find_target_column(table: RawTable, options: FileOptions, known: Mapping[str, Any]) -> str:
    """Return the column that the user named, that of a ``known`` target, or the only one with a usual name."""
    if options.target_column is not None:
        return table.find_column(options.target_column)
    earlier = known.get("target", {}).get("name")
    if earlier is not None and table.has_column(earlier, by_number=not known.get("has_header", True)):
        return table.find_column(earlier)
    usual = [name for name in table.columns if normalize_name(name) in TARGET_NAMES]
    if len(usual) > 1:  # beside a label, y is a coordinate
        usual = [name for name in usual if normalize_name(name) != "y"]
    if len(usual) != 1:
        lack = f"it lacks the column {earlier}; " if earlier else ""
        raise UnreadableFile(
            f"{lack}name the column to predict with --target-column (target_column=). {table.format_columns()}"
        )
    return usual[0]


def has_digit_codes(cells: Cells, options: FileOptions) -> bool:
    """Return whether a target has classes such as 007, which have to stay text."""
    if options.version == 1 or options.objective == "regression" or isinstance(cells, np.ndarray):
        return False
    if not all(cell.isdecimal() or is_missing(cell) for cell in cells.array[:100].to_pylist()):
        return False
    words = [cell for cell in cells.words.values if not is_missing(cell)]
    is_repeated = options.objective is not None or len(words) <= max(MAX_RARE_WORDS, len(cells) // 2)
    return is_repeated and all(map(str.isdecimal, words)) and any(map(_DIGIT_CODE.fullmatch, words))


def _report_skipped(
    table: RawTable, name: str, has_target: NDArray[np.bool_], *, has_classes: bool = True
) -> list[str]:
    if has_target.all():
        return []
    words = list(filter(None, list_words(table.columns[name]).count(np.flatnonzero(~has_target))))
    hint = f" (categorical=[{name!r}] makes {format_names(words, 3)} a class)" if words and has_classes else ""
    return [f"skipped for lack of a target: {table.row_word} {format_names(table.lines[~has_target], 5)}{hint}"]


def _report_classes(name: str, classes: list[str], labels: NDArray[np.int64], remark: str = "") -> str:
    counts = np.bincount(labels, minlength=len(classes))
    sizes = format_names(f"{shorten(n, 25)} ({count:,})" for n, count in zip(classes, counts, strict=True))
    return f"target {name}: {len(classes):,} classes: {sizes}{remark}"


def match_target(table: RawTable, name: str, classes: list[str]) -> TableTarget | None:
    """Read a column as the ``classes`` of a trained model, and new ones. None if it has none of those."""
    words = list_words(table.columns[name])
    counts = words.count()
    found = [word for word, _ in counts.most_common() if word in classes or not is_missing(word)]
    if (matched := match_classes(classes, found)) is None:
        return None
    numbers = dict(zip(found, matched.numbers.tolist(), strict=True))
    labels = words.look_up(lambda word: numbers.get(word, -1), np.int64)
    rows = np.flatnonzero(labels >= 0)
    notes = [*_report_skipped(table, name, labels >= 0), _report_classes(name, matched.names, labels[rows])]
    return TableTarget(name, rows, labels[rows], matched.names, notes + matched.notes)


def take_numbers(
    table: RawTable, name: str, values: NDArray[Any], scale: tuple[float, float] | None = None
) -> TableTarget:
    """Return the target of a regression."""
    rows = np.flatnonzero(has_target := ~np.isnan(values))
    if not len(rows):
        raise UnreadableFile(f"the target column {name} has no values.")
    return TableTarget(
        name, rows, values[rows], None, _report_skipped(table, name, has_target, has_classes=False), scale
    )


def infer_target(table: RawTable, name: str, cells: Cells, options: FileOptions) -> TableTarget:
    """Decide between classification and regression, and drop the rows without a target."""
    keep_case = is_alphabet(cells) or name in table.find_columns(options.keep_case)
    keeps_words = False
    if isinstance(cells, np.ndarray):
        has_target = ~np.isnan(cells)
        distinct: Any = np.unique(cells[has_target])
    else:
        is_abbreviated = all(_ABBREVIATION.fullmatch(cell) for cell in cells.words.values if cell)
        keeps_words = options.version >= 2 and (is_abbreviated or name in table.find_columns(options.categorical))
        categories = list_categories(cells, keep_case=keep_case, keeps_words=keeps_words)
        has_target = categories.look_up(bool, bool)
        distinct = list(filter(None, categories.values))
    rows = np.flatnonzero(has_target)
    if len(distinct) < 2:
        found = f"only the value {format_names(list_categories(cells).count(rows))}" if len(rows) else "no values"
        raise UnreadableFile(f"the target column {name} has {found}; there is nothing to learn.")
    if isinstance(cells, np.ndarray):
        if options.objective == "regression" or not (options.objective or _are_classes(name, cells[rows], options)):
            return take_numbers(table, name, cells)
        categories = list_categories(cells)
        classes = names = list(filter(None, categories.values))
        if options.version >= 2:
            names = _keep_units(table.columns[name], cells, names)
        remark = "" if options.objective or len(classes) == 2 else f". For a number: {_AS_REGRESSION}"
    else:
        if options.objective == "regression":
            raise UnreadableFile(f"{table.locate(name, rows[0])}, and a regression needs numbers.")
        if options.objective is None and len(distinct) > max(MAX_RARE_WORDS, len(rows) // 2):
            raise UnreadableFile(
                f"the target column {name} has {len(distinct):,} different values in {len(rows):,} rows, such as "
                f"{format_names(distinct, 2)}: neither numbers nor classes. Name another with --target-column."
            )
        classes = sorted(distinct)
        usual, merged = find_spellings(cells, keep_case=keep_case, keeps_words=keeps_words)
        names = [usual[category] for category in classes]
        remark = f"; {merged}" if merged else ""
    numbers = {category: number for number, category in enumerate(classes)}
    labels = categories.look_up(lambda category: numbers.get(category, -1), np.int64)[rows]
    notes = [*_report_skipped(table, name, has_target), _report_classes(name, names, labels, remark)]
    return TableTarget(name, rows, labels, names, notes)


def _are_classes(name: str, values: NDArray[Any], options: FileOptions) -> bool:
    """Return whether numbers are classes: a few integers, or many under the name of a label or a code."""
    is_named = normalize_name(name) in ("label", "labels", "class")
    is_named |= options.version >= 2 and bool(ID_NAME.fullmatch(name) or _CODE_NAME.fullmatch(name))
    is_labels = is_named and not (values % 1).any() and 2 * len(np.unique(values)) <= len(values)
    return is_labels or has_few_integers(values)


def _keep_units(written: Cells, values: NDArray[Any], names: list[str]) -> list[str]:
    """Return the names of numeric classes as they are written, if that is more than a number, as in ``5 stars``."""
    if not isinstance(written, TextColumn):
        return names
    first_rows = np.unique(values, return_index=True)[1][: len(names)]
    spellings = [written[row] for row in first_rows]
    return names if all(re.fullmatch(r"[-+−0-9.,eE]+", spelling) for spelling in spellings) else spellings
