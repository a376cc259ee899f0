"""Looks up what a path means to a workspace. Each script imports this before its first line, so it imports little."""

import os
from collections.abc import Collection, Iterator, Mapping

#: The kinds of places. The script has its own version of a file, unless it lies in a place of another kind.
OWN = "own"
#: All scripts write these in place: caches, devices, and what ``--shared`` names.
COMMON = "common"

#: The targets of our links begin with this, which tells them from the script's own.
LINK_MARK = "/."
#: Code, and what configures it.
CODE_SUFFIXES = ".py", ".sh"
CONFIGURATION_SUFFIXES = ".yaml", ".yml", ".toml", ".json", ".jsonnet", ".ini", ".cfg", ".conf", ".gin", ".env"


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


def find_kind(places: Mapping[str, str], path: str) -> str:
    """Return the kind of the innermost place that holds a path without links.

    >>> places = {"/data": COMMON, "/data/project": OWN}
    >>> find_kind(places, "/data/a"), find_kind(places, "/data/project/a"), find_kind(places, "/home/a")
    ('common', 'own', 'own')
    """
    return next((places[x] for x in (path, *iter_parents(path)) if x in places), OWN)


def iter_parts_without(folder: str, holes: Collection[str]) -> Iterator[str]:
    """Yield the largest files and folders that together cover a folder, apart from some ``holes`` below it."""
    if not (holes := [hole for hole in holes if is_within(hole, folder)]):
        yield folder
    elif folder not in holes and os.access(folder, os.R_OK):
        for name in os.listdir(folder):
            if not os.path.islink(path := os.path.join(folder, name)):
                yield from iter_parts_without(path, holes)


def choose_target(original: str, *, root: str, places: Mapping[str, str]) -> str:
    """Return where a copied view's link for one of the user's entries leads. The user's links keep their meaning."""
    real = os.path.realpath(original) if os.path.islink(original) else original
    if find_kind(places, real) == COMMON:
        return original
    return root + real if real != original and os.path.lexists(root + real) else LINK_MARK + original
