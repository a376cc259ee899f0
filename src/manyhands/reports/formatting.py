"""Formats numbers for tables, sentences and charts."""

from __future__ import annotations

import math

#: Marks a missing figure in a table.
NONE = "–"
_SUPERSCRIPT = str.maketrans("-0123456789", "⁻⁰¹²³⁴⁵⁶⁷⁸⁹")


def number(value: float, digits: int = 4) -> str:
    """A number with at most ``digits`` significant digits, thousands separated; a power of ten if that is shorter.

    >>> number(1234.56), number(0.000012), number(3.0), number(2.5e9)
    ('1,235', '1.2×10⁻⁵', '3', '2.5×10⁹')
    """
    if not math.isfinite(value):
        return str(value)
    if value and not 1e-3 <= abs(value) < 1e7:
        mantissa, _, exponent = f"{value:.{digits - 1}e}".partition("e")
        mantissa = mantissa.rstrip("0").rstrip(".") if "." in mantissa else mantissa
        shown = f"{mantissa}×10{str(int(exponent)).translate(_SUPERSCRIPT)}"
    elif abs(value) >= 10**digits:
        shown = f"{value:,.0f}"
    else:
        shown = f"{value:,.{digits}g}" if value else "0"
    return shown.replace("-", "−")


def or_none(value: object, template: str = "{}") -> str:
    """The value as ``template`` formats it, or `NONE` if there is none."""
    return NONE if value is None else template.format(value)


def counted(count: int, noun: str) -> str:
    """A count with its noun: ``1 worker``, ``2 workers``."""
    return f"{count:,} {noun}{'' if count == 1 else 'es' if noun.endswith('ch') else 's'}"


def seconds(value: float) -> str:
    """A duration with three digits and a unit.

    >>> seconds(0.00021), seconds(0.0042), seconds(12.34)
    ('210 µs', '4.2 ms', '12.3 s')
    """
    for factor, unit in ((1.0, "s"), (1e-3, "ms"), (1e-6, "µs")):
        if value >= factor:
            return f"{value / factor:.3g} {unit}" if value < 1000 else f"{value:,.0f} s"
    return "0 s" if value <= 0 else "under 1 µs"


def in_ms(seconds: float) -> str:
    """Milliseconds with three digits, without the unit."""
    ms = 1e3 * seconds
    if not ms:
        return "0"
    return f"{ms:.3f}" if ms < 1 else f"{ms:.2f}" if ms < 10 else f"{ms:.1f}" if ms < 100 else f"{ms:,.0f}"


def percent(share: float | None) -> str:
    """A share as a percentage with one decimal."""
    return NONE if share is None else f"{100 * share:.1f} %"


def in_bytes(count: float | None) -> str:
    """A number of bytes with three digits and a decimal unit.

    >>> in_bytes(115752), in_bytes(0), in_bytes(None)
    ('116 kB', '0 B', '–')
    """
    if count is None:
        return NONE
    for unit in ("B", "kB", "MB"):
        if count < 999.5:
            return f"{count:.3g} {unit}"
        count /= 1000
    return f"{count:.3g} GB"


def rounded_percent(share: float) -> str:
    """A share as a percentage: two digits below 10 %, else a whole number."""
    if share < 0.001:
        return "less than 0.1 %"
    return f"{100 * share:.2g} %" if share < 0.1 else f"{100 * share:.0f} %"
