"""Looks up what a path means to a workspace. Each script imports this before its first line, so it imports little."""

import contextlib
import os
from collections.abc import Collection, Iterator, Mapping

#: The targets of our links begin with this, which tells them from the script's own.
LINK_MARK = "/."


def is_within(path: str, folder: str) -> bool:
    """Return whether ``path`` is ``folder`` or lies below it; both are absolute."""
    return (path + os.sep).startswith(folder.rstrip(os.sep) + os.sep)


def is_within_any(path: str, folders: Collection[str]) -> bool:
    """Return whether a path `is_within` one of some folders, which end without a slash."""
    return any(x in folders for x in (path, *iter_parents(path)))


def is_source(folder: str, project: str) -> bool:
    """Return whether a folder of the import path has a project's own code, and not an environment that lies there."""
    return is_within(folder, project) and "/lib/python" not in folder


def iter_parents(path: str) -> Iterator[str]:
    """Yield the folders above an absolute path, from the nearest to the root."""
    while (parent := os.path.dirname(path)) != path:
        yield (path := parent)


def find_existing(path: str) -> str:
    """Return an absolute path if it exists, or else the nearest folder above it that does."""
    return next(filter(os.path.exists, (path, *iter_parents(path))))


def is_own(places: Mapping[str, bool], path: str) -> bool:
    """Return whether a script has its own version of a real path. The innermost of the ``places`` decides."""
    return next((places[x] for x in (path, *iter_parents(path)) if x in places), True)


def iter_entries(folder: str) -> Iterator[os.DirEntry[str]]:
    """Yield the entries of a folder, if it can be read."""
    with contextlib.suppress(OSError), os.scandir(folder) as entries:
        yield from entries


def choose_target(original: str, *, root: str, places: Mapping[str, bool]) -> str:
    """Return where a copied view's link for one of the user's entries leads. The user's links keep their meaning."""
    real = os.path.realpath(original) if os.path.islink(original) else original
    if not is_own(places, real):
        return original
    return root + real if real != original and os.path.lexists(root + real) else LINK_MARK + original
