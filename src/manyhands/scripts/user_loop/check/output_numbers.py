"""Reads the numbers in a line of output, and pairs them with those of a similar line."""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterator
from decimal import Decimal

_NUMBER = re.compile(
    r"(?<![\w.])[-+]?(?:(?<!\d,)[1-9]\d{0,2}(?:,\d{3})+(?:\.\d+)?(?!,?\d)"
    r"|(?:\d+\.\d*|\.?\d+)(?:e[-+]?\d{1,3})?|(?:nan|inf)\b)",
    re.IGNORECASE,
)
_CLOCK_OR_ADDRESS = re.compile(
    r"(?:\d+ days?, )?(?:\d+(?::\d\d)+(?![.\d])(?:,\d{3})?|\d+:\d\d:\d\d\.\d+)|\d{4}-\d\d-\d\d[-_T\d]*|0x[\da-f]+"
)
_UNIT = re.compile(
    r" ?(?:[mµun]?s|secs?|seconds?|minutes?|hours?|[kmg]i?b|\w*/s(?:ec)?|threads?|workers?)\b(?![=:])", re.IGNORECASE
)
_LABEL = re.compile(
    r"(?<![a-z])(?:(?:run)?time|elapsed|eta|took|duration|seconds?|ms|speed|throughput|[fs]ps|mfu|t?flop?s|mem|memory|rss"
    r"|pid|workers|threads|processes|world.size|batch.size)(?![a-z])[\w/]*\W*$",
    re.IGNORECASE,
)
#: Two lines are of one kind if this share of the shorter one's words and signs agree.
MIN_SIMILARITY = 0.6
_PLACE = "\0"


def list_words(text: str) -> list[str]:
    """Return the words and signs of a line, with one sign for any number."""
    return re.findall(r"\w+|\S", _NUMBER.sub(_PLACE, _CLOCK_OR_ADDRESS.sub("", text.replace(_PLACE, ""))))


def has_numbers(text: str) -> bool:
    """Return whether a line has a number, or a time of day."""
    return _NUMBER.search(text) is not None


def are_similar(first: str, second: str) -> bool:
    """Return whether two lines differ only in some words, such as a mark for the best epoch."""
    words = list_words(first), list_words(second)
    common = sum(size for *_, size in difflib.SequenceMatcher(None, *words, False).get_matching_blocks())
    return common >= MIN_SIMILARITY * min(map(len, words))


def pair_numbers(first: str, second: str) -> Iterator[tuple[int, str, str]]:
    """Yield the position of each number in the ``first`` line that has a counterpart, and both.

    >>> list(pair_numbers("epoch 2: 1,838 right", "(best 7) epoch 2: 918 right"))
    [(0, '2', '2'), (1, '1838', '918')]
    """
    words = list_words(first), list_words(second)
    numbers = [
        dict(zip((i for i, word in enumerate(own) if word == _PLACE), enumerate(_read_numbers(text)), strict=False))
        for own, text in zip(words, (first, second), strict=True)
    ]
    is_same = words[0] == words[1]
    blocks = [(0, 0, len(words[0]))] if is_same else difflib.SequenceMatcher(None, *words, False).get_matching_blocks()
    for own, other, size in blocks:
        for offset in range(size):
            if own + offset in numbers[0] and other + offset in numbers[1]:
                (position, x), (_, y) = numbers[0][own + offset], numbers[1][other + offset]
                yield from [(position, x, y)] if x and y else []


def _read_numbers(text: str) -> Iterator[str]:
    """Yield the numbers in a line as they are written; an empty text for one whose unit or label excuses it."""
    text, start = _CLOCK_OR_ADDRESS.sub("", text), 0
    for match in _NUMBER.finditer(text):
        unit = _UNIT.match(text, match.end())
        yield "" if unit or _LABEL.search(text[start : match.start()]) else match[0].replace(",", "")
        start = (unit or match).end()


def get_last_digit(number: str) -> float:
    """Return by how much the rounding for print may have changed a number. Whole numbers count as exact.

    >>> get_last_digit("0.25"), get_last_digit("25"), get_last_digit("2.5e3")
    (0.01, 0.0, 100.0)
    """
    exponent = Decimal(number).as_tuple().exponent
    return float(f"1e{exponent}") if isinstance(exponent, int) and not number.lstrip("+-").isdecimal() else 0.0
