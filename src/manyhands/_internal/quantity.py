"""A number with its unit and its source, and the range in which it is plausible.

A quantity keeps the unit in which it was written, so that a file can be compared with its source. All calculations use
`Quantity.si`: bytes, seconds, bytes per second, operations per second.
"""

import math
import re
from dataclasses import dataclass
from typing import Any

from manyhands.errors import BadInput

#: Unit → (what it measures, factor to SI). Network links are sold in bits, so both bits and bytes are here, and neither
#: is guessed.
UNITS: dict[str, tuple[str, float]] = {
    "FLOP/s": ("operations", 1.0),
    "GFLOP/s": ("operations", 1e9),
    "TFLOP/s": ("operations", 1e12),
    "PFLOP/s": ("operations", 1e15),
    "B/s": ("rate", 1.0),
    "MB/s": ("rate", 1e6),
    "GB/s": ("rate", 1e9),
    "TB/s": ("rate", 1e12),
    "bit/s": ("rate", 0.125),
    "Mbit/s": ("rate", 0.125e6),
    "Gbit/s": ("rate", 0.125e9),
    "B": ("size", 1.0),
    "kB": ("size", 1e3),
    "MB": ("size", 1e6),
    "GB": ("size", 1e9),
    "TB": ("size", 1e12),
    "KiB": ("size", 2.0**10),
    "MiB": ("size", 2.0**20),
    "GiB": ("size", 2.0**30),
    "TiB": ("size", 2.0**40),
    "s": ("time", 1.0),
    "ms": ("time", 1e-3),
    "us": ("time", 1e-6),
    "ns": ("time", 1e-9),
    "count": ("number", 1.0),
    "ratio": ("share", 1.0),
    "%": ("share", 0.01),
}


@dataclass(frozen=True)
class Quantity:
    """A value with unit and source: ``Quantity(2039, "GB/s", "NVIDIA A100 datasheet")``.

    ``spread`` is the relative spread of a measured value.
    """

    value: float
    unit: str
    source: str
    spread: float | None = None

    @property
    def si(self) -> float:
        """The value in bytes, seconds, bytes per second or operations per second, or as a plain number."""
        return self.value * UNITS[self.unit][1]

    def __str__(self) -> str:
        spread = "" if self.spread is None else f" ±{100 * self.spread:.2g} %"
        return f"{self.value:g} {self.unit}{spread}"


@dataclass(frozen=True)
class PlausibleRange:
    """The description of a quantity and its plausible range, in SI units."""

    description: str
    dimension: str
    minimum: float
    maximum: float
    example: str  # as written in a file

    @property
    def units(self) -> list[str]:
        """The units in which the quantity can be written."""
        return [unit for unit, (measures, _) in UNITS.items() if measures == self.dimension]

    def format_range(self) -> str:
        """Format both ends of the range in readable units, for an error message."""
        return f"{_format_si_value(self.minimum, self.dimension)} and {_format_si_value(self.maximum, self.dimension)}"

    def find_error(self, value: float, unit: Any) -> str | None:
        """Return an error message for a wrong unit or an implausible value, else None."""
        if unit not in self.units:
            known = isinstance(unit, str) and unit in UNITS
            reason = f"{unit!r} measures a {UNITS[unit][0]}" if known else f"{unit!r} is not a unit"
            return f"{reason}; {self.description} is given in {', '.join(self.units)}."
        if not math.isfinite(value):
            return f"{value} {unit} is not a finite number."
        if not self.minimum <= value * UNITS[unit][1] <= self.maximum:
            return (
                f"{value:g} {unit} cannot be right: {self.description} lies between {self.format_range()}. Is the unit "
                "right?"
            )
        return None


def parse_quantity(what: str, value: object, example: str) -> float:
    """Convert text such as ``64MB`` or ``5 ms``, or a plain number, to SI units; ``example`` sets the kind of unit."""
    measures = UNITS[example.lstrip("0123456789.")][0]
    units = {unit: factor for unit, (kind, factor) in UNITS.items() if kind == measures}
    if isinstance(value, int | float) and not isinstance(value, bool) and 0 <= value < math.inf:
        return float(value)
    if isinstance(value, str) and (match := re.fullmatch(r"(\d+\.?\d*|\.\d+)\s*(\D*)", value.strip())):
        number = float(match[1])
        written = match[2].casefold().replace("μ", "u")
        for unit, factor in units.items():
            if math.isfinite(number * factor) and (written == unit.lower() or not (number or written)):
                return number * factor
    raise BadInput(f"{what}={value!r}: it must be a number from 0 with a unit ({', '.join(units)}), e.g. {example}.")


def _format_si_value(si: float, measures: str) -> str:
    """Format a value in the largest decimal unit in which it is at least 1, e.g. a rate of ``2e9`` as ``2 GB/s``."""
    units = [(u, f) for u, (m, f) in UNITS.items() if m == measures and "bit" not in u and "i" not in u and u != "%"]
    if measures in ("number", "share"):
        return f"{si:g}"
    unit, factor = max(((u, f) for u, f in units if f <= si * (1 + 1e-12)), key=lambda x: x[1], default=units[-1])
    return f"{si / factor:g} {unit}"
