"""Wraps functions for the rest of a dry run, and finds the line of the script that called them."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator
from typing import Any

from manyhands._internal import torch_patches
from manyhands._internal.torch_patches import intercept_torch
from manyhands.engines.tape import interception

Call = Callable[..., Any]
#: These pass the user's calls on, as the standard library does.
_PASSING_MODULES = str(__package__), interception.__name__, torch_patches.__name__


def wrap(owner: Any, name: str, handle: Call) -> None:
    """Patch a function of a module or class so that calls go to ``handle(original, …)``."""
    intercept_torch(owner, name, handle)


def list_callers() -> Iterator[str]:
    """Yield the modules on the call stack from the innermost on, without this package, up to the user's code."""
    frame: Any = sys._getframe(1)
    while frame is not None and _is_library(name := frame.f_globals.get("__name__", "")):
        if not (name.startswith(_PASSING_MODULES) or name.partition(".")[0] in sys.stdlib_module_names):
            yield name
        frame = frame.f_back


def find_line() -> str:
    """Return the innermost line on the call stack outside Python, torch and manyhands, as ``file:number``."""
    frame = sys._getframe(1)
    while frame.f_back is not None and _is_library(frame.f_globals.get("__name__", "")):
        frame = frame.f_back
    return f"{frame.f_code.co_filename.removeprefix(os.getcwd() + os.sep)}:{frame.f_lineno}"


def _is_library(module: str) -> bool:
    return (package := module.partition(".")[0]) in ("torch", "manyhands") or package in sys.stdlib_module_names
