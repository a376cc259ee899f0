"""Interpret the cells of a table as people write them: numbers in any convention, missing values, and names."""

import re
import unicodedata
from typing import NamedTuple

_MISSING = {"", "na", "n/a", "n.a.", "nan", "null", "?", "<na>", "\\n", "#n/a", "#nv"}
_MISSING |= {"#div/0!", "#value!", "#ref!", "#num!", "#name?", "#null!"}
#: These may also be the name of a category.
_MISSING_NUMBERS = {"none", "missing", "-", "--", "–", "—", "."}
MISSING_AMONG_NUMBERS = sorted(_MISSING | _MISSING_NUMBERS)
ID_NAME = re.compile(r"(?i:|.*[ _.-])(?i:id|uuid)|.*[a-z](Id|ID)")
_CURRENCY = "[$€£¥₹₩₽]"
_AMOUNT = re.compile(
    rf"(?P<sign>[-+]?)(?P<currency>{_CURRENCY}?) ?(?P<inner_sign>-?)"
    r"(?P<digits>[.,]?[0-9](?:[0-9.,' ]*[0-9])?\.?)(?P<exponent>[eE][-+]?[0-9]+)?(?P<last_sign>-(?![^\W\d_]))?"
    rf" ?(?P<unit>(?:{_CURRENCY}|[%°]|[^\W\d_])(?:[^\W\d_]|[/°]){{0,7}}[23]?)?"
)
#: By decimal mark. Groups of two digits are India's.
_DIGITS = {
    ".": re.compile(r"(?:[1-9]\d{0,2}(?:([,' ])\d{3}(?:\1\d{3})*|(?:,\d\d)+,\d{3})|\d*)(?:\.\d*)?"),
    ",": re.compile(r"(?:[1-9]\d{0,2}([.' ])\d{3}(?:\1\d{3})*|\d*)(?:,\d*)?"),
}
_DATE = re.compile(
    r"(?:\d{4}([-/.])\d\d?\1\d\d?|\d\d?([-/.])\d\d?\2\d\d(?:\d\d)?|\d\d?[ -][^\W\d]{3,9}[ -]\d\d(?:\d\d)?"
    r"|[^\W\d]{3,9} \d\d?, \d{4})(?:[T ]\d\d?:\d\d.*)?"
)


class WrittenNumber(NamedTuple):
    """A cell's value for each decimal mark with which it is valid, and its unit or currency."""

    values: dict[str, float]
    unit: str


def parse_number(cell: str) -> WrittenNumber | None:
    """Parse a number such as ``1.234,5``, ``(12)``, ``$1,200`` or ``3 kg``; None if the cell is not one.

    >>> parse_number("1,234 €")
    WrittenNumber(values={'.': 1234.0, ',': 1.234}, unit='€')
    """
    text = unicodedata.normalize("NFKC", cell).strip().replace("−", "-").replace("–", "-").replace("’", "'")
    is_bracketed = text.startswith("(") and text.endswith(")")
    match = _AMOUNT.fullmatch(text[1:-1] if is_bracketed else text)
    if match is None:
        is_infinite = text.lower().lstrip("+-") in ("inf", "infinity")
        return WrittenNumber(dict.fromkeys(_DIGITS, float("inf")), "") if is_infinite else None
    sign = "-" if is_bracketed or "-" in (match["sign"], match["inner_sign"], match["last_sign"]) else ""
    values = {
        mark: float(sign + re.sub(rf"[^0-9{mark}]", "", match["digits"]).replace(mark, ".") + (match["exponent"] or ""))
        for mark, pattern in _DIGITS.items()
        if pattern.fullmatch(match["digits"])
    }
    return WrittenNumber(values, match["currency"] + (match["unit"] or "")) if values else None


def is_same_unit(first: str, second: str) -> bool:
    """Return whether two units differ at most as ``year`` and ``Years`` do, and not as ``m`` and ``ms``."""
    short, long = sorted((first.casefold(), second.casefold()), key=len)
    return first == second or (
        len(short) > 1 and long in (short * (len(short) > 3), f"{short}s", f"{short}es", f"{short[:-1]}ies")
    )


def is_missing(cell: str, *, among_numbers: bool = False) -> bool:
    """Return whether a cell is empty, a spreadsheet's error, or a usual word for a missing value."""
    word = cell.strip().lower()
    return word in _MISSING or (among_numbers and word in _MISSING_NUMBERS)


def is_date(cell: str) -> bool:
    """Return whether a cell is a date in a usual format, with or without a time."""
    return _DATE.fullmatch(cell) is not None


def normalize_category(cell: str, *, keep_case: bool = False) -> str:
    """Return a form of a category that ignores letter case, spacing, Unicode variants and a final period."""
    text = " ".join(unicodedata.normalize("NFKC", cell).replace("’", "'").replace("–", "-").split())
    text = text.removesuffix(".") or text
    return text if keep_case else text.casefold()


def normalize_name(name: str) -> str:
    """Return a form of a column's name in which ``Sale Price``, ``sale_price`` and ``SalePrice`` are equal."""
    return re.sub(r"[\s_-]", "", normalize_category(name))
