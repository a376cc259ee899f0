"""Finds what a script has written in its view, and keeps only that."""

import contextlib
import errno
import os
import re
import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path

from manyhands.scripts.workspace.paths import LINK_MARK, is_within, iter_entries

#: In a workspace's folder: the view, and afterwards what the script has written in and outside its current folder.
ROOT, FILES, ELSEWHERE = "view", "files", "elsewhere"
#: There too: the files that the script's hooks write for us, and those of the overlays.
CONTROL, WORK = ".control", ".work"

#: How programs report a write that the workspace has rejected.
DENIED_WRITE = re.compile(r"Permission denied|Read-only file system|readonly database|Value too large for defined data")
#: The size and time of a file, by which a change shows.
Stamp = tuple[int, int]


def read_stamp(path: str) -> Stamp | None:
    """Return a file's stamp; None if there is no such file."""
    with contextlib.suppress(OSError):
        return (status := os.stat(path)).st_size, status.st_mtime_ns
    return None


def iter_files(root: str, folder: str = "") -> Iterator[str]:
    """Yield the real paths of the files and links in a view."""
    for entry in iter_entries(root + folder):
        if entry.is_dir(follow_symlinks=False):
            yield from iter_files(root, f"{folder}/{entry.name}")
        elif entry.is_symlink() or entry.is_file():
            yield f"{folder}/{entry.name}"


def iter_written(root: str, stamps: Mapping[str, Stamp | None]) -> Iterator[str]:
    """Yield the real paths of the files in a view that differ from their ``stamps``, or else from their originals."""
    files = (path for path in iter_files(root) if not os.path.islink(root + path))
    return (path for path in files if read_stamp(root + path) != (stamps.get(path) or read_stamp(path)))


def is_result(path: str) -> bool:
    """Return whether a written file is more than a cache of Python or git."""
    return "/__pycache__/" not in path and not path.endswith("/.git/index")


def collect_files(folder: Path, stamps: Mapping[str, Stamp | None], links: Mapping[str, str]) -> None:
    """Replace a workspace's view by what the script has written, and force that to the disk.

    What lies behind one of the project's ``links`` gets the place of that link.
    """
    root, link = str(folder / ROOT), folder / FILES
    for name in CONTROL, WORK:
        remove_tree(str(folder / name))
    if not os.path.isdir(root):
        return
    _prune(root, "", set(filter(is_result, iter_written(root, stamps))))
    for path, target in links.items():
        if os.path.exists(root + target) and not os.path.lexists(root + path):
            os.renames(root + target, root + path)  # which removes the empty parents
    if link.is_symlink():
        current = folder / link.readlink()
        link.unlink()
        if current.exists():
            os.renames(current, link)
    if os.path.exists(root):
        os.rename(root, folder / ELSEWHERE)


def _prune(root: str, folder: str, results: set[str]) -> None:
    for entry in list(iter_entries(root + folder)):
        original = f"{folder}/{entry.name}"
        with contextlib.suppress(PermissionError):
            if entry.is_symlink():
                _settle_link(root, original, results)
            elif entry.is_dir():
                _prune(root, original, results)
            elif original in results:
                with open(entry, "rb") as file:
                    os.fsync(file.fileno())
            else:
                os.unlink(entry)
    with contextlib.suppress(OSError):  # it is not empty
        os.rmdir(root + folder)


def _settle_link(root: str, original: str, results: set[str]) -> None:
    """Remove a link that the view has begun with, and let any other survive the move."""
    target = os.readlink(link := root + original)
    if target in (original, LINK_MARK + original, root + os.path.realpath(original)) or is_within(target, "/sys"):
        os.unlink(link)
    elif target.startswith(f"{LINK_MARK}/") and os.path.isfile(target):  # a file that the script has moved
        os.unlink(link)
        shutil.copy2(target, link)
    elif is_within(target, root) or (os.path.isabs(target) and any(is_within(x, target) for x in results)):
        os.unlink(link)
        os.symlink(os.path.relpath(root + target.removeprefix(root), os.path.dirname(link)), link)


def place_new_file(source: str, target: str) -> None:
    """Move a file or a link, also between disks, so that it appears whole. Raises OSError if the target exists."""
    if os.path.lexists(target):
        raise FileExistsError(errno.EEXIST, "a name is taken")
    os.makedirs(os.path.dirname(target), exist_ok=True)
    new = Path(target).with_name(f".manyhands-{os.urandom(4).hex()}")
    try:
        try:
            os.link(source, new, follow_symlinks=False)
        except OSError:
            shutil.copy2(source, new, follow_symlinks=False)
        open(target, "xb").close()
        new.replace(target)
    finally:
        new.unlink(missing_ok=True)
    os.unlink(source)


def remove_tree(top: str) -> None:
    """Remove a folder if it exists, also with folders in it that have no permissions."""
    with contextlib.suppress(OSError):
        if not os.access(top, os.R_OK | os.W_OK | os.X_OK):
            os.chmod(top, 0o700)
        for entry in list(iter_entries(top)):
            with contextlib.suppress(OSError):
                remove_tree(entry.path) if entry.is_dir(follow_symlinks=False) else os.unlink(entry)
        os.rmdir(top)
