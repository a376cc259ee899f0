"""Validation of numbers from the user. Booleans and infinity are rejected."""

from __future__ import annotations

import math
import sys
from typing import Any, TypeGuard

from manyhands._internal import limits
from manyhands.errors import BadInput

#: The label that torch's losses ignore by default; it is not a class.
IGNORED_LABEL = -100


def is_int_at_least(value: object, at_least: int) -> bool:
    """Return whether ``value`` is an integer of at least ``at_least``; True and False are not numbers here."""
    return isinstance(value, int) and not isinstance(value, bool) and value >= at_least


def is_positive(value: object) -> TypeGuard[float]:
    """Return whether ``value`` is a finite number above 0."""
    return isinstance(value, int | float) and not isinstance(value, bool) and 0 < value <= sys.float_info.max


def check_integer(what: str, value: Any, *, at_least: int = 1, at_most: int | None = limits.MAX_INTEGER) -> int:
    """Return ``value`` if it is an integer within the bounds; else raise `BadInput` naming the option ``what``."""
    if not is_int_at_least(value, at_least):
        raise BadInput(f"{what}={value!r}: it must be an integer of at least {at_least}.")
    if at_most is not None and value > at_most:
        raise BadInput(f"{what}={format_integer(value)}: the limit is {at_most:,}.")
    return int(value)


def format_integer(value: int) -> str:
    """Format an integer of any size; Python rejects printing more than 4,300 digits."""
    return str(value) if value < 10**30 else f"about 10**{round(math.log10(value))}"


def check_memory(what: str, size_B: int, cure: str, *, memory_B: int | None = None) -> None:
    """Raise `BadInput` if a size exceeds the allowed fraction of this process's memory (or ``memory_B``, if less)."""
    memory_B = min(limits.read_process_memory_B(), memory_B or limits.MAX_INTEGER)
    if size_B > limits.MAX_MEMORY_FRACTION * memory_B:
        raise BadInput(
            f"{what} do not fit into memory: they take {min(size_B, 10**300) / 1e9:.3g} GB or more, and the limit "
            f"is {limits.MAX_MEMORY_FRACTION:.0%} of the {memory_B / 1e9:.3g} GB available here. {cure}"
        )
