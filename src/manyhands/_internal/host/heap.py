"""The C library's heap."""

import ctypes
import sys


def trim() -> None:
    """Return the heap's free memory to the kernel."""
    if sys.platform == "linux" and hasattr(libc := ctypes.CDLL(None), "malloc_trim"):
        libc.malloc_trim(0)
