"""Read the cells of a column as categories, whose spellings may differ."""

from __future__ import annotations

from collections import Counter

import numpy as np

from manyhands.tasks.data.user_files.cells import is_missing, normalize_category
from manyhands.tasks.data.user_files.options import format_names, format_number
from manyhands.tasks.data.user_files.raw_table import Cells, CodedWords, TextColumn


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
