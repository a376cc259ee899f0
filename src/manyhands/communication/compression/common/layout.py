"""The structure of a flat vector: where its tensors, columns and blocks begin, for compressors that need to know."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import cached_property
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

Shape = tuple[int, ...]


class VectorLayout:
    """The shapes and offsets of the tensors that are concatenated in a flat vector.

    Calculations are in float64 for float64 tensors, else in float32.
    """

    def __init__(self, shapes: Sequence[Shape], dtype: torch.dtype = torch.float32) -> None:
        self.shapes = tuple(tuple(shape) for shape in shapes)
        self.dtype = torch.float64 if dtype == torch.float64 else torch.float32
        self.scalar: type[np.floating[Any]] = np.float64 if dtype == torch.float64 else np.float32  # NumPy's dtype
        self.itemsize = self.dtype.itemsize  # of a value in calculations, and in payloads that contain values
        sizes = [math.prod(shape) for shape in self.shapes]
        self.numel = sum(sizes)
        self._ends = np.cumsum(np.array(sizes, np.int64))

    @cached_property
    def tensors(self) -> NDArray[np.int64]:
        """The start offset of each tensor that is not empty."""
        return _starts(self._ends)

    @cached_property
    def columns(self) -> NDArray[np.int64]:
        """The start offset of each output unit's weights (a row in torch); a 1-D tensor counts as one such column."""
        ends = [np.zeros(0, np.int64)]
        for shape, end in zip(self.shapes, self._ends.tolist(), strict=True):
            numel = math.prod(shape)
            width = numel // shape[0] if len(shape) > 1 and numel else max(numel, 1)
            ends.append(np.arange(end - numel + width, end + 1, width))
        return _starts(np.concatenate(ends))

    def blocks(self, width: int) -> NDArray[np.int64]:
        """Return the start offset of each block of ``width`` consecutive values, ignoring tensor boundaries."""
        return np.arange(0, self.numel, width)

    def lengths(self, starts: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return the lengths of the consecutive segments of the flat vector that begin at the offsets ``starts``."""
        return np.diff(starts, append=self.numel)

    def part(self, lo: int, hi: int) -> VectorLayout:
        """Return the layout of elements ``[lo, hi)``; tensors and columns are clipped to these bounds."""
        part = VectorLayout(((hi - lo,),), self.dtype)
        part.tensors, part.columns = (_clip_starts(starts, lo, hi) for starts in (self.tensors, self.columns))
        return part


def _starts(ends: NDArray[np.int64]) -> NDArray[np.int64]:
    return np.unique(np.concatenate([np.zeros(1, np.int64), ends]))[:-1]


def _clip_starts(starts: NDArray[np.int64], lo: int, hi: int) -> NDArray[np.int64]:
    inner = starts[(starts > lo) & (starts < hi)] - lo
    return np.concatenate([np.zeros(int(hi > lo), np.int64), inner])
