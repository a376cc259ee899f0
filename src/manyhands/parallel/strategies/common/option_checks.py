"""Validation of the options of strategies and aggregation rules; the plan adds context to the `ValueError` raised."""

from collections.abc import Sequence

from manyhands._internal.number_checks import is_int_at_least


def check_integer_option(name: str, value: object, least: int, meaning: str) -> None:
    """Raise unless ``value`` is an integer of at least ``least``; ``meaning`` describes the option in the message."""
    if not is_int_at_least(value, least):
        raise ValueError(f"{name}={value!r}: it must be an integer of at least {least}, {meaning}")


def check_choice(name: str, value: object, choices: Sequence[str]) -> None:
    """Raise unless ``value`` is one of ``choices``."""
    if value not in choices:
        raise ValueError(f"{name}={value!r}: it must be {', '.join(choices[:-1])} or {choices[-1]}")
