"""Asks Linux to reject writes outside some folders, also those of compiled code and child processes.

Landlock (Linux 5.13) needs no privileges. The numbers are those of ``linux/landlock.h`` and ``linux/prctl.h``.
"""

from __future__ import annotations

import ctypes
import os
import struct
import sys
from collections.abc import Iterable

#: The first version that also rejects truncation (Linux 6.2).
COMPLETE_VERSION = 3
#: Version 1 rejects every move between two folders, also inside the scratch folder.
_MIN_VERSION = 2

_CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF = 444, 445, 446
_ASK_VERSION, _PATH_BENEATH, _NO_NEW_PRIVILEGES = 1, 1, 38
_WRITE, _REMOVE_AND_MAKE, _MOVE, _TRUNCATE = 1 << 1, 0x1FF << 4, 1 << 13, 1 << 14


def get_version() -> int:
    """Return the kernel's version of Landlock, or 0."""
    return max(call_libc("syscall", _CREATE_RULESET, 0, 0, _ASK_VERSION), 0) if sys.platform == "linux" else 0


def restrict_writes(folders: Iterable[str], devices: Iterable[str]) -> bool:
    """Permanently limit where this thread, and the threads and processes it starts, can write; return success.

    Everything is allowed below ``folders``. Below ``devices``, files can be written but not created or removed.
    """
    if get_version() < _MIN_VERSION:
        return False
    write = _WRITE | (_TRUNCATE if get_version() >= COMPLETE_VERSION else 0)
    everything = write | _REMOVE_AND_MAKE | _MOVE
    rules = call_libc("syscall", _CREATE_RULESET, struct.pack("=Q", everything), 8, 0)
    if rules < 0:
        return False
    try:
        for paths, rights in ((folders, everything), (devices, write)):
            for path in filter(os.path.isdir, paths):
                descriptor = os.open(path, os.O_PATH)
                call_libc("syscall", _ADD_RULE, rules, _PATH_BENEATH, struct.pack("=Qi", rights, descriptor), 0)
                os.close(descriptor)
        call_libc("prctl", _NO_NEW_PRIVILEGES, 1, 0, 0, 0)
        return call_libc("syscall", _RESTRICT_SELF, rules, 0) == 0
    finally:
        os.close(rules)


def call_libc(name: str, *arguments: int | bytes) -> int:
    """Call a function of the C library with integers and buffers."""
    return int(ctypes.CDLL(None)[name](*(ctypes.c_long(x) if isinstance(x, int) else x for x in arguments)))
