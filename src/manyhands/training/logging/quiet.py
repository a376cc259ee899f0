"""Silence manyhands' log warnings during work that the user did not ask for, such as a trial run."""

import contextlib
import logging
from collections.abc import Iterator


@contextlib.contextmanager
def suppress_warnings() -> Iterator[None]:
    """Log only manyhands' errors in the block, so that trial runs do not repeat the real run's warnings."""
    logger = logging.getLogger("manyhands")
    level = logger.level
    logger.setLevel(max(level, logging.ERROR))
    try:
        yield
    finally:
        logger.setLevel(level)
