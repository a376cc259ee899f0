"""Reads the values of options from their text."""

import argparse
import math

from manyhands._internal.limits import MAX_INTEGER


def when(text: str) -> str | int:
    """A number of steps, or a word."""
    return integer(text) if text.isdecimal() else text


def integer(text: str) -> int:
    """A whole number."""
    try:
        value = int(text)
    except ValueError:
        raise argparse.ArgumentTypeError(f"{text!r} is not a whole number") from None
    if abs(value) > MAX_INTEGER:
        raise argparse.ArgumentTypeError(f"{text} is beyond {MAX_INTEGER:,}, the limit of any integer")
    return value


def integers(text: str) -> list[int]:
    """Whole numbers between commas."""
    return [integer(part) for part in text.split(",")]


def name_list(text: str) -> list[str]:
    """Names between commas."""
    return [name.strip() for name in text.split(",")]


def number(text: str) -> float:
    """A finite number."""
    try:
        value = float(text)
    except ValueError:
        raise argparse.ArgumentTypeError(f"{text!r} is not a number") from None
    if not math.isfinite(value):
        raise argparse.ArgumentTypeError(f"{text!r} is not a finite number")
    return value
