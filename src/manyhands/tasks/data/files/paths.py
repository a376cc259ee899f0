"""Find data files that are not part of the package.

They are looked up in the given folder (``--data-dir``), in ``$MANYHANDS_DATA`` and in the user's cache
``~/.cache/manyhands``: in the folder itself, in one inside it with the data set's name, in any letter case, and in
``raw`` inside either, where torchvision puts files. Downloads go into the cache.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from pathlib import Path

from manyhands._internal.cache import get_cache_root
from manyhands.errors import BadInput


def iter_data_folders(name: str, folder: Path | None = None) -> Iterator[Path]:
    """Yield the folders that may hold the files of the named data set, in search order."""
    from_environment = os.environ.get("MANYHANDS_DATA")
    for root in (folder, Path(from_environment) if from_environment else None, get_cache_root()):
        if root is not None:
            candidates = list(dict.fromkeys((root, root / name, *_find_subfolders(root, name))))
            yield from candidates
            for directory in candidates:
                yield from _find_subfolders(directory, "raw")


def normalize_file_name(name: str) -> str:
    """Lowercase a name and strip its punctuation, since copies of a file differ in these.

    >>> normalize_file_name("FashionMNIST"), normalize_file_name("train-images.idx3-ubyte")
    ('fashionmnist', 'trainimagesidx3ubyte')
    """
    return "".join(c for c in name.lower() if c.isalnum())


def list_folder(directory: Path) -> list[Path]:
    """Return the entries of a folder, sorted; empty if it cannot be read."""
    try:
        return sorted(directory.iterdir())
    except OSError:
        return []


def _find_subfolders(directory: Path, name: str) -> list[Path]:
    """Find the subfolders called ``name``, ignoring case and punctuation."""
    return [
        p for p in list_folder(directory) if normalize_file_name(p.name) == normalize_file_name(name) and p.is_dir()
    ]


def find_folder(name: str, folder: Path | None, complete: Callable[[Path], bool]) -> Path | None:
    """Return the first search folder of the named data set for which ``complete(folder)`` is true, or None."""
    if folder is not None and not folder.is_dir():
        raise BadInput(f"the data folder {folder} does not exist; name one that does (--data-dir FOLDER).")
    return next((directory for directory in iter_data_folders(name, folder) if complete(directory)), None)
