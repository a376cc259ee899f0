"""Import torch without garbage collection, which saves a sixth of the time.

The import creates so many objects that Python searches all of them repeatedly for garbage, and there is none. They live
as long as the process, so later searches skip them, too.
"""

import atexit
import contextlib
import gc
import sys
from collections.abc import Iterator


@contextlib.contextmanager
def paused_gc(*, is_final: bool = True) -> Iterator[None]:
    """Pause garbage collection during imports. Use it only where no code of the user's has run yet.

    Unless ``is_final``, later searches include the objects: Python closes a script's files by collecting its module.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        if not is_final:
            gc.unfreeze()  # into the oldest generation
        elif "triton" in sys.modules:  # at exit, it lists its objects that were not collected
            atexit.register(gc.unfreeze)
        if was_enabled:
            gc.enable()
