"""Format numbers for tables, sentences and charts."""

import math
import statistics
from collections.abc import Callable, Iterable

#: Marks a missing value in a table.
MISSING_VALUE = "–"
_SUPERSCRIPT = str.maketrans("-0123456789", "⁻⁰¹²³⁴⁵⁶⁷⁸⁹")


def format_number(value: float, digits: int = 4) -> str:
    """Format a number to ``digits`` significant digits; very large and very small ones get a power of ten.

    >>> format_number(1234.56), format_number(0.000012), format_number(3.0), format_number(2.5e9)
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


def choose_column_format(
    values: Iterable[float | None], deviations: Iterable[float | None] = (), digits: int = 4
) -> Callable[[float | None], str]:
    """Return a function that gives a column's values and their deviations the same number of decimals.

    A typical value gets ``digits`` significant digits, but a typical deviation one or two, and the smallest value at
    least two. If that makes the numbers too long, all get a power of ten.

    >>> list(map(choose_column_format([0.5, 0.12345, 12]), [0.5, -12, None]))
    ['0.5000', '−12.0000', '–']
    >>> choose_column_format([3, 4.5])(3), choose_column_format([3e-12, 1])(1)
    ('3.0', '1.000e+00')
    """
    sizes, spreads = ([abs(x) for x in own if x and math.isfinite(x)] for own in (values, deviations))
    decimals = digits - _count_places(statistics.median_low(sizes)) if sizes else 0
    if spreads:
        places = _count_places(statistics.median_low(spreads))
        decimals = min(max(decimals, 1 - places), 2 - places)
    decimals = max(decimals, 2 - _count_places(min(sizes, default=10)), 0)
    while decimals and all(math.isclose(round(x, decimals - 1), x, rel_tol=1e-12) for x in (*sizes, *spreads)):
        decimals -= 1
    template = f",.{decimals}f" if decimals <= 8 and max(sizes, default=0) < 1e12 else f".{digits - 1}e"
    return lambda x: MISSING_VALUE if x is None else "−" * (x < 0) + format(abs(x), template)


def _count_places(size: float) -> int:
    """Return the number of digits before the point, or minus that of the zeros after it."""
    return math.floor(math.log10(size)) + 1


def format_optional(value: object, template: str = "{}") -> str:
    """Format the value with ``template``, or return `MISSING_VALUE` if it is None."""
    return MISSING_VALUE if value is None else template.format(value)


def format_count(count: int, noun: str) -> str:
    """Format a count with its noun: ``1 worker``, ``2 workers``."""
    return f"{count:,} {noun}{'' if count == 1 else 'es' if noun.endswith('ch') else 's'}"


def format_seconds(value: float) -> str:
    """Format a duration with three digits and a unit.

    >>> format_seconds(0.00021), format_seconds(0.0042), format_seconds(12.34)
    ('210 µs', '4.2 ms', '12.3 s')
    """
    for factor, unit in ((1.0, "s"), (1e-3, "ms"), (1e-6, "µs")):
        if value >= factor:
            return f"{value / factor:.3g} {unit}" if value < 1000 else f"{value:,.0f} s"
    return "0 s" if value <= 0 else "under 1 µs"


def format_duration(seconds: float) -> str:
    """Format a duration in its one or two largest units.

    >>> format_duration(0.42), format_duration(42), format_duration(200), format_duration(7300), format_duration(3e5)
    ('0.4 s', '42 s', '3 min 20 s', '2 h 1 min', '3 d 11 h')
    """
    if seconds < 10:
        return f"{seconds:.1f} s"
    minutes, rest = divmod(round(min(seconds, 1e12)), 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    if days or hours:
        return f"{days:,} d {hours} h" if days else f"{hours} h {minutes} min"
    return f"{minutes} min {rest} s" if minutes else f"{rest} s"


def format_ms(seconds: float) -> str:
    """Format a duration as milliseconds with three digits, without the unit."""
    ms = 1e3 * seconds
    if not ms:
        return "0"
    return f"{ms:.3f}" if ms < 1 else f"{ms:.2f}" if ms < 10 else f"{ms:.1f}" if ms < 100 else f"{ms:,.0f}"


def format_percent(fraction: float | None) -> str:
    """Format a fraction as a percentage with one decimal."""
    return MISSING_VALUE if fraction is None else f"{100 * fraction:.1f} %"


def format_bytes(count: float | None) -> str:
    """Format a number of bytes with three digits and a decimal unit.

    >>> format_bytes(115752), format_bytes(2.8e12), format_bytes(0), format_bytes(None)
    ('116 kB', '2,800 GB', '0 B', '–')
    """
    if count is None:
        return MISSING_VALUE
    for unit in ("B", "kB", "MB"):
        if count < 999.5:
            return f"{count:.3g} {unit}"
        count /= 1000
    return f"{count:.3g} GB" if count < 999.5 else f"{count:,.0f} GB"


def format_rounded_percent(fraction: float) -> str:
    """Format a fraction as a percentage: two digits below 10 %, else an integer."""
    if fraction < 0.001:
        return "less than 0.1 %"
    return f"{100 * fraction:.2g} %" if fraction < 0.1 else f"{100 * fraction:.0f} %"
