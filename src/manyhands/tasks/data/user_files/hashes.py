"""Hashes of samples, which are the same in every format of a file, on every machine and in every release."""

import hashlib
import os
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

Hashes = NDArray[np.uint64]
Mask = NDArray[np.bool_]

_GOLDEN_RATIO = np.uint64(0x9E3779B97F4A7C15)
#: The number of samples that are hashed at once, small enough to stay in the cache.
_BLOCK_SAMPLES = 2**15
_SECOND = 1 / 86_400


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


@dataclass(frozen=True)
class SampleFields:
    """The inputs of a file's samples by name: floats for quantities, and hashes for everything else."""

    values: Mapping[str, NDArray[Any]]
    are_columns: bool = False  # they are single values, in which different samples may agree by chance
    times: Collection[str] = ()  # the quantities that are days, and count to the second
    groups: tuple[str, Hashes] | None = None  # the column that chooses the test set, and each sample's group
    _digests: dict[object, Hashes] = field(default_factory=dict, init=False)

    def __len__(self) -> int:
        return len(next(iter(self.values.values()), ()))

    def take(self, rows: NDArray[np.intp]) -> SampleFields:
        """Return the inputs of some samples."""
        return replace(self, values={name: x.take(rows) for name, x in self.values.items()}, groups=None)

    def is_quantity(self, name: str) -> bool:
        """Return whether a field holds numbers rather than hashes."""
        return self.values[name].dtype != np.uint64

    def hash_field(self, name: str, step: float = 0.0, rows: slice = slice(None)) -> Hashes:
        """Return the hashes of one field. With a ``step``, quantities are rounded to its multiples."""
        values = self.values[name][rows]
        if not self.is_quantity(name):
            return values
        if step := step or _SECOND * (name in self.times):
            values = np.rint(values / step)
        hashes = hash_numbers(values)
        # A missing value is no zero, and float32 would merge the seconds of a timestamp.
        if (is_special := ~(np.abs(values) < 2**24)).any():
            hashes[is_special] = np.nan_to_num(values[is_special].astype(np.float64), nan=0.5).view(np.uint64)
        return hashes

    def digest(self, names: Sequence[str] = (), *, steps: Sequence[float] = ()) -> Hashes:
        """Return the fingerprint of each sample, by default of all its fields. The result must not be changed."""
        names = tuple(names or self.values)
        if not steps and names in self._digests:
            return self._digests[names]
        places, grids = {name: place for place, name in enumerate(names, 1)}, dict(zip(names, steps, strict=False))
        total = self._add_up(places, lambda name, rows: self.hash_field(name, grids.get(name, 0.0), rows))
        return total if steps else self._digests.setdefault(names, total)

    def hash_for_split(self, places: Mapping[str, int] | None = None) -> Hashes:
        """Return the coarser hashes by which samples draw their side. Stored runs depend on these."""

        def hash_part(name: str, rows: slice) -> Hashes:
            return hash_numbers(self.values[name][rows]) if self.is_quantity(name) else self.values[name][rows]

        return self._add_up(places or {name: place for place, name in enumerate(self.values, 1)}, hash_part)

    def _add_up(self, places: Mapping[str, int], hash_part: Callable[[str, slice], Hashes]) -> Hashes:
        total = np.zeros(len(self), np.uint64)

        def fill(start: int) -> None:
            rows = slice(start, start + _BLOCK_SAMPLES)
            for name, place in places.items():
                total[rows] += place_hashes(hash_part(name, rows), place)

        with ThreadPoolExecutor(min(os.cpu_count() or 1, 8)) as pool:
            list(pool.map(fill, range(0, len(total), _BLOCK_SAMPLES)))
        return total
