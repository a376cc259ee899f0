"""A process that multiprocessing starts without a plain fork runs the user's main script again, unless it is hidden."""

import contextlib
import os
import sys
from collections.abc import Iterator
from types import ModuleType


def can_rerun_main() -> bool:
    """Return whether a new process can run the main program, as it cannot run a notebook."""
    main = sys.modules["__main__"]
    return getattr(main, "__spec__", None) is not None or os.path.isfile(getattr(main, "__file__", None) or "")


@contextlib.contextmanager
def hide_main_module() -> Iterator[None]:
    """Replace ``__main__`` with an empty module in the block, so that new children do not rerun the user's script.

    So a script needs no ``if __name__ == "__main__"``, unless it hands over something that it defines.
    """
    main = sys.modules["__main__"]
    blank = ModuleType("__main__")
    sys.modules["__main__"] = blank
    try:
        yield
    finally:
        sys.modules["__main__"] = main
