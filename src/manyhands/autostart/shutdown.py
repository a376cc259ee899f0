"""Skips the interpreter's last garbage collections, which take about a second once torch is loaded.

All that they can do for a process that is ending is to run finalizers. So they are skipped only if none is waiting.
"""

from __future__ import annotations

import contextlib
import gc
import io
import os
import stat
import sys
from itertools import compress
from types import GeneratorType
from typing import Any

_FILES = io.FileIO, io.BufferedReader, io.BufferedWriter, io.BufferedRandom, io.TextIOWrapper


def skip_idle_collections() -> None:
    """Hide all objects from the collector, unless it has to finalize one. Call it in the last handler of `atexit`."""
    if not has_output_file() and not list_waiting_objects():
        gc.freeze()


def list_waiting_objects() -> list[Any]:
    """Return the objects whose finalizer may have an effect."""
    objects = gc.get_objects()
    kinds = list(map(type, objects))
    distinct = dict(zip(map(id, kinds), kinds, strict=True))  # a metaclass may not be hashable
    finalized = {key for key, kind in distinct.items() if any("__del__" in vars(base) for base in kind.__mro__)}
    return [x for x in compress(objects, map(finalized.__contains__, map(id, kinds))) if _has_effect(x)]


def _has_effect(x: Any) -> bool:
    kind = type(x)
    if kind is GeneratorType:
        return bool(x.gi_suspended and x.gi_code.co_exceptiontable)
    if kind in _FILES:
        with contextlib.suppress(OSError, ValueError):
            return not x.closed and x.writable() and not _is_standard_stream(x)
    # A tracker of multiprocessing or joblib only closes a pipe, as the end of the process does.
    return kind not in (io.BytesIO, io.StringIO) and kind.__name__ != "ResourceTracker"


def _is_standard_stream(x: Any) -> bool:
    """Return whether Python flushes this object itself, as a layer of its standard output or error."""
    buffers = [getattr(stream, "buffer", None) for stream in (sys.stdout, sys.stderr)]
    layers = sys.stdout, sys.stderr, *buffers, *(getattr(buffer, "raw", None) for buffer in buffers)
    return any(x is layer for layer in layers)


def has_output_file() -> bool:
    """Return whether a file may be open for writing. An extension finishes its own in a destructor that no one sees."""
    if sys.platform == "win32" or not os.path.isdir("/dev/fd"):
        return True
    import fcntl

    for descriptor in map(int, os.listdir("/dev/fd")):
        with contextlib.suppress(OSError):
            status = os.fstat(descriptor)
            is_file = descriptor > 2 and stat.S_ISREG(status.st_mode) and status.st_nlink
            if is_file and fcntl.fcntl(descriptor, fcntl.F_GETFL) & (os.O_WRONLY | os.O_RDWR):
                return True
    return False
