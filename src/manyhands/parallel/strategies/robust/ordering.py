"""Sorts vectors coordinate by coordinate, for the rules that treat each coordinate separately.

It uses odd-even transposition (Habermann 1972; Knuth, The Art of Computer Programming 3, 5.3.4): n rounds in which
neighbors swap if they are in the wrong order. All coordinates do so at once, by one minimum and one maximum of whole
vectors, which is fast for few vectors: for 5 vectors of 28,938 numbers (1 thread, torch 2.13) 0.08 ms against 1.24 ms
for ``sort(dim=0)``; for 8 of a million, 18 ms against 111.
"""

from __future__ import annotations

import torch
from torch import Tensor

#: The most vectors that are sorted this way. Its cost grows with n², that of a sort per coordinate with n·log n; at
#: this size it still wins, with 16 ms against 82 ms.
MAX_TRANSPOSITION_VECTORS = 64


def sort_coordinates(rows: Tensor) -> list[Tensor]:
    """Sort ``rows`` (n, numel) coordinate by coordinate: the first vector has the smallest value of each, and so on."""
    if len(rows) > MAX_TRANSPOSITION_VECTORS:
        return list(rows.sort(dim=0).values)
    vectors = list(rows)
    for round_index in range(len(vectors)):
        for i in range(round_index % 2, len(vectors) - 1, 2):
            low, high = vectors[i], vectors[i + 1]
            vectors[i], vectors[i + 1] = torch.minimum(low, high), torch.maximum(low, high)
    return vectors
