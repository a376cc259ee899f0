"""Keeps an ``except`` clause from catching what a script's signal handler has raised, such as a time limit.

A handler runs between any two instructions and may raise any class, so the class alone cannot tell.
"""

import inspect
import itertools
import signal
import sys
import traceback
from types import FrameType


def unless_signaled(*kinds: type[Exception]) -> tuple[type[Exception], ...]:
    """Return ``kinds``, or none if the exception that is being matched comes from a signal's handler."""
    frames = [frame for frame, _ in traceback.walk_tb(sys.exc_info()[2])]
    return () if any(itertools.starmap(_is_handler, itertools.pairwise(frames))) else kinds


def _is_handler(caller: FrameType, frame: FrameType) -> bool:
    """Return whether a frame has a handler's arguments, or its code. It may have dropped those, or removed itself."""
    names, rest, _, values = inspect.getargvalues(frame)
    further = values.get(rest) if rest else ()
    arguments = *map(values.get, names), *(further if type(further) is tuple else ())
    if any(type(number) is int and x is caller for number, x in itertools.pairwise(arguments)):
        return True
    handlers = map(signal.getsignal, signal.valid_signals())
    return any(getattr(getattr(x, "func", x), "__code__", None) is frame.f_code for x in handlers)
