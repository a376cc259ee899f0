"""Greenlets in which torch may raise errors.

For each of its errors, torch walks up the C stack, through at most 66 frames. Beyond a greenlet's own frames lies
whatever its parent has written there since the start, and a walk that gets so far can crash the process.
"""

import functools
import operator
from collections.abc import Callable

from greenlet import greenlet

#: A call of `operator.call` takes at least one frame of C, and none of Python.
PADDING_FRAMES = 66


def make_greenlet(run: Callable[[], object], parent: greenlet | None = None) -> greenlet:
    """Return a greenlet that calls ``run`` below more frames than torch walks through."""
    call: Callable[..., object] = operator.call
    return greenlet(functools.partial(call, *[call] * PADDING_FRAMES, run), parent)
