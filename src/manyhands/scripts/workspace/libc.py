"""Calls the C library, for the system calls that Python has no function for."""

import ctypes
import functools
import os
import shutil
import sys

_FICLONE = 0x40049409  # of linux/fs.h


@functools.cache
def _load_libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


def call_libc(name: str, *arguments: int | bytes | str) -> int:
    """Call a function with integers, buffers and paths."""
    converted = (ctypes.c_long(x) if isinstance(x, int) else os.fsencode(x) for x in arguments)
    return int(getattr(_load_libc(), name)(*converted))


def require_libc(name: str, *arguments: int | bytes | str) -> int:
    """Call a function as `call_libc` does, and raise OSError if it fails."""
    if (result := call_libc(name, *arguments)) < 0:
        raise OSError(ctypes.get_errno(), f"{name}: {os.strerror(ctypes.get_errno())}")
    return result


def copy_file(source: str, target: str) -> None:
    """Copy a file with its permissions and times, as a clone where the file system has them."""
    if not try_clone(source, target):
        shutil.copyfile(source, target)
    shutil.copystat(source, target)


def try_clone(source: str, target: str) -> bool:
    """Make a file that shares the blocks of another; return whether the file system can."""
    if sys.platform == "darwin":
        return call_libc("clonefile", source, target, 0) == 0
    with open(source, "rb") as original, open(target, "wb") as clone:
        return call_libc("ioctl", clone.fileno(), _FICLONE, original.fileno()) == 0
