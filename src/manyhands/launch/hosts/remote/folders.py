"""List, read and write files on a host. Relative paths begin in its working folder."""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import secrets
import stat
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from manyhands._internal import files
from manyhands._internal.host.folder_lock import check_free
from manyhands.launch.hosts.channel import CHUNK_B

#: In a working folder: the checksum of each file as it was last sent. Only such a file may be overwritten.
SENT_FILE = ".manyhands-sent.json"
#: When the session began. It also keeps apart the unfinished files of hosts that share a disk.
began_ns = time.time_ns() - secrets.randbelow(10**6)


def list_tree(path: str) -> dict[str, list[int] | str]:
    """Return, by relative path, the size and time of each file in a folder and the target of each link.

    Hidden entries are left out: they are locks and unfinished files. A file is listed under the empty name.
    """
    found: dict[str, list[int] | str] = {}
    if os.path.isfile(path):
        status = os.stat(path)
        return {"": [status.st_size, status.st_mtime_ns]}
    for folder, subfolders, names in os.walk(path):
        subfolders[:] = [name for name in subfolders if not name.startswith(".")]
        for entry in (Path(folder, name) for name in (*subfolders, *names) if not name.startswith(".")):
            with contextlib.suppress(OSError):  # it was removed meanwhile
                status = entry.lstat()
                if stat.S_ISLNK(status.st_mode):
                    found[entry.relative_to(path).as_posix()] = os.readlink(entry)
                elif stat.S_ISREG(status.st_mode):
                    found[entry.relative_to(path).as_posix()] = [status.st_size, status.st_mtime_ns]
    return found


def get_sizes(paths: Sequence[str]) -> list[int | None]:
    """Return the size of each file; None if there is none."""
    return [os.path.getsize(path) if os.path.isfile(path) else None for path in paths]


def hash_files(paths: Sequence[str]) -> list[str | None]:
    """Return the SHA-256 of each file; None if there is nothing, and an empty text for what is no file."""
    # In this order, since a host that shares the disk may create the file between the two checks.
    return [None if not os.path.lexists(path) else _hash_file(path) if os.path.isfile(path) else "" for path in paths]


def _hash_file(path: str) -> str:
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def read_chunk(path: str, offset: int, size_B: int = CHUNK_B) -> bytes:
    """Return a part of a file."""
    files.check_regular(Path(path))
    with open(path, "rb") as file:
        return os.pread(file.fileno(), size_B, offset)


def write_chunk(path: str, offset: int, mode: int | None, data: bytes = b"") -> None:
    """Add a part to a hidden file, which replaces ``path`` after the last part: the one with the file's ``mode``."""
    target = Path(path)
    files.check_regular(target)
    target.parent.mkdir(parents=True, exist_ok=True)
    unfinished = target.with_name(f".{target.name[:100]}-{began_ns:x}")
    try:
        with open(unfinished, "r+b" if offset else "wb") as file:
            file.seek(offset)
            file.write(data)
        if mode is not None:
            unfinished.chmod(mode)
            unfinished.replace(target)
    except OSError as e:
        unfinished.unlink(missing_ok=True)
        raise OSError(e.errno, e.strerror, path) from None


def write_link(path: str, target: str) -> None:
    """Create or replace a symbolic link."""
    if os.path.islink(path):
        os.unlink(path)
    os.symlink(target, path)


def update_sent(checksums: Mapping[str, str]) -> dict[str, str]:
    """Add to the record of the files that were sent, and return all of it."""
    sent: dict[str, str] = {}
    with contextlib.suppress(OSError, ValueError, TypeError):
        sent |= json.loads(Path(SENT_FILE).read_bytes())
    if checksums:
        sent |= checksums
        with files.open_atomic(Path(SENT_FILE)) as file:
            json.dump(sent, file)
    return sent


def has_new_files(out: str | None) -> bool:
    """Return whether the ranks have written files in the working folder, apart from the run's folder and caches."""
    sent = update_sent({})
    times = {name: entry[1] for name, entry in list_tree(".").items() if not isinstance(entry, str)}
    new = (name for name, time_ns in times.items() if time_ns >= began_ns and name not in sent)
    return any("__pycache__" not in name and not name.startswith(f"{out}/") for name in new)


def remove_files(paths: Sequence[str]) -> None:
    """Remove files."""
    for path in paths:
        Path(path).unlink(missing_ok=True)


def check_writable(folder: str) -> None:
    """Raise OSError unless a folder exists, or can be created, and can be written. Changes nothing."""
    existing = next(path for path in (Path(folder).absolute(), *Path(folder).absolute().parents) if path.exists())
    if not (existing.is_dir() and os.access(existing, os.W_OK | os.X_OK)):
        raise ValueError(f"{folder} cannot be written there. A relative path would lie in its working folder.")


def make_folder(folder: str) -> None:
    """Create a folder and its parents."""
    os.makedirs(folder, exist_ok=True)


def move_aside(folder: str) -> str:
    """Rename the folder of an earlier run, unless it is in use; return its new path."""
    check_free(Path(folder), "the run's")
    new = f"{os.path.abspath(folder)}.before-{time.strftime('%Y%m%d-%H%M%S')}"
    os.rename(folder, new)
    return new


REQUESTS = (
    list_tree,
    get_sizes,
    hash_files,
    read_chunk,
    write_chunk,
    write_link,
    update_sent,
    has_new_files,
    remove_files,
    check_writable,
    make_folder,
    move_aside,
)
