"""Asks Linux to ignore changes of a file's permissions, owner, times and attributes, which Landlock does not cover.

A seccomp filter cannot see paths, so these calls report success and do nothing, also on scratch files. Failing instead
would break every ``cp -p`` and ``shutil.copy``. The numbers are those of ``asm/unistd.h``, ``linux/audit.h``,
``linux/filter.h`` and ``linux/seccomp.h``.
"""

import ctypes
import platform
import struct
import sys
from typing import NamedTuple

from manyhands.scripts.workspace.libc import call_libc


class _Architecture(NamedTuple):
    audit_id: int
    seccomp_call: int
    metadata_calls: tuple[int, ...]  # all forms of chmod, chown, utime, setxattr and removexattr


_NEWER_CALLS = 452, 463, 466  # fchmodat2, setxattrat and removexattrat have one number everywhere
_ARCHITECTURES = {
    "x86_64": _Architecture(
        0xC000003E, 317, (90, 91, 92, 93, 94, 132, 188, 189, 190, 197, 198, 199, 235, 260, 261, 268, 280)
    ),
    "aarch64": _Architecture(0xC00000B7, 277, (5, 6, 7, 14, 15, 16, 52, 53, 54, 55, 88)),
}
_LOAD, _JUMP_IF_EQUAL, _RETURN = 0x20, 0x15, 0x06
_CALL_OFFSET, _ARCHITECTURE_OFFSET = 0, 4
_ALLOW, _SKIP = 0x7FFF0000, 0x00050000  # the second is "fail with errno 0"
_SET_FILTER, _HAS_ACTION = 1, 2
_KEEP_SPECULATION = 4  # otherwise some kernels slow down the process that is being timed


def is_available() -> bool:
    """Return whether this system supports the seccomp filter that ignores changes of file metadata."""
    architecture = _ARCHITECTURES.get(platform.machine())
    if sys.platform != "linux" or architecture is None:
        return False
    return call_libc("syscall", architecture.seccomp_call, _HAS_ACTION, 0, struct.pack("=I", _SKIP)) == 0


def ignore_metadata_changes() -> bool:
    """Permanently make file metadata calls such as ``chmod`` no-ops in this thread and its children. Return whether
    that worked. Call it after applying Landlock.
    """
    if not is_available():
        return False
    architecture = _ARCHITECTURES[platform.machine()]
    calls = architecture.metadata_calls + _NEWER_CALLS
    program = [  # operation, instructions to skip if true, and if false, operand
        (_LOAD, 0, 0, _ARCHITECTURE_OFFSET),
        (_JUMP_IF_EQUAL, 0, len(calls) + 1, architecture.audit_id),
        (_LOAD, 0, 0, _CALL_OFFSET),
        *((_JUMP_IF_EQUAL, len(calls) - k, 0, call) for k, call in enumerate(calls)),
        (_RETURN, 0, 0, _ALLOW),
        (_RETURN, 0, 0, _SKIP),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("=HBBI", *instruction) for instruction in program))
    header = struct.pack("HP", len(program), ctypes.addressof(code))
    return call_libc("syscall", architecture.seccomp_call, _SET_FILTER, _KEEP_SPECULATION, header) == 0
