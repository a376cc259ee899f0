"""Silence the library's warnings during work that the user did not ask for, such as a trial."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator


@contextlib.contextmanager
def without_warnings() -> Iterator[None]:
    """Inside, this process logs only the library's errors. A real run warns once; its trials would do so many times."""
    logger = logging.getLogger("manyhands")
    level = logger.level
    logger.setLevel(max(level, logging.ERROR))
    try:
        yield
    finally:
        logger.setLevel(level)
