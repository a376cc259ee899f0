"""Asks Linux to refuse writes outside some folders, also those of compiled code and child processes.

Landlock (Linux 5.13) needs no privileges. The numbers are those of ``linux/landlock.h`` and ``linux/prctl.h``.
"""

from __future__ import annotations

import ctypes
import os
import struct
import sys
from collections.abc import Iterable

_CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF = 444, 445, 446
_ASK_VERSION, _PATH_BENEATH, _NO_NEW_PRIVILEGES = 1, 1, 38
_WRITE, _REMOVE_AND_MAKE, _MOVE, _TRUNCATE = 1 << 1, 0x1FF << 4, 1 << 13, 1 << 14


def version() -> int:
    """The kernel's version of Landlock; 0 without it."""
    return max(_call("syscall", _CREATE_RULESET, 0, 0, _ASK_VERSION), 0) if sys.platform == "linux" else 0


def write_only_in(folders: Iterable[str]) -> bool:
    """Restrict this thread and all that it starts, for good; return whether that has worked."""
    if version() < 2:  # the first version refuses every move between two folders
        return False
    rights = _WRITE | _REMOVE_AND_MAKE | _MOVE | (_TRUNCATE if version() > 2 else 0)
    rules = _call("syscall", _CREATE_RULESET, struct.pack("=Q", rights), 8, 0)
    if rules < 0:
        return False
    try:
        for folder in filter(os.path.isdir, folders):
            descriptor = os.open(folder, os.O_PATH)
            _call("syscall", _ADD_RULE, rules, _PATH_BENEATH, struct.pack("=Qi", rights, descriptor), 0)
            os.close(descriptor)
        _call("prctl", _NO_NEW_PRIVILEGES, 1, 0, 0, 0)
        return _call("syscall", _RESTRICT_SELF, rules, 0) == 0
    finally:
        os.close(rules)


def _call(name: str, *arguments: int | bytes) -> int:
    return int(ctypes.CDLL(None)[name](*(ctypes.c_long(x) if isinstance(x, int) else x for x in arguments)))
