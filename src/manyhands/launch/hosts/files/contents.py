"""Checksums of files, and a folder in which copies wait under their checksums until they are put in place."""

import contextlib
import hashlib
import itertools
import os
import stat
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from pathlib import Path

from manyhands.launch.hosts.channel import CHUNK_B, keep_in_flight
from manyhands.launch.hosts.files.names import is_log
from manyhands.launch.hosts.files.versions import NO_FILE, FileVersion, Listing

#: Asks another machine for ``name``, ``content``, ``offset`` and ``size_B``; the result waits for those bytes.
StartRead = Callable[..., Callable[[], bytes]]
#: Up to this size, a file costs more in calls than in bytes.
SMALL_FILE_B = 2**17
#: A write this soon after another may leave a file's times as they are. Some file systems count in 2 s.
_TICK_NS, _COARSE_TICK_NS = 20 * 10**6, 2 * 10**9


def make_stamp(status: os.stat_result) -> str:
    """Return a text that changes whenever a file does."""
    return f"{status.st_size:x} {status.st_mtime_ns:x} {status.st_ctime_ns:x} {status.st_ino:x}"


def iter_chunks(path: str | Path, size_B: int, offset: int = 0) -> Iterator[bytes]:
    """Yield up to ``size_B`` bytes of a file."""
    with open(path, "rb", buffering=0) as file:
        file.seek(offset)
        while chunk := file.read(min(size_B, CHUNK_B)):
            size_B -= len(chunk)
            yield chunk


def hash_beginning(path: str | Path, size_B: int) -> str:
    """Return the SHA-256 of the first ``size_B`` bytes of a file."""
    if size_B <= SMALL_FILE_B:
        return hashlib.sha256(read_small(path, size_B)).hexdigest()
    digest = hashlib.sha256()
    for chunk in iter_chunks(path, size_B):
        digest.update(chunk)
    return digest.hexdigest()


def read_small(path: str | Path, size_B: int) -> bytes:
    """Return up to ``size_B`` bytes of a file, with as few calls as possible."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        data = os.read(descriptor, size_B)
        while len(data) < size_B and (rest := os.read(descriptor, size_B - len(data))):
            data += rest
        return data
    finally:
        os.close(descriptor)


class ChecksumCache(dict[str, tuple[str, str]]):
    """The stamp and checksum of files by their paths, so that an unchanged one is not read again."""

    def describe(self, path: str, status: os.stat_result) -> FileVersion:
        """Return the state of the regular file that has this ``status``."""
        stamp, content = self.get(path, ("", ""))
        if stamp != make_stamp(status):
            age_ns = abs(time.time_ns() - status.st_ctime_ns)
            content = hash_beginning(path, status.st_size)
            if age_ns > (_TICK_NS if status.st_ctime_ns % 10**7 else _COARSE_TICK_NS):
                self[path] = make_stamp(status), content
        return FileVersion(content, status.st_size, stat.S_IMODE(status.st_mode) & 0o777, status.st_mtime_ns)

    def find_content(self, path: str, size_B: int) -> str | None:
        """Return the checksum of a regular file; None if there is none of that size."""
        with contextlib.suppress(OSError, ValueError):
            if stat.S_ISREG((status := os.stat(path)).st_mode) and status.st_size == size_B:
                return self.describe(path, status).content
        return None


class ContentFolder:
    """Files that are named by their checksums. Each has been verified. The folder exists only while it has some."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def lacks(self, version: FileVersion) -> bool:
        """Return whether a version needs a file that is not here."""
        return version.is_file and not (self.path / version.content).exists()

    def list_lacking(self, versions: Iterable[FileVersion]) -> set[str]:
        """Return the contents that many versions need and that are not here."""
        present = os.listdir(self.path) if self.path.is_dir() else ()
        return {version.content for version in versions if version.is_file}.difference(present)

    def add(self, content: str, chunks: Iterable[bytes]) -> None:
        """Store ``chunks``, unless they have another checksum: their file has then changed meanwhile."""
        self.path.mkdir(parents=True, exist_ok=True)
        unfinished, digest = self.path / "unfinished", hashlib.sha256()
        try:
            with open(unfinished, "wb") as file:
                for chunk in chunks:
                    digest.update(chunk)
                    file.write(chunk)
            if digest.hexdigest() == content:
                unfinished.replace(self.path / content)
        finally:
            unfinished.unlink(missing_ok=True)

    def add_chunk(self, content: str, offset: int, is_last: bool, data: bytes) -> None:
        """Store the next part of a file that is sent unasked. The sender has verified it before the last part."""
        self.path.mkdir(parents=True, exist_ok=True)
        with open(unfinished := self.path / "unfinished", "r+b" if offset else "wb") as file:
            if file.seek(0, os.SEEK_END) != offset:
                raise ValueError("a part of a file could not be written.")
            file.write(data)
        if is_last:
            unfinished.replace(self.path / content)

    def copy_known(self, wanted: Iterable[FileVersion], paths: Mapping[str, str | Path]) -> None:
        """Add what this machine has already; ``paths`` says where each content was last seen."""
        for version in wanted:
            if version.content in paths and self.lacks(version):
                with contextlib.suppress(FileNotFoundError, IsADirectoryError, NotADirectoryError):
                    self.add(version.content, iter_chunks(paths[version.content], version.size_B))

    def fetch(self, wanted: Listing, start_read: StartRead, earlier: Listing) -> None:
        """Add the files of another machine. Of a log that begins with its ``earlier`` version, only the rest travels.

        That version is in this folder, or else under its name.
        """
        grown = {x: at for x, at in wanted.items() if is_log(x) and 0 < earlier.get(x, NO_FILE).size_B < at.size_B}
        with contextlib.suppress(FileNotFoundError):
            self._fetch_rests(grown, start_read, earlier)
        self._fetch_rests(wanted, start_read, {})

    def _fetch_rests(self, wanted: Listing, start_read: StartRead, earlier: Listing) -> None:
        names = {version.content: name for name, version in wanted.items() if self.lacks(version)}.values()
        offsets = {name: range(earlier.get(name, NO_FILE).size_B, wanted[name].size_B, CHUNK_B) for name in names}
        reads = keep_in_flight(
            start_read(name=name, content=wanted[name].content, offset=at, size_B=min(CHUNK_B, parts.stop - at))
            for name, parts in offsets.items()
            for at in parts
        )
        for name, parts in offsets.items():
            beginning: Iterable[bytes] = ()
            if parts.start:
                path = name if self.lacks(earlier[name]) else self.path / earlier[name].content
                beginning = iter_chunks(path, parts.start)
            rest = (read() for read in itertools.islice(reads, len(parts)))
            self.add(wanted[name].content, itertools.chain(beginning, rest))

    def clear(self, keep: Collection[str] = ()) -> None:
        """Remove all contents but those in ``keep``."""
        with contextlib.suppress(OSError):
            for path in self.path.iterdir():
                if path.name not in keep:
                    path.unlink()
            self.path.rmdir()
