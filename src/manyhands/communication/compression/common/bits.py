"""Converts whole vectors of small numbers to bytes and back: bit planes, and codes of varying length.

A codeword of varying length begins with its length in unary. Here the unary parts of all codewords come first and
the other bits after them. The total length is the same to the bit, but one scan finds where every codeword begins.

    Elias gamma   v ≥ 1 by ⌊log₂ v⌋ zeros, a one and the ⌊log₂ v⌋ lower bits of v       (Elias 1975)
    Rice          v ≥ 0 by ⌊v / 2^r⌋ zeros, a one and the r lower bits of v             (Rice 1979; Golomb 1966)

The Elias-Fano code of k ascending positions below n has a length that depends on k and n alone, at most 2 + log₂(n/k)
bits for each: their lower r = ⌊log₂(n/k)⌋ bits, and a bitmap with a one at i + ⌊v / 2^r⌋ for the i-th position v.
"""

import math
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from manyhands.errors import DamagedPayload

Bytes = NDArray[np.uint8]
Integers = NDArray[np.int64]
#: Values processed at a time, so that intermediate results stay in a core's own cache.
CHUNK_NUMEL = 2**16
#: A number with more bits than this means a damaged payload: vectors have fewer elements.
MAX_BITS = 40


def as_bytes(*parts: NDArray[Any]) -> Bytes:
    """Concatenate the bytes of flat arrays."""
    return np.concatenate([part.view(np.uint8) for part in parts])


def as_payload(*parts: NDArray[Any]) -> Tensor:
    """Concatenate the bytes of flat arrays into a tensor."""
    return torch.from_numpy(as_bytes(*parts))


def split_into_chunks(numel: int, width: int = 8) -> list[slice]:
    """Return slices of about `CHUNK_NUMEL` values that cover a vector; all lengths but the last are multiples of
    ``width`` and of 8.
    """
    step = math.lcm(width, 8)
    step *= max(1, CHUNK_NUMEL // step)
    return [slice(lo, min(lo + step, numel)) for lo in range(0, numel, step)]


def to_planes(values: NDArray[Any], bits: int) -> Bytes:
    """Encode unsigned integers of ``bits`` bits as one bitmap per bit, the lowest first."""
    return np.concatenate([np.packbits(values & (1 << j)) for j in range(bits)])


def planes_B(numel: int, bits: int) -> int:
    """Return the size in bytes of ``numel`` integers of ``bits`` bits, stored as one bitmap per bit."""
    return bits * -(-numel // 8)


def from_planes(coded: Bytes, numel: int, bits: int) -> NDArray[np.uint8]:
    """Decode integers of at most 8 bits from their bitmaps."""
    result = np.zeros(numel, np.uint8)
    for plane in coded.reshape(bits, -1)[::-1]:
        result += result
        result |= np.unpackbits(plane, count=numel)
    return result


def to_signed_planes(plus: NDArray[np.bool_], minus: NDArray[np.bool_]) -> Bytes:
    """Encode values from −1 to 1 as two bitmaps: where they are +1, and where they are −1."""
    return np.concatenate([np.packbits(plus), np.packbits(minus)])


def from_signed_planes(coded: Bytes, numel: int) -> NDArray[np.int8]:
    """Decode the values −1, 0 and +1 from two bitmaps."""
    plus, minus = (np.unpackbits(plane, count=numel).view(np.int8) for plane in coded.reshape(2, -1))
    return plus - minus


def add_where_(
    values: NDArray[Any], which: NDArray[np.uint8], one: NDArray[Any], zero: NDArray[Any], lengths: Integers
) -> None:
    """Add ``one`` in place to the values whose flag in ``which`` is set, and ``zero`` to the others. Both arrays hold
    one number per consecutive segment of the values; ``lengths`` gives the segment sizes.

    `numpy.where` branches, and the processor mispredicts every other branch; here a bit mask selects.
    """
    word = np.dtype(f"i{values.itemsize}")
    other = np.repeat(zero.view(word), lengths)
    apart = np.repeat(one.view(word) ^ zero.view(word), lengths)
    minus = np.negative(which.view(np.int8))  # 0 or −1, which has all bits set
    for part in split_into_chunks(values.size):
        mask = minus[part].astype(word)
        mask &= apart[part]
        mask ^= other[part]
        values[part] += mask.view(values.dtype)


def to_gamma(values: Integers) -> Bytes:
    """Encode positive integers in Elias gamma code."""
    lengths = np.frexp(values.astype(np.float64))[1].astype(np.int64) - 1
    return np.packbits(np.concatenate([_to_unary(lengths), _to_remainders(values, lengths)]))


def from_gamma(coded: Bytes, count: int) -> Integers:
    """Decode ``count`` integers from Elias gamma code."""
    flags = np.unpackbits(coded)
    lengths, at = _from_unary(flags, count)
    if lengths.size and lengths.max() > MAX_BITS:
        raise DamagedPayload(f"the payload has a number of {lengths.max()} bits; the most is {MAX_BITS}")
    return (np.int64(1) << lengths) + _from_remainders(flags[at:], lengths)


def to_rice(values: Integers, r: int) -> Bytes:
    """Encode non-negative integers in Rice code with parameter ``r``."""
    upper = np.packbits(_to_unary(values >> r))
    return as_bytes(upper, to_planes(values & ((1 << r) - 1), r)) if r else upper


def from_rice(coded: Bytes, count: int, r: int) -> Integers:
    """Decode ``count`` integers from Rice code with parameter ``r``."""
    lower_B = planes_B(count, r)
    if not 0 <= r <= MAX_BITS or lower_B > coded.size:
        raise DamagedPayload(f"{coded.size} bytes cannot be the code of {count} numbers with {r} lower bits each")
    upper, _ = _from_unary(np.unpackbits(coded[: coded.size - lower_B]), count)
    return _append_lower_bits(upper, coded[coded.size - lower_B :], r)


def elias_fano_B(count: int, numel: int) -> int:
    """Return the size in bytes of the Elias-Fano code of ``count`` positions below ``numel``."""
    r = _count_lower_bits(count, numel)
    return planes_B(count + (numel >> r), 1) + planes_B(count, r)


def to_elias_fano(positions: Integers, numel: int) -> Bytes:
    """Encode ascending positions below ``numel`` in Elias-Fano code."""
    r = _count_lower_bits(positions.size, numel)
    flags = np.zeros(positions.size + (numel >> r), np.uint8)
    flags[(positions >> r) + np.arange(positions.size)] = 1
    upper = np.packbits(flags)
    return as_bytes(upper, to_planes(positions, r)) if r else upper


def from_elias_fano(coded: Bytes, count: int, numel: int) -> Integers:
    """Decode ``count`` positions from `elias_fano_B` bytes of Elias-Fano code; the caller checks their range."""
    r = _count_lower_bits(count, numel)
    upper_B = coded.size - planes_B(count, r)
    ones = np.flatnonzero(np.unpackbits(coded[:upper_B]).view(bool))
    if ones.size != count:
        raise DamagedPayload(f"the payload has {ones.size} coded positions; this vector needs {count}")
    return _append_lower_bits(ones - np.arange(count), coded[upper_B:], r)


def _count_lower_bits(count: int, numel: int) -> int:
    return (numel // count).bit_length() - 1 if count else 0


def _append_lower_bits(upper: Integers, planes: Bytes, r: int) -> Integers:
    """Shift ``upper`` left by ``r`` bits, and fill these from ``r`` bitmaps."""
    result = upper << r
    plane_B = planes_B(upper.size, 1)
    for j in range(r):
        plane = np.unpackbits(planes[j * plane_B : (j + 1) * plane_B], count=upper.size)
        result |= plane.astype(np.int64) << j
    return result


def choose_rice_parameter(values: Integers) -> int:
    """Return the Rice code parameter that is best for geometrically distributed values: log₂(mean · ln 2), rounded."""
    mean = float(values.mean()) if values.size else 0.0
    return max(0, round(float(np.log2(max(mean * np.log(2), 1.0)))))


def _to_unary(lengths: Integers) -> NDArray[np.uint8]:
    flags = np.zeros(int(lengths.sum()) + lengths.size, np.uint8)
    flags[np.cumsum(lengths + 1) - 1] = 1
    return flags


def _from_unary(flags: NDArray[np.uint8], count: int) -> tuple[Integers, int]:
    """Decode ``count`` unary-coded integers from an array of bits; return them and the position of the next bit."""
    ends = np.flatnonzero(flags)[:count]
    if ends.size < count:
        raise DamagedPayload(f"the payload has {ends.size} coded numbers, but announces {count}")
    return np.diff(ends, prepend=-1) - 1, int(ends[-1]) + 1 if count else 0


def _to_remainders(values: Integers, lengths: Integers) -> NDArray[np.uint8]:
    """Concatenate the lowest ``lengths[i]`` bits of each ``values[i]`` into a bit array, most significant first."""
    begins = np.cumsum(lengths) - lengths
    flags = np.zeros(int(lengths.sum()), np.uint8)
    for j in range(int(lengths.max(initial=0))):
        longer = np.flatnonzero(lengths > j)
        position = lengths[longer] - 1 - j
        flags[begins[longer] + j] = (values[longer] >> position) & 1
    return flags


def _from_remainders(flags: NDArray[np.uint8], lengths: Integers) -> Integers:
    if flags.size < lengths.sum():
        raise DamagedPayload(f"the payload has {flags.size} bits, but announces {lengths.sum()}")
    begins = np.cumsum(lengths) - lengths
    values = np.zeros(lengths.size, np.int64)
    for j in range(int(lengths.max(initial=0))):
        longer = np.flatnonzero(lengths > j)
        values[longer] = (values[longer] << 1) | flags[begins[longer] + j]
    return values
