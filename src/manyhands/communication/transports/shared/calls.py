"""Encode a collective call as one 64-bit *call word*, so that a barrier detects mismatched calls in 0.1 to 0.3 µs.

The bits: operation (0–3), dtype (4–10), a flag, weighted or common (11), the root (12–23), number of elements (from
24).
"""

import torch
from torch import Tensor

_PLAIN = ("barrier", "split", "mark", "release", "agree_on_lost", "without")
BARRIER, SPLIT, MARK, RELEASE, AGREE_ON_LOST, WITHOUT = range(6)
_WITH_TENSOR = ("allocate", "all_reduce", "reduce_scatter", "all_gather", "all_to_all", "broadcast")
ALLOCATE, ALL_REDUCE, REDUCE_SCATTER, ALL_GATHER, ALL_TO_ALL, BROADCAST = range(6, 12)
DTYPES = sorted({d for d in vars(torch).values() if isinstance(d, torch.dtype)}, key=str)
DTYPE = {dtype: code << 4 for code, dtype in enumerate(DTYPES)}
WEIGHTED = COMMON = 1 << 11
ROOT = 1 << 12
NUMEL = 1 << 24


def encode_tensor(x: Tensor) -> int:
    """Encode a tensor's dtype and length as bit fields of the integer that identifies a collective call."""
    return DTYPE[x.dtype] + x.numel() * NUMEL


def encode_allocation(numel: int, dtype: torch.dtype = torch.uint8, *, common: bool = False) -> int:
    """Encode an ``allocate`` call as an integer, which ranks compare to detect mismatched collectives."""
    return ALLOCATE + DTYPE[dtype] + (COMMON if common else 0) + numel * NUMEL


def decode_operation(word: int) -> str:
    """Return the operation's name from the integer that encodes a collective call."""
    return (_PLAIN + _WITH_TENSOR)[word % 16]


def describe(word: int) -> str:
    """Format an integer-encoded collective call for an error message, as ``all_reduce(3 float32, weighted)``."""
    name = decode_operation(word)
    dtype = DTYPES[word // 16 % 128]
    if name in _PLAIN:
        return name
    how = ", weighted" if name != "allocate" else ", common"
    root = f", from rank {word // ROOT % 2**12}" if name == "broadcast" else ""
    return f"{name}({word // NUMEL} {str(dtype).removeprefix('torch.')}{how if word & WEIGHTED else ''}{root})"
