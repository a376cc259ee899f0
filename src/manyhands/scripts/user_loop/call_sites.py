"""Finds the line of the user's script that has called into torch or manyhands."""

import os
import sys
from types import CodeType
from typing import NamedTuple

import torch

from manyhands._internal import call_watch, torch_patches
from manyhands._internal.call_stack import CodeOwner, find_user_frames, get_owner, iter_frames

_TORCH_DIR = os.path.dirname(torch.__file__) + os.sep
_PACKAGE_DIR = os.path.dirname(os.path.dirname(os.path.dirname(__file__))) + os.sep
_SCRIPTS_DIR = os.path.dirname(os.path.dirname(__file__)) + os.sep
#: These files pass the user's own calls on to torch.
_FORWARDING_FILES = (
    torch_patches.__file__,
    call_watch.__file__,
    *(os.path.join(_PACKAGE_DIR, "engine", "tape", *path) for path in (("follow", "routing.py"), ("match", "log.py"))),
)


class CallSite(NamedTuple):
    """The code location of a call into torch or manyhands: the innermost frame of another library or else of the
    user, and the innermost frame of the user.
    """

    code: CodeType
    offset: int
    users_code: CodeType
    users_offset: int

    @property
    def key(self) -> tuple[int, ...]:
        """A key for the site, valid while this object lives; hashing code objects is slow."""
        return id(self.code), self.offset, id(self.users_code), self.users_offset

    def __str__(self) -> str:
        line = next((n for lo, hi, n in self.users_code.co_lines() if lo <= self.users_offset < hi), None)
        return f"{os.path.basename(self.users_code.co_filename)}:{line}"


def find_call_site() -> CallSite:
    """Return the location in the user's code that has called into torch or manyhands."""
    caller = sys._getframe(1)
    user, library = find_user_frames(caller)
    inner = library or user or caller
    outer = user or inner
    return CallSite(inner.f_code, inner.f_lasti, outer.f_code, outer.f_lasti)


def list_calling_lines() -> list[int]:
    """Return the line number of each frame of the user's own code."""
    return [frame.f_lineno for frame in iter_frames(sys._getframe()) if get_owner(frame) is CodeOwner.USER]


def is_called_by_manyhands() -> bool:
    """Return whether the current call into torch comes from manyhands itself, e.g. an engine, and not the user."""
    frame = sys._getframe(1)
    while frame.f_back is not None and (
        frame.f_code.co_filename.startswith((_TORCH_DIR, _SCRIPTS_DIR, *_FORWARDING_FILES))
        or frame.f_code.co_name == "handle_torch_function"
    ):
        frame = frame.f_back
    return frame.f_code.co_filename.startswith(_PACKAGE_DIR)
