"""The structure of a flat vector, and a worker's persistent state for compressing it."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from manyhands.communication.compression.common import meter

Shape = tuple[int, ...]


@dataclass
class CompressorState:
    """A worker's compression state for one vector, kept between steps; an exact resume needs all of it."""

    layout: VectorLayout
    rank: int = 0
    size: int = 1
    index: int = 0  # number of the worker's vector; each draws its own random numbers
    tensors: dict[str, Tensor] = field(default_factory=dict)
    numbers: dict[str, float] = field(default_factory=dict)
    #: The states of the slices, then that of this rank's own slice when it is encoded again; see the scatter route.
    parts: list[CompressorState] = field(default_factory=list)
    exchanges: int = 0  # by this process; not in a checkpoint
    #: The ascending positions where the last mean may be non-zero, if they are few; else None. Not in a checkpoint.
    touched: Tensor | None = None

    def begin_exchange(self) -> bool:
        """Count a new gradient exchange, and return whether to measure its compression error (see `meter`)."""
        self.exchanges += 1
        return (self.exchanges - 1) % meter.MEASURE_EVERY == meter.FIRST_MEASURED

    def count(self, name: str = "step") -> int:
        """Increment the counter ``name`` and return its previous value."""
        value = int(self.numbers.get(name, 0))
        self.numbers[name] = value + 1
        return value

    def random(self, seed: int, *, alike: bool = False) -> np.random.Generator:
        """Return a new, reproducibly seeded NumPy generator: identical on all ranks if ``alike``, else distinct per
        rank.
        """
        stream = 0 if alike else self.rank + 1
        return np.random.Generator(np.random.SFC64([seed, self.index, self.count("draws"), stream]))

    def uniform(self, seed: int) -> Callable[[int], NDArray[Any]]:
        """Return a function that draws ``count`` numbers from [0, 1) in the vector's dtype; new per step and rank."""
        random = self.random(seed)
        if self.layout.itemsize == 8:
            return random.random
        bits = random.bit_generator

        def draw(count: int) -> NDArray[Any]:
            # Twice as fast as NumPy's: 23 random bits become the mantissa of a float32 in [1, 2).
            words: NDArray[Any] = bits.random_raw((count + 1) // 2).view(np.uint32)[:count]
            words >>= np.uint32(9)
            words |= np.float32(1).view(np.uint32)
            numbers = words.view(np.float32)
            numbers -= 1
            return numbers

        return draw

    def state_dict(self) -> dict[str, Any]:
        """Return the tensors and numbers that a checkpoint stores."""
        parts = [part.state_dict() for part in self.parts]
        return {"tensors": dict(self.tensors), "numbers": dict(self.numbers), "parts": parts}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore a `state_dict` of the same rank."""
        for name, saved in state["tensors"].items():
            self.tensors[name] = saved.clone()
        self.numbers = dict(state["numbers"])
        for part, saved in zip(self.parts, state["parts"], strict=True):
            part.load_state_dict(saved)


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
