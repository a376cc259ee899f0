"""Wraps functions for the rest of a dry run, and finds the line of the script that called them."""

import os
import sys
from collections.abc import Callable, Iterator
from typing import Any

from manyhands._internal import torch_patches
from manyhands._internal.call_stack import (
    CodeOwner,
    find_user_frames,
    format_line,
    get_module_name,
    get_owner,
    iter_frames,
)
from manyhands._internal.torch_patches import intercept_torch
from manyhands.engine.tape import wrappers

Call = Callable[..., Any]
#: These pass the user's calls on, as the standard library does.
_PASSING_MODULES = str(__package__), wrappers.__name__, torch_patches.__name__


def wrap(owner: Any, name: str, handle: Call) -> None:
    """Patch a function of a module or class so that calls go to ``handle(original, …)``."""
    intercept_torch(owner, name, handle)


def list_callers() -> Iterator[str]:
    """Yield the modules of torch and manyhands through which the present call has come, without this package."""
    for frame in iter_frames(sys._getframe(1)):
        if (owner := get_owner(frame)) in (CodeOwner.LIBRARY, CodeOwner.USER):
            return
        if owner is not CodeOwner.PYTHON and not (name := get_module_name(frame)).startswith(_PASSING_MODULES):
            yield name


def find_line() -> str:
    """Return the user's line that has made the present call, and that of a library through which it has come."""
    lines = filter(None, map(format_line, find_user_frames(sys._getframe(1))))
    return " through ".join(lines).removeprefix(os.getcwd() + os.sep)
