"""Whether the steps on a GPU are replayed as CUDA graphs. Plans ask this before the engine is imported."""

import contextlib
import os
from collections.abc import Iterator

#: ``1`` turns graphs on. Child processes inherit it.
VARIABLE = "MANYHANDS_GRAPHS"

_requests: list[None] = []


def are_graphs_on() -> bool:
    """Return whether the user has asked for graphs, by the variable or with ``engine=graph``."""
    return bool(_requests) or os.environ.get(VARIABLE) == "1"


@contextlib.contextmanager
def turn_graphs_on() -> Iterator[None]:
    """Use graphs inside the context, whatever the variable says."""
    _requests.append(None)
    try:
        yield
    finally:
        _requests.pop()
