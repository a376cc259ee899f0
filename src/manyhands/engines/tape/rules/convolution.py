"""Rules."""

from collections.abc import Callable

RULES: dict[str, Callable[..., object]] = {}
