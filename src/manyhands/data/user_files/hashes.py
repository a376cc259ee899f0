"""Hashes of samples, which are the same in every format of a file, on every machine and in every release."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
from numpy.typing import NDArray

Hashes = NDArray[np.uint64]
Mask = NDArray[np.bool_]

_GOLDEN_RATIO = np.uint64(0x9E3779B97F4A7C15)
#: So many samples are hashed at once, which stay in the cache.
_BLOCK_SAMPLES = 2**15


def hash_texts(texts: Iterable[str | bytes]) -> Hashes:
    """Return a hash of each text; 0 for an empty one."""
    data = (text.encode(errors="surrogatepass") if isinstance(text, str) else text for text in texts)
    digests = b"".join(hashlib.blake2b(x, digest_size=8).digest() if x else bytes(8) for x in data)
    return np.frombuffer(digests, "<u8").astype(np.uint64)


def hash_numbers(values: NDArray[Any]) -> Hashes:
    """Return a hash of each number as a float32, which every format of a file keeps; 0 for zero and NaN."""
    with np.errstate(over="ignore"):
        rounded = values.astype(np.float32)
    rounded[(rounded == 0) | np.isnan(rounded)] = 0
    return rounded.view(np.uint32).astype(np.uint64)


def place_hashes(hashes: Hashes, place: int) -> Hashes:
    """Return the hashes of one field of the samples in a form that can be added to those of other places."""
    return _mix(hashes * np.uint64((2 * place + 1) * int(_GOLDEN_RATIO) % 2**64))


def _mix(x: Hashes) -> Hashes:
    """Scramble an array in place, as SplitMix64 does (Steele, Lea & Flood 2014). Zero stays zero."""
    for shift, factor in (30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB):
        x ^= x >> np.uint64(shift)
        x *= np.uint64(factor)
    x ^= x >> np.uint64(31)
    return x


def draw(hashes: Hashes, copies: Hashes | None = None) -> NDArray[np.float64]:
    """Return a uniform number from 0 to below 1 for each hash, and another one for each number of ``copies``."""
    return (_mix(hashes + (_GOLDEN_RATIO if copies is None else copies * _GOLDEN_RATIO)) >> np.uint64(11)) / 2.0**53


def sort_distinct(hashes: Hashes) -> Hashes:
    """Return what `np.unique` does, whose hash table takes many times as long as sorting."""
    ordered = np.sort(hashes)
    return np.concatenate([ordered[:1], ordered[1:][ordered[1:] != ordered[:-1]]])


def is_among(hashes: Hashes, ordered: Hashes) -> Mask:
    """Return which hashes occur in a sorted array."""
    found = np.zeros(len(hashes), dtype=bool)
    if len(ordered):
        order = np.argsort(hashes)  # ascending searches stay in the cache
        found[order] = ordered.take(np.searchsorted(ordered, hashes[order]), mode="clip") == hashes[order]
    return found


def estimate_agreement(hashes: Hashes) -> float:
    """Return the probability that two samples have the same hash, as if one more pair had."""
    counts = np.unique(hashes, return_counts=True)[1]
    return float((counts * (counts - 1.0)).sum() + 2) / (len(hashes) * (len(hashes) - 1) + 2)


class SampleFields:
    """The inputs of a file's samples by name: floats for quantities, and hashes for everything else.

    ``are_columns``: whether these are single values, in which different samples may agree by chance.
    """

    def __init__(self, values: Mapping[str, NDArray[Any]], *, are_columns: bool = False) -> None:
        self.values = values
        self.are_columns = are_columns
        self._digests: dict[tuple[tuple[str, int, float], ...], Hashes] = {}

    def __len__(self) -> int:
        return len(next(iter(self.values.values()), ()))

    def take(self, rows: NDArray[np.intp]) -> SampleFields:
        """Return the fields of some samples."""
        return SampleFields({name: x.take(rows) for name, x in self.values.items()}, are_columns=self.are_columns)

    def is_quantity(self, name: str) -> bool:
        """Return whether a field holds numbers rather than hashes."""
        return self.values[name].dtype != np.uint64

    def hash_field(self, name: str, step: float = 0.0, rows: slice = slice(None)) -> Hashes:
        """Return the hashes of one field. With a ``step``, quantities are rounded to its multiples."""
        values = self.values[name][rows]
        return hash_numbers(np.rint(values / step) if step else values) if self.is_quantity(name) else values

    def digest(self, names: Sequence[str] = (), *, places: Sequence[int] = (), steps: Sequence[float] = ()) -> Hashes:
        """Return one hash for each sample, by default of all its fields. The result must not be changed."""
        names = names or list(self.values)
        parts = tuple(zip(names, places or range(1, len(names) + 1), steps or [0.0] * len(names), strict=True))
        if parts in self._digests:
            return self._digests[parts]
        total = np.zeros(len(self), np.uint64)

        def fill(start: int) -> None:
            rows = slice(start, start + _BLOCK_SAMPLES)
            for name, place, step in parts:
                total[rows] += place_hashes(self.hash_field(name, step, rows), place)

        with ThreadPoolExecutor(min(os.cpu_count() or 1, 8)) as pool:
            list(pool.map(fill, range(0, len(total), _BLOCK_SAMPLES)))
        if not steps:
            self._digests[parts] = total
        return total
