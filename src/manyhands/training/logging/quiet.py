"""Silence the library's warnings during work that the user did not ask for, such as a trial."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator


@contextlib.contextmanager
def suppress_warnings() -> Iterator[None]:
    """Log only the library's errors within the block, so that trials do not repeat the warnings of the real run."""
    logger = logging.getLogger("manyhands")
    level = logger.level
    logger.setLevel(max(level, logging.ERROR))
    try:
        yield
    finally:
        logger.setLevel(level)
