"""Keep the paths of Unix sockets short enough, however long ``TMPDIR`` is.

Job schedulers and build systems set long ones. Only the private folders of sockets move; other files stay in TMPDIR.
"""

import multiprocessing
import os
import sys
import tempfile
from multiprocessing import util

from manyhands._internal.host import system
from manyhands.errors import BadInput

#: The size of ``sun_path`` without its final zero.
MAX_SOCKET_PATH_B = 107 if sys.platform == "linux" else 103
#: Where sockets go if the temporary directory's path is too long.
FALLBACK_DIRS = ("/tmp", "/var/tmp", "/dev/shm")
#: The longest suffix added to a directory: a worker group's folder and socket. Multiprocessing adds two bytes less.
_MAX_SUFFIX_B = len("/manyhands-4194304-12345678/socket")


def find_socket_dir() -> str:
    """Return the directory in which to make a private folder for sockets."""
    usual = tempfile.gettempdir()
    for folder in (usual, *FALLBACK_DIRS):
        if _is_short(folder) and os.access(folder, os.W_OK | os.X_OK):
            return folder
    raise BadInput(
        f"TMPDIR={usual}: processes connect through a socket in it, so it must be writable and have at most "
        f"{MAX_SOCKET_PATH_B - _MAX_SUFFIX_B} bytes; {', '.join(FALLBACK_DIRS)} cannot be written instead. Set a "
        "shorter TMPDIR."
    )


def shorten_for_multiprocessing() -> None:
    """Move multiprocessing's temporary folder to `find_socket_dir` if its path is too long for sockets. Child processes
    inherit the folder, and it is removed at exit.
    """
    config = vars(multiprocessing.current_process())["_config"]
    current = os.path.dirname(config.get("tempdir") or "") or tempfile.gettempdir()
    if system.IS_WINDOWS or _is_short(current):  # Windows uses named pipes
        return
    usual = tempfile.tempdir
    tempfile.tempdir = find_socket_dir()
    try:
        config.pop("tempdir", None)
        util.get_temp_dir()
    finally:
        tempfile.tempdir = usual


def _is_short(folder: str) -> bool:
    return len(os.fsencode(folder)) + _MAX_SUFFIX_B <= MAX_SOCKET_PATH_B
