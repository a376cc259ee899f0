"""Choose the test samples of a file by their content, so that a sample keeps its side when others come or go.

Each sample has a hash, which a threshold turns into its side. Copies of a sample are counted, so that they fall on both
sides as other samples do. Nothing depends on the task's seed, so runs with different seeds are tested alike.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from manyhands.data.user_files.options import FileOptions

Hashes = NDArray[np.uint64]

DEFAULT_TEST_FRACTION = 0.2
_GOLDEN_RATIO = np.uint64(0x9E3779B97F4A7C15)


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


def get_test_fraction(options: FileOptions, known: Mapping[str, Any], default: float = DEFAULT_TEST_FRACTION) -> float:
    """Return the fraction that the user has named, or else that of the ``known`` encoding."""
    given = options.test_fraction
    return float(known.get("split", {}).get("fraction", default) if given is None else given)


def choose_test_samples(
    hash_samples: Callable[[], Hashes], groups: NDArray[Any], fraction: float, options: FileOptions
) -> NDArray[np.bool_]:
    """Return a mask of about ``fraction`` of the samples. One of each group, such as a class, is left for training."""
    if not fraction:
        return np.zeros(len(groups), dtype=bool)
    if not options.is_current:
        return _choose_by_position(groups, fraction)
    hashes = hash_samples()
    draws = _mix(hashes + _number_copies(hashes) * _GOLDEN_RATIO) >> np.uint64(11)
    is_test: NDArray[np.bool_] = draws < int(fraction * 2**53)
    for group in np.flatnonzero(np.bincount(groups, ~is_test) == 0):
        is_test[np.flatnonzero(groups == group)[:1]] = False
    return is_test


def _number_copies(hashes: Hashes) -> Hashes:
    """Return for each hash how often it has occurred up to there."""
    copies = np.ones(len(hashes), np.uint64)
    is_copy = np.append(False, np.diff(np.sort(hashes)) == 0)
    if is_copy.any():  # a stable order takes many times as long
        places = np.arange(len(hashes))
        copies[np.argsort(hashes, kind="stable")] = places - np.maximum.accumulate(places * ~is_copy) + 1
    return copies


def _choose_by_position(groups: NDArray[Any], fraction: float) -> NDArray[np.bool_]:
    """Return the split of version 1: a fraction of each group, which depends on the number of samples."""
    order = np.random.RandomState(0).permutation(len(groups))  # NumPy never changes this generator's stream
    order = order[np.argsort(groups[order], kind="stable")]
    is_test = np.zeros(len(groups), dtype=bool)
    for members in np.split(order, np.cumsum(np.unique(groups, return_counts=True)[1])[:-1]):
        is_test[members[: min(int(len(members) * fraction + 0.5), len(members) - 1)]] = True
    return is_test
