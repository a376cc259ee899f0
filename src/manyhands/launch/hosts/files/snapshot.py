"""The user's files as they are when a command begins, and how they get to a host."""

import hashlib
import logging
import os
import stat
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future
from pathlib import Path

from manyhands.errors import BadInput
from manyhands.launch.hosts.channel import CHUNK_B, HostMessage, keep_in_flight
from manyhands.launch.hosts.connection import HostConnection, HostProblem
from manyhands.launch.hosts.files.contents import SMALL_FILE_B, ChecksumCache, iter_chunks, read_small
from manyhands.launch.hosts.files.versions import FOLDER, FileVersion, Listing

log = logging.getLogger(__name__)

#: A transfer above this size is announced.
ANNOUNCED_B = 10 * 10**6
#: Limits for the small files held in memory, code first, for a host that needs them after the user has edited them.
MAX_HELD_FILES, MAX_HELD_B = 5000, 50 * 10**6
#: The number of small files from which many travel in one message, and the approximate size of an entry in it.
MIN_PACKED_FILES, _ENTRY_B = 64, 120


class FileSnapshot:
    """The `versions` that all hosts start from."""

    def __init__(self, checksums: ChecksumCache) -> None:
        self.versions: Listing = {}
        #: Where each file is on this machine.
        self.paths: dict[str, str] = {}
        self._checksums = checksums
        self._held: dict[str, bytes] = {}
        self._held_B = 0

    def add(self, sources: Mapping[str, str | Path]) -> None:
        """Add regular files and empty folders, given by their names on a host. Raises `BadInput`."""
        for name, source in sources.items():
            path = self.paths[name] = os.fspath(source)
            try:
                if stat.S_ISDIR((status := os.stat(path)).st_mode):
                    self.versions[name] = FileVersion(FOLDER)
                    continue
                version = self._checksums.describe(path, status)
                if version.size_B < CHUNK_B and len(self._held) < MAX_HELD_FILES and self._held_B < MAX_HELD_B:
                    data = self._held[name] = read_small(path, CHUNK_B)
                    self._held_B += len(data)
                    version = version._replace(content=hashlib.sha256(data).hexdigest(), size_B=len(data))
            except OSError as e:
                raise BadInput(f"{path} cannot be read ({e.strerror}), so it cannot be sent to the hosts.") from None
            self.versions[name] = version

    def has_changed(self, name: str) -> bool:
        """Return whether a file here is no longer as in the snapshot."""
        version = self.versions[name]
        return version.is_file and self._checksums.find_content(self.paths[name], version.size_B) != version.content

    def get_held(self, name: str) -> bytes | None:
        """Return a file's content, if it is held in memory."""
        return self._held.get(name)

    def send(self, host: HostConnection, wanted: Listing, present: Listing) -> set[str]:
        """Give a host the contents that it lacks for these versions. Raises `HostProblem`.

        Return the names of the small files that it has put in place at once, since nothing is ``present`` there.
        """
        sizes = {version.content: version.size_B for version in wanted.values() if version.is_file}
        lacking = set(host.call("find_lacking", sizes=sizes))
        announce_transfer(sum(sizes[content] for content in lacking), f"to {host.name}")
        small = [
            x for x, at in wanted.items() if at.content in lacking and at.size_B <= SMALL_FILE_B and x not in present
        ]
        placed: set[str] = set()
        if len(small) >= MIN_PACKED_FILES:
            for answer in keep_in_flight(self._send_packed(host, small)):
                placed.update(host.wait(answer)["value"])
        sent = {at.content: name for name, at in wanted.items() if at.content in lacking and name not in placed}
        for answer in keep_in_flight(self._send_chunks(host, sent)):
            host.wait(answer)
        return placed

    def _send_chunks(self, host: HostConnection, sent: Mapping[str, str]) -> Iterator[Future[HostMessage]]:
        for content, name in sent.items():
            offset = 0
            for data in self._read(name, host):
                is_last = offset + len(data) == self.versions[name].size_B
                yield host.request("add_chunk", content=content, offset=offset, is_last=is_last, data=data)
                offset += len(data)

    def _send_packed(self, host: HostConnection, small: Sequence[str]) -> Iterator[Future[HostMessage]]:
        pack, size_B = [], 0
        for count, name in enumerate(small, 1):
            pack.append(name)
            size_B += self.versions[name].size_B + len(name) + _ENTRY_B
            if size_B >= CHUNK_B or count == len(small):
                data = b"".join([part for x in pack for part in self._read(x, host)])
                yield host.request("add_files", new={x: self.versions[x][:4] for x in pack}, data=data)
                pack, size_B = [], 0

    def _read(self, name: str, host: HostConnection) -> Iterator[bytes]:
        """Yield the parts of a file, the last only if all are as in the snapshot."""
        if (last := self._held.get(name)) is None:
            version, path, digest, last = self.versions[name], self.paths[name], hashlib.sha256(), b""
            try:
                is_small = version.size_B <= SMALL_FILE_B
                for chunk in [read_small(path, version.size_B)] if is_small else iter_chunks(path, version.size_B):
                    yield from filter(None, [last])
                    digest.update(last := chunk)
            except OSError as e:
                raise HostProblem(host.name, f"it needs {path}, which cannot be read ({e.strerror}).") from None
            if digest.hexdigest() != version.content:
                raise HostProblem(host.name, f"it needs {path}, which has changed here since the command began.")
        yield last


def announce_transfer(size_B: int, where: str) -> None:
    """Log that files are being copied, if that may take a while."""
    if size_B > ANNOUNCED_B:
        log.warning("copying %.0f MB %s", size_B / 1e6, where)
