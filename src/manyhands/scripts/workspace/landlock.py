"""Asks Linux to reject writes outside some folders, also those of compiled code and child processes.

Landlock (Linux 5.13) needs no privileges. The numbers are those of ``linux/landlock.h`` and ``linux/prctl.h``.
"""

import contextlib
import os
import struct
import sys
from collections.abc import Iterable

from manyhands.scripts.workspace.libc import call_libc, require_libc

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


def is_available() -> bool:
    """Return whether `restrict_writes` can work here."""
    return get_version() >= _MIN_VERSION


def restrict_writes(writable: Iterable[str]) -> None:
    """Permanently limit this thread and all that it starts to some files and folders. Raises OSError."""
    write = _WRITE | (_TRUNCATE if get_version() >= COMPLETE_VERSION else 0)
    everything = write | _REMOVE_AND_MAKE | _MOVE
    rules = require_libc("syscall", _CREATE_RULESET, struct.pack("=Q", everything), 8, 0)
    try:
        for path in writable:
            with contextlib.suppress(OSError):  # it has just been removed
                descriptor = os.open(path, os.O_PATH)
                rule = struct.pack("=Qi", everything if os.path.isdir(descriptor) else write, descriptor)
                call_libc("syscall", _ADD_RULE, rules, _PATH_BENEATH, rule, 0)
                os.close(descriptor)
        require_libc("prctl", _NO_NEW_PRIVILEGES, 1, 0, 0, 0)
        require_libc("syscall", _RESTRICT_SELF, rules, 0)
    finally:
        os.close(rules)
