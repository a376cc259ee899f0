"""The user's cache, ``~/.cache/manyhands``, which has one folder for each namespace.

A `Cache` holds measurements that can be taken again, so it never raises: an entry that is damaged or too old is a
miss, and one that cannot be written is dropped. Entries are written atomically, so processes can share a cache.
"""

import contextlib
import hashlib
import json
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from manyhands._internal import files


def get_cache_root() -> Path:
    """Return the folder that holds all namespaces, whether or not it exists."""
    return Path.home() / ".cache" / "manyhands"


def hash_key(key: str, digits: int = 32) -> str:
    """Return a truncated hexadecimal SHA-256 hash of ``key``, for use in a file name."""
    return hashlib.sha256(key.encode()).hexdigest()[:digits]


@dataclass
class Cache[Value]:
    """An on-disk cache with one JSON file per key in the folder ``namespace``. A key must include everything that its
    value depends on.
    """

    namespace: str
    #: Converts a value to what `json` can write.
    encode: Callable[[Value], Any]
    #: The inverse of ``encode``. For a damaged entry it raises `ValueError`, `TypeError`, `LookupError` or
    #: `AttributeError`.
    decode: Callable[[Any], Value]
    #: Returns the `time.time` at which a value expires; None if values never do.
    expiry: Callable[[Value], float] | None = None
    #: Whether this process also remembers what it stores, in case the folder cannot be written.
    in_memory: bool = False
    _memory: dict[Path, Value] = field(default_factory=dict, init=False, repr=False)

    def load(self, key: str) -> Value | None:
        """Return the value of ``key``; None if it is missing, damaged or expired."""
        path = self._get_path(key)
        try:
            value = self._memory[path] if path in self._memory else self.decode(files.parse_json(files.read(path)))
            return value if self.expiry is None or time.time() < self.expiry(value) else None
        except OSError, ValueError, TypeError, LookupError, AttributeError:
            return None

    def store(self, key: str, value: Value, *, on_disk: bool = True) -> None:
        """Cache ``value`` under ``key``. Pass ``on_disk=False`` for a key that is valid only in this process."""
        path = self._get_path(key)
        if self.in_memory:
            self._memory[path] = value
        if on_disk:
            with contextlib.suppress(OSError):
                path.parent.mkdir(parents=True, exist_ok=True)
                with files.open_atomic(path) as file:
                    json.dump(self.encode(value), file)

    def clear_memory(self) -> None:
        """Clear this process's in-memory entries; the cache files stay."""
        self._memory.clear()

    def _get_path(self, key: str) -> Path:
        return get_cache_root() / self.namespace / f"{hash_key(key)}.json"
