"""Translate between the paths of the user's files on this machine and those of their copies on a host."""

import contextlib
import hashlib
import os
import re
from collections.abc import Iterable, Mapping
from pathlib import Path

#: In a working folder: the copies of files that lie outside the current folder, by their absolute path.
OUTSIDE_FOLDER = "_outside"
#: As JSON, the copy of each path of ``--send`` that begins with ``..``.
LINKS_VARIABLE = "MANYHANDS_LINKS"
_LEVEL = "_inner"


def get_working_folder(links: Iterable[str] = ()) -> str:
    """Return the default working folder on a host, from its home folder. Each folder on this machine has its own.

    It lies so deep that the relative paths of ``links`` meet neither another project nor the user's files.
    """
    current = Path.cwd()
    key = current.relative_to(Path.home()) if current.is_relative_to(Path.home()) else current
    name = re.sub(r"[^\w.-]", "_", key.name[:40], flags=re.ASCII) or "home"
    folder, depth = f".manyhands/{name}-{hashlib.sha256(os.fsencode(key)).hexdigest()[:8]}", _count_levels(links)
    return f"{folder}-{depth}{f'/{_LEVEL}' * depth}" if depth else folder


def _count_levels(links: Iterable[str]) -> int:
    return max((Path(link).parts.count(os.pardir) for link in links), default=0)


def link_sent_paths(links: Mapping[str, str]) -> None:
    """In a default working folder, make each relative path of ``links`` lead to its copy."""
    if links and Path.cwd().parts[-(depth := _count_levels(links)) :] == (_LEVEL,) * depth:
        for path, copy in links.items():
            # The first name is linked, so that any later choice of files below it is found, too.
            parts = Path(path).parts
            below = max(len(parts) - parts.count(os.pardir) - 1, 0)
            target = Path(os.path.abspath(os.path.join(copy, *[os.pardir] * below)))
            link = Path(*parts[: len(parts) - below])
            pairs = [(link / x.name, x) for x in target.glob("*")] if link.name == os.pardir else [(link, target)]
            for name, place in pairs:
                with contextlib.suppress(FileExistsError):  # by another rank, or an earlier command
                    name.symlink_to(place)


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
    return re.sub(rf"^.*/\.manyhands/[^/]+/(?:{_LEVEL}/)*(?:{OUTSIDE_FOLDER}(?=/))?", "", path)
