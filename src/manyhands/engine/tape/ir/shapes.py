"""Arithmetic and tests for lowering that take integers or `Size` expressions, and leave as few guards as they can.

A test's "yes" holds for all sizes that meet the guards. Its "no" promises nothing, so it must lead to code that is
right in either case.
"""

from __future__ import annotations

from collections.abc import Sequence

from manyhands.engine.tape.ir.sizes import Real, Size, decide_equal, get_hint, minimum


def is_symbolic(*numbers: object) -> bool:
    """Return whether any of the numbers depends on symbols."""
    return not {Size, Real}.isdisjoint(map(type, numbers))


def is_at_most(a: int, b: int) -> bool:
    """Return whether ``a <= b``."""
    return get_hint(a) <= get_hint(b) and a <= b


def is_multiple(a: int, b: int) -> bool:
    """Return whether ``b`` divides ``a``, without a guard."""
    return not get_hint(a) % get_hint(b) and isinstance(a % b, int)


def is_same_shape(a: Sequence[int], b: Sequence[int]) -> bool:
    """Return whether shapes that an operator needs to be equal are so. Their expressions may differ all the same."""
    return a == b or (list(map(get_hint, a)) == list(map(get_hint, b)) and all(map(decide_equal, a, b)))


def can_broadcast(shape: Sequence[int], to: Sequence[int]) -> bool:
    """Return whether a shape can be expanded to another."""
    pairs = zip(reversed(shape), reversed(to), strict=False)
    return len(shape) <= len(to) and all(own in (1, size) or is_same_shape([own], [size]) for own, size in pairs)


def count_threads(work: int, threshold: int) -> int:
    """Return how many threads some work pays for, if two pay from ``threshold`` on."""
    return 2 * work // max(threshold, 1)


def divide_up(a: int, b: int) -> int:
    """Return the quotient, rounded up. Unlike ``-(-a // b)``, it is known to be positive."""
    return (a - 1) // b + 1


def round_up(size: int, unit: int) -> int:
    """Return the next multiple of ``unit``."""
    return divide_up(size, unit) * unit


def divide_evenly(size: int, limit: int, unit: int = 1) -> int:
    """Return the length that splits ``size`` evenly into the fewest chunks within ``limit``, rounded up to ``unit``."""
    length = divide_up(size, divide_up(size, limit))
    return length if unit == 1 else minimum(size, round_up(length, unit))
