"""Change environment variables for a while. Unlike ``patch.dict``, touch no others, which threads may be reading."""

import contextlib
import os
from collections.abc import Iterator, Mapping


@contextlib.contextmanager
def set_variables(values: Mapping[str, str | None]) -> Iterator[None]:
    """Set these variables inside the block, and remove those whose value is None."""
    before = {name: os.environ.get(name) for name in values}
    _assign(values)
    try:
        yield
    finally:
        _assign(before)


def _assign(values: Mapping[str, str | None]) -> None:
    for name, value in values.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
