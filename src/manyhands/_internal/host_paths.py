"""Translate between the paths of the user's files on this machine and those of their copies on a host."""

from __future__ import annotations

import hashlib
import os
import re
from pathlib import Path

#: In a working folder: the copies of files that lie outside the current folder, by their absolute path.
OUTSIDE_FOLDER = "_outside"


def get_working_folder() -> str:
    """Return the default working folder on a host, from its home folder. Each folder on this machine has its own."""
    current = Path.cwd()
    key = current.relative_to(Path.home()) if current.is_relative_to(Path.home()) else current
    name = re.sub(r"[^\w.-]", "_", key.name[:40], flags=re.ASCII) or "home"
    return f".manyhands/{name}-{hashlib.sha256(os.fsencode(key)).hexdigest()[:8]}"


def get_host_path(path: str | os.PathLike[str]) -> str:
    """Return the place of a local file's copy, from a host's working folder."""
    relative = os.path.normpath(path)
    if os.path.isabs(relative) or relative.startswith(os.pardir):  # `relpath` takes longer than reading a small file
        relative = os.path.relpath(path)
    return OUTSIDE_FOLDER + os.path.abspath(path) if relative.split(os.sep)[0] == os.pardir else relative


def get_local_path(path: str) -> str:
    """Return the original of a copy in a host's default working folder. Any other path stays as it is.

    >>> get_local_path("/home/me/.manyhands/project-0123abcd/data/table.csv")
    'data/table.csv'
    """
    return re.sub(rf"^.*/\.manyhands/[^/]+/(?:{OUTSIDE_FOLDER}(?=/))?", "", path)
