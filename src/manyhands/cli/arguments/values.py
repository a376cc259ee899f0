"""Parse the values of command-line options."""

import argparse
import math

from manyhands._internal.limits import MAX_INTEGER


def parse_integer_or_word(text: str) -> str | int:
    """Parse a number of steps, or return a word such as ``epoch`` unchanged."""
    return parse_integer(text) if text.isdecimal() else text


def parse_integer(text: str) -> int:
    """Parse an integer whose magnitude is at most `MAX_INTEGER`."""
    try:
        value = int(text)
    except ValueError:
        raise argparse.ArgumentTypeError(f"{text!r} is not an integer") from None
    if abs(value) > MAX_INTEGER:
        raise argparse.ArgumentTypeError(f"{text} is beyond {MAX_INTEGER:,}, the limit of any integer")
    return value


def parse_integer_list(text: str) -> list[int]:
    """Parse comma-separated integers."""
    return [parse_integer(part) for part in text.split(",")]


def parse_name_list(text: str) -> list[str]:
    """Parse comma-separated names."""
    return [name.strip() for name in text.split(",")]


def parse_finite_float(text: str) -> float:
    """Parse a finite floating-point number."""
    try:
        value = float(text)
    except ValueError:
        raise argparse.ArgumentTypeError(f"{text!r} is not a number") from None
    if not math.isfinite(value):
        raise argparse.ArgumentTypeError(f"{text!r} is not a finite number")
    return value
