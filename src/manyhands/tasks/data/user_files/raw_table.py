"""A table as its file has it: named columns of text, or of numbers if the file has types."""

import functools
import itertools
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from manyhands.errors import shorten
from manyhands.tasks.data.user_files.cells import is_missing, normalize_category, normalize_name
from manyhands.tasks.data.user_files.options import (
    UnreadableFile,
    as_list,
    format_names,
    format_number,
    format_option_hint,
)


@dataclass(frozen=True)
class CodedWords:
    """Repeated texts as their distinct values and a code for each row, so that Python handles each value once."""

    values: list[str]
    codes: NDArray[Any]

    def map(self, function: Callable[[str], str]) -> CodedWords:
        """Apply a function to each row; values with the same result are merged."""
        places: dict[str, int] = {}
        merged = [places.setdefault(function(value), len(places)) for value in self.values]
        is_unmerged = len(places) == len(merged)
        return CodedWords(list(places), self.codes if is_unmerged else np.array(merged)[self.codes])

    def look_up(self, function: Callable[[str], Any], dtype: Any) -> NDArray[Any]:
        """Return a function's value for each row."""
        return np.asarray(np.fromiter(map(function, self.values), dtype, len(self.values)).take(self.codes))

    def count(self, rows: NDArray[np.intp] | slice = slice(None)) -> Counter[str]:
        """Count the values of some rows, in the order of their first occurrence."""
        codes = self.codes[rows]
        counts = np.bincount(codes)
        order = pa.array(codes[:1000]).unique()  # usually all
        if len(order) < np.count_nonzero(counts):
            order = pa.array(codes).unique()
        return Counter({self.values[code]: int(counts[code]) for code in order.to_pylist()})


class TextColumn:
    """The cells of a column in a chunked array of pyarrow, without nulls or surrounding spaces."""

    def __init__(self, array: Any) -> None:
        self.array = array

    @classmethod
    def from_texts(cls, texts: Sequence[str]) -> TextColumn:
        """Return a column with these cells."""
        return cls(pa.chunked_array([texts], pa.string()))

    def __len__(self) -> int:
        return len(self.array)

    def __getitem__(self, row: Any) -> str:
        return str(self.array[int(row)].as_py())

    @functools.cached_property
    def words(self) -> CodedWords:
        """The cells by their distinct values, in the order of first occurrence."""
        chunks = self.array.dictionary_encode().chunks  # they share one dictionary
        return CodedWords(
            chunks[-1].dictionary.to_pylist(), np.concatenate([chunk.indices.to_numpy() for chunk in chunks])
        )

    def find(self, cell: str) -> int:
        """Return the first row that has ``cell``, or -1."""
        return int(self.array.index(cell).as_py())


def map_on_threads(function: Callable[[Any], Any], items: Iterable[Any]) -> list[Any]:
    """Apply a function that spends its time in pyarrow or NumPy to columns or blocks. Errors keep their order."""
    with ThreadPoolExecutor(min(pa.cpu_count(), 8)) as pool:
        return list(pool.map(function, items))


def iter_bytes(array: Any) -> Iterator[NDArray[np.int8]]:
    """Yield the bytes of a chunked array of strings, in parts that are not empty. Those beyond ASCII are negative."""
    for chunk in filter(len, array.chunks):
        _, offsets, data = chunk.buffers()
        bounds = np.frombuffer(offsets, np.int32, len(chunk) + 1, 4 * chunk.offset)
        if bounds[0] < bounds[-1]:
            yield np.frombuffer(data, np.int8)[bounds[0] : bounds[-1]]


Cells = TextColumn | NDArray[np.float64]


@dataclass(frozen=True)
class RawTable:
    """The columns of a table by name: text, or numbers with NaN for missing ones if the file has types."""

    columns: dict[str, Cells]
    lines: NDArray[np.intp]  # of each row in the file, from 1
    notes: list[str]
    separator: str = ""
    has_header: bool = True
    encoding: str | None = None  # if it was named or guessed
    errors: dict[int, str] = field(default_factory=dict)  # why some rows cannot be read
    categorical: Sequence[str] = ()  # the columns that the file declares to hold categories
    originals: dict[str, Any] = field(default_factory=dict)  # the arrays of pyarrow, if the file has types
    sheet: str | None = None  # its title, if one was asked for

    @property
    def row_word(self) -> str:
        """What the numbers in ``lines`` count."""
        return "line" if self.separator else "row"

    def has_column(self, name: str | int, *, by_number: bool = True) -> bool:
        """Return whether `find_column` finds a column."""
        try:
            return bool(self.find_column(name, by_number=by_number))
        except UnreadableFile:
            return False

    def find_columns(self, option: Any) -> list[str]:
        """Return the columns that an option names."""
        return list(map(self.find_column, as_list(option)))

    def copy_texts(self, name: str | int) -> list[str]:
        """Return the cells of a column as texts, with all their digits."""
        cells: Any = self.columns[column := self.find_column(name)]
        array = self.originals[column].cast(pa.string()).fill_null("") if isinstance(cells, np.ndarray) else cells.array
        return list(array.to_pylist())

    def find_column(self, name: str | int, *, by_number: bool = True) -> str:
        """Return the column with this name, in any letter case and spacing, or else with this number from 1."""
        text, names = str(name), list(self.columns)
        matches = [text] if text in names else [n for n in names if normalize_name(n) == normalize_name(text)]
        if len(matches) == 1:
            return matches[0]
        if by_number and not matches and text.isdecimal() and len(text) < 10 and 1 <= int(text) <= len(names):
            return names[int(text) - 1]
        raise UnreadableFile(f"it has {len(matches) or 'no'} columns named {shorten(text)!r}. {self.format_columns()}")

    def format_columns(self) -> str:
        """Return a sentence that lists the columns."""
        if self.has_header:
            return f"Its columns are {format_names(self.columns, 30)}."
        return (
            f"It has no header: line {self.lines[0]} looks like data, so the columns are numbered from 1 to "
            f"{len(self.columns)} (if that line has the names: {format_option_hint('header=True')})."
        )

    def locate(self, name: str, row: Any) -> str:
        """Return the start of a message about one cell."""
        return f"{self.row_word} {self.lines[row]} has {shorten(str(self.columns[name][row]), 40)!r} in column {name}"


def name_columns(columns: Sequence[tuple[str, Cells]]) -> dict[str, Cells]:
    """Return columns by their names. One without a name gets its number, and a repeated name ``.1`` as in pandas."""
    named: dict[str, Cells] = {}
    for number, (written, cells) in enumerate(columns, 1):
        name = written or f"unnamed {number}"
        named[next(x for k in itertools.count() if (x := f"{name}.{k}" if k else name) not in named)] = cells
    return named


def list_words(cells: Cells) -> CodedWords:
    """Return the cells as they are written. Numbers are in ascending order, and a missing one is the empty string."""
    if isinstance(cells, np.ndarray):
        distinct = np.unique(cells)
        return CodedWords(["" if np.isnan(x) else format_number(x) for x in distinct], np.searchsorted(distinct, cells))
    return cells.words


def list_categories(cells: Cells, *, keep_case: bool = False, keeps_words: bool = False) -> CodedWords:
    """Return each cell as a category in its normal form; the empty string for a missing one.

    If it ``keeps_words``, NA and the like are categories too.
    """
    words = list_words(cells)
    if isinstance(cells, np.ndarray):
        return words
    return words.map(lambda x: "" if not keeps_words and is_missing(x) else normalize_category(x, keep_case=keep_case))


def is_alphabet(cells: Cells) -> bool:
    """Return whether a column holds many single characters, among which a and A are meant to differ."""
    distinct = [] if isinstance(cells, np.ndarray) else cells.words.values
    return len(distinct) > 10 and all(len(cell) <= 1 for cell in distinct)


def find_spellings(cells: TextColumn, *, keep_case: bool, keeps_words: bool = False) -> tuple[dict[str, str], str]:
    """Return the most frequent spelling of each category, and a remark on the other spellings, if there are any."""
    spellings = Counter(
        {
            (normalize_category(cell, keep_case=keep_case), cell): count
            for cell, count in cells.words.count().items()
            if cell and (keeps_words or not is_missing(cell))
        }
    )
    usual = dict(pair for pair, _ in reversed(spellings.most_common()))
    merged = [f"{cell} as {usual[category]}" for category, cell in spellings if cell != usual[category]]
    return usual, f"read {format_names(merged, 4)}" if merged else ""
