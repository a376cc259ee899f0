"""Find, download and read the files of the built-in data sets."""

import contextlib
import hashlib
import http.client
import os
import struct
import time
import urllib.request
import zlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from math import prod
from pathlib import Path
from typing import IO, Any

import numpy as np
from numpy.typing import NDArray

from manyhands._internal.cache import get_cache_root
from manyhands._internal.files import atomic_path
from manyhands.errors import BadInput, DamagedFile

_CHUNK_B = 1 << 18
_GZIP_MAGIC = b"\x1f\x8b"
_WRONG_CONTENT = "some of its bytes differ, or it belongs to another data set whose files have the same names"
_MAX_GZIP_OVERHEAD_B = 1 << 16  # what gzip may add to incompressible content: 5 bytes in 16 KiB, and the file's name


# -- paths -------------------------------------------------------------------------------------------------------------
# Find data files that are not part of the package.
#
# They are looked up in the given folder (``--data-dir``), in ``$MANYHANDS_DATA`` and in the user's cache
# ``~/.cache/manyhands``: in the folder itself, in one inside it with the data set's name, in any letter case, and in
# ``raw`` inside either, where torchvision puts files. Downloads go into the cache.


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


# -- download ----------------------------------------------------------------------------------------------------------


class _HttpsOnlyRedirectHandler(urllib.request.HTTPRedirectHandler):
    def redirect_request(self, req: Any, fp: IO[bytes], code: int, msg: str, headers: Any, newurl: str) -> Any:
        if not newurl.startswith("https://"):
            raise OSError(f"{req.full_url} redirects to {newurl}, which is not HTTPS")
        return super().redirect_request(req, fp, code, msg, headers, newurl)


def _open_url(url: str, timeout_s: float) -> Any:
    if not url.startswith("https://"):
        raise OSError(f"{url} is not HTTPS")
    return urllib.request.build_opener(_HttpsOnlyRedirectHandler).open(url, timeout=timeout_s)


def fetch(
    url: str,
    to: Path,
    *,
    cap_B: int,
    check: Callable[[bytes], object],
    timeout_s: float = 4.0,
    deadline_s: float = 120.0,
) -> None:
    """Download ``url`` to the file ``to``, completely or not at all. Raises `OSError`, or what ``check`` raises.

    ``timeout_s`` limits each wait for the network and ``deadline_s`` the whole download; more than ``cap_B`` bytes are
    an error.
    """
    deadline = time.monotonic() + deadline_s
    chunks: list[bytes] = []
    try:
        with contextlib.closing(_open_url(url, timeout_s)) as response:
            while chunk := response.read(_CHUNK_B):
                chunks.append(chunk)
                if sum(map(len, chunks)) > cap_B:
                    raise OSError(f"{url} sends more than {cap_B:,} bytes")
                if time.monotonic() > deadline:
                    raise TimeoutError(f"{url} took longer than {deadline_s:.0f} s")
    except http.client.HTTPException as e:  # incomplete, or not HTTP; this is not an OSError
        raise OSError(f"{url}: {type(e).__name__}") from e
    content = b"".join(chunks)
    check(content)
    to.parent.mkdir(parents=True, exist_ok=True)
    with atomic_path(to) as new_path:
        new_path.write_bytes(content)


# -- idx ---------------------------------------------------------------------------------------------------------------
# Read and validate IDX files (MNIST's format), plain or gzipped, against a known length and optional SHA-256.
#
# The checksum is that of the *decompressed* content, so plain files and files compressed by another program are both
# accepted. No more is read or unpacked than a valid file can have: a gzip bomb ends one byte after the expected length.
#
#     idx: two zero bytes, type (8 = unsigned byte), number of dims d, d sizes (big-endian, 4 bytes each), the elements


@dataclass(frozen=True)
class IdxFile:
    """The expected format of one idx file of unsigned bytes. Without a checksum only its format is checked."""

    name: str
    shape: tuple[int, ...]
    sha256: str

    @property
    def header(self) -> bytes:
        """The expected header of the IDX file: its magic number and the size of each dim."""
        return struct.pack(f">4B{len(self.shape)}I", 0, 0, 8, len(self.shape), *self.shape)

    @property
    def content_B(self) -> int:
        """Length of the decompressed content."""
        return len(self.header) + prod(self.shape)

    @property
    def max_file_B(self) -> int:
        """The maximum size of a valid file, plain or compressed."""
        return self.content_B + self.content_B // 1000 + _MAX_GZIP_OVERHEAD_B

    def read_elements(self, path: Path) -> NDArray[np.uint8]:
        """Return the file's elements as a read-only array; raise `DamagedFile` if it is not as expected."""
        with path.open("rb") as f:
            raw = f.read(self.max_file_B + 1)
        return self.decode(raw, str(path))

    def decode(self, raw: bytes, where: str) -> NDArray[np.uint8]:
        """Validate a plain or gzipped IDX file's bytes and return its array; ``where`` names the file in errors."""
        content = raw
        problem = ""
        if raw.startswith(_GZIP_MAGIC):
            decompressor = zlib.decompressobj(wbits=zlib.MAX_WBITS | 16)
            try:
                content = decompressor.decompress(raw, self.content_B + 1)
            except zlib.error as e:
                content = b""
                problem = f"it cannot be unpacked ({e})"
        problem = problem or self._describe_mismatch(content)
        if self.sha256 and (digest := hashlib.sha256(content).hexdigest()) != self.sha256:
            raise DamagedFile(
                f"{where} is damaged: {problem or _WRONG_CONTENT}. SHA-256 of its content: found {digest}, expected "
                f"{self.sha256}. Delete the file and get {self.name} again: a fresh copy, plain or as .gz, works."
            )
        if problem:
            raise DamagedFile(f"{where} is not a valid {self.name}: {problem}. Get the file again, plain or as .gz.")
        return np.frombuffer(content, np.uint8, offset=len(self.header)).reshape(self.shape)

    def _describe_mismatch(self, content: bytes) -> str:
        """Describe how an IDX file's header or length differs from the expected one; return "" if both match."""
        magic = self.header[:4]
        if content[:4] != magic:
            return f"it begins with {content[:4].hex() or 'nothing'}; such an idx file begins with {magic.hex()}"
        if len(content) < self.content_B:
            return f"it ends after {len(content):,} of {self.content_B:,} bytes"
        if len(content) > self.content_B:
            return f"it has more than the expected {self.content_B:,} bytes"
        sizes = content[4 : len(self.header)]
        return (
            "" if sizes == self.header[4:] else f"its dims are {sizes.hex(' ', 4)}, not {self.header[4:].hex(' ', 4)}"
        )


def find_files(directory: Path, files: Sequence[IdxFile]) -> list[Path] | None:
    """Return the path of each of ``files`` in a folder, or None if one is missing. Names may differ in case and
    punctuation, and plain files come before gzipped ones.

    Kaggle's copies, for example, are named ``train-images.idx3-ubyte``, or each lies in a folder of its own name.
    """
    available: dict[str, Path] = {}
    exact = {name for file in files for name in (file.name, f"{file.name}.gz")}
    for path in sorted(list_folder(directory), key=lambda p: p.name not in exact):
        inner = path / path.name if path.is_dir() else path
        if inner.is_file():
            available.setdefault(normalize_file_name(path.name), inner)
    paths = [
        available.get(normalize_file_name(f.name)) or available.get(normalize_file_name(f"{f.name}.gz")) for f in files
    ]
    return [path for path in paths if path is not None] if all(paths) else None
