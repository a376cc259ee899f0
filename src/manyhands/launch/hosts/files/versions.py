"""The versions of a file, and which of them is the newest. Clocks of different machines are never compared.

Descent is tracked with version vectors (Parker et al. 1983, Detection of mutual inconsistency in distributed systems).
"""

import re
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

#: The contents that are no checksum. That of a link goes on with its target.
ABSENT, FOLDER, LINK = "", "/", "->"
#: The author of changes on the supervisor's machine; no host can have this name.
USER = "(user)"
#: A period ends at each barrier. Those of an attempt begin at a multiple of this.
PERIODS_PER_ATTEMPT = 2**40
_CONTENT = re.compile(rf"[0-9a-f]{{64}}|{FOLDER}|{LINK}[^\0]+|{ABSENT}")


class FileVersion(NamedTuple):
    """A state of a file, folder or link. Without an ``author`` it is that of the snapshot, from which all descend."""

    content: str = ABSENT  # the SHA-256 of a file
    size_B: int = 0
    mode: int = 0
    mtime_ns: int = 0  # kept, since scripts find their newest checkpoint by it
    author: str = ""
    period: int = 0
    writes: Mapping[str, int] = {}  # by author, the last write from which it descends

    @property
    def is_file(self) -> bool:
        """Whether it is a regular file."""
        return self.content[:1].isalnum()

    @property
    def state(self) -> FileVersion:
        """The same without its history."""
        return FileVersion(self.content, self.size_B, self.mode, self.mtime_ns)

    def descends_from(self, other: FileVersion) -> bool:
        """Return whether this is ``other``, or was written on a machine that had had it."""
        return self.writes.get(other.author, 0) >= other.writes.get(other.author, 0)

    def derive(self, state: FileVersion, author: str, period: int) -> FileVersion:
        """Return the version that ``author`` makes by changing this one to ``state``."""
        number = max(time.time_ns(), self.writes.get(author, 0) + 1)  # a count would repeat after a power failure
        return state._replace(author=author, period=period, writes={**self.writes, author: number})


NO_FILE = FileVersion()
Listing = dict[str, FileVersion]


def parse_listing(document: Mapping[str, Sequence[Any]]) -> Listing:
    """Return the listing that another machine has sent as JSON, without entries that are no versions."""
    versions = {name: FileVersion(*fields) for name, fields in document.items()}
    return {name: version for name, version in versions.items() if _CONTENT.fullmatch(version.content)}


def group_offers[T](listings: Iterable[tuple[T, Listing]]) -> dict[str, list[tuple[T, FileVersion]]]:
    """Return for each name who offers which version of it."""
    offers = defaultdict(list)
    for source, listing in listings:
        for name, version in listing.items():
            offers[name].append((source, version))
    return offers


def sort_current(versions: Sequence[FileVersion], hosts: Sequence[str], *, by_size: bool = False) -> list[FileVersion]:
    """Return one version for each content that has no descendant. The first is the one that gets the name.

    That is the user's, or else one of the last period: a file rather than its removal, and of the earliest host.
    """

    def get_priority(version: FileVersion) -> tuple[object, ...]:
        exists = version.content != ABSENT
        position = hosts.index(version.author) if version.author in hosts else len(hosts)
        is_users = exists and version.author == USER
        return is_users, version.period, exists, version.size_B * by_size, -position, version.author

    current: dict[str, FileVersion] = {}
    for version in sorted(versions, key=get_priority, reverse=True):
        if not any(other.descends_from(version) and not version.descends_from(other) for other in versions):
            current.setdefault(version.content, version)
    return list(current.values())
