"""Tells whose code a frame runs, and finds the user's line on a stack. Installed libraries are not the user's."""

import contextlib
import enum
import functools
import os
import re
import sys
import sysconfig
from collections.abc import Iterator
from types import FrameType
from typing import NamedTuple

_PACKAGE_FOLDER = os.path.dirname(os.path.dirname(__file__)) + os.sep
_STANDARD_FOLDER = sysconfig.get_path("stdlib") + os.sep
_INSTALLATION_FOLDER = re.compile(r".*[/\\](?:site|dist)-packages[/\\]")


class CodeOwner(enum.Enum):
    """Whose code something is."""

    MANYHANDS = enum.auto()
    TORCH = enum.auto()
    PYTHON = enum.auto()
    LIBRARY = enum.auto()
    USER = enum.auto()


#: The owners whose code only stands between a program's call and our handler of it.
FRAMEWORKS = (CodeOwner.MANYHANDS, CodeOwner.TORCH)


@functools.lru_cache(maxsize=4096)
def find_owner(module: str, path: str) -> CodeOwner:
    """Return whose code the module with this name and file is. Generated code has a path such as ``<string>``."""
    package = module.partition(".")[0]
    if package == "manyhands" or path.startswith(_PACKAGE_FOLDER):
        return CodeOwner.MANYHANDS
    if package == "torch":
        return CodeOwner.TORCH
    if _INSTALLATION_FOLDER.match(path):
        return CodeOwner.LIBRARY
    has_file = path and not path.startswith("<")
    if path.startswith((_STANDARD_FOLDER, "<frozen")) or (not has_file and package in sys.stdlib_module_names):
        return CodeOwner.PYTHON
    return CodeOwner.LIBRARY if has_file and _is_installed(module, path) else CodeOwner.USER


def _is_installed(module: str, path: str) -> bool:
    """Return whether an installer has recorded a module's file, as after ``pip install --target``."""
    parts = os.path.abspath(path).split(os.sep)
    depth = module.count(".") + 1 + (parts[-1] == "__init__.py")
    return "/".join(parts[-depth:]) in _list_installed(os.sep.join(parts[:-depth]))


@functools.cache
def _list_installed(folder: str) -> frozenset[str]:
    files: set[str] = set()
    with contextlib.suppress(OSError):
        for name in os.listdir(folder):
            if name.endswith(".dist-info"):
                with contextlib.suppress(OSError), open(os.path.join(folder, name, "RECORD"), "rb") as record:
                    files.update(os.fsdecode(line.partition(b",")[0]) for line in record)
    return frozenset(files)


def get_module_name(frame: FrameType) -> str:
    """Return the name of the module whose code ``frame`` runs."""
    return str(frame.f_globals.get("__name__", ""))


def get_owner(frame: FrameType) -> CodeOwner:
    """Return whose code ``frame`` runs."""
    return find_owner(get_module_name(frame), frame.f_code.co_filename)


def iter_frames(frame: FrameType | None) -> Iterator[FrameType]:
    """Yield ``frame`` and its callers."""
    while frame is not None:
        yield frame
        frame = frame.f_back


class UserFrames(NamedTuple):
    """The innermost frame of the user's own code, and that of a library other than torch which this has called."""

    user: FrameType | None
    library: FrameType | None


def find_user_frames(frame: FrameType | None) -> UserFrames:
    """Search the stack from ``frame`` outwards."""
    library = None
    while frame is not None:  # without calls of Python functions, since a worker searches in each step
        owner = find_owner(str(frame.f_globals.get("__name__", "")), frame.f_code.co_filename)
        if owner is CodeOwner.USER:
            return UserFrames(frame, library)
        if owner is CodeOwner.LIBRARY:
            library = library or frame
        frame = frame.f_back
    return UserFrames(None, library)


def format_line(frame: FrameType | None) -> str:
    """Return ``file:line``, for a library from its installation folder on; an empty string for None."""
    return "" if frame is None else f"{_INSTALLATION_FOLDER.sub('', frame.f_code.co_filename)}:{frame.f_lineno}"
