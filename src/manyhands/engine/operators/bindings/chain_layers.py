"""The layers of a native chain: one record for each kind that has options or parameters.

`chain` encodes them for the native library.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import IntEnum
from typing import NamedTuple

from torch import Tensor

#: A size along the height and the width of an image.
Size2d = tuple[int, int]


@dataclass(frozen=True, eq=False)
class ChainLayer:
    """A layer that the native library can run. Activations and ``flatten`` have no options, and need no subclass."""

    kind: str
    weight: Tensor | None = None
    bias: Tensor | None = None
    outputs: int = 0  # of a sample, before any pooling that is fused into the layer


@dataclass(frozen=True, eq=False, kw_only=True)
class ConvolutionLayer(ChainLayer):
    """A 2D convolution, into which the max pooling and ReLU that follow it can be fused."""

    kind: str = field(default="convolution", init=False)
    out_channels: int
    kernel_size: Size2d
    stride: Size2d
    padding: Size2d
    pool_size: int = 1  # the side of the square windows, which do not overlap; 1 means no pooling
    has_relu: bool = False


@dataclass(frozen=True, eq=False, kw_only=True)
class LinearLayer(ChainLayer):
    """A linear layer, into which the ReLU that follows it can be fused."""

    kind: str = field(default="linear", init=False)
    out_features: int
    has_relu: bool = False


class PoolingMode(IntEnum):
    """How a pooling window is reduced. The values match those in the native library."""

    MAX = 0
    MEAN_WITH_PADDING = 1
    MEAN_WITHOUT_PADDING = 2


@dataclass(frozen=True, eq=False, kw_only=True)
class PoolingLayer(ChainLayer):
    """2D max or average pooling."""

    kind: str = field(default="pooling", init=False)
    kernel_size: Size2d
    stride: Size2d
    padding: Size2d
    mode: PoolingMode


@dataclass(frozen=True, eq=False, kw_only=True)
class DropoutLayer(ChainLayer):
    """Dropout with probability ``p``. The native library gets its mask from `chain.draw_dropout`."""

    kind: str = field(default="dropout", init=False)
    p: float
    sample_shape: tuple[int, ...]
    is_channels_last: bool  # torch draws in the order in which the inputs lie in memory


class RunningStatistics(NamedTuple):
    """The buffers that a batch normalization updates."""

    mean: Tensor
    variance: Tensor
    batch_count: Tensor | None = None  # no torch function receives it, so lowering adds it from the module


@dataclass(frozen=True, eq=False, kw_only=True)
class BatchNormLayer(ChainLayer):
    """Batch normalization in training mode."""

    kind: str = field(default="batch_normalisation", init=False)
    momentum: float
    eps: float
    statistics: RunningStatistics | None

    @property
    def buffers(self) -> list[Tensor]:
        """The running statistics, which a training step updates in place."""
        return [tensor for tensor in self.statistics or () if tensor is not None]
