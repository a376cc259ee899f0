"""The sizes of one convolution call, on which algorithms base their choices and cost estimates.

    y[n, k, i, j] = bias[k] + Σ_c Σ_r Σ_s x[n, c, σ·i + δ·r − p, σ·j + δ·s − p] · w[k, c, r, s]

σ is the stride, δ the dilation and p the padding; x is zero beyond its edges, and c runs over the group of k. A place
(r, s) in the kernel is a *tap*, and the inputs that one output needs are its *patch*.
"""

from enum import IntEnum
from typing import NamedTuple

FLOAT_B = 4


class ConvPass(IntEnum):
    """The pass of a convolution to compute. The values are those of ``native/conv/job.h``."""

    FORWARD = 0
    INPUT_GRADIENT = 1
    WEIGHT_GRADIENT = 2


class ConvAxis(NamedTuple):
    """The sizes and settings of a convolution along one spatial dimension."""

    input: int
    output: int
    kernel: int
    stride: int
    padding: int
    dilation: int

    def input_extent(self, outputs: int) -> int:
        """Return the length of the padded input range that the given number of adjacent outputs read."""
        return (outputs - 1) * self.stride + (self.kernel - 1) * self.dilation + 1


class PixelBox(NamedTuple):
    """The size of a block of pixels."""

    images: int
    height: int
    width: int

    @property
    def size(self) -> int:
        """The number of pixels."""
        return self.images * self.height * self.width

    def split_evenly(self, max_pixels: int) -> PixelBox:
        """Return the size of near-equal tiles of at most ``max_pixels``: whole images if they fit, else rows."""
        width = _compute_even_chunk(self.width, max_pixels)
        height = _compute_even_chunk(self.height, max_pixels // self.width)
        return PixelBox(_compute_even_chunk(self.images, max_pixels // (self.height * self.width)), height, width)

    def count_tiles(self, tile: PixelBox) -> int:
        """Count the tiles of size ``tile`` that cover this box."""
        return PixelBox(*map(ceil_div, self, tile)).size


class ConvProblem(NamedTuple):
    """The sizes and layouts of one convolution call. ``inputs`` and ``outputs`` are the channels of one group."""

    batch: int
    groups: int
    inputs: int
    outputs: int
    y: ConvAxis
    x: ConvAxis
    channels_last: bool
    weight_channels_last: bool
    threads: int

    @property
    def taps(self) -> int:
        """The number of positions in the kernel."""
        return self.y.kernel * self.x.kernel

    @property
    def patch(self) -> int:
        """The number of products summed for one output."""
        return self.inputs * self.taps

    @property
    def input_pixels(self) -> PixelBox:
        """All pixels of the inputs."""
        return PixelBox(self.batch, self.y.input, self.x.input)

    @property
    def output_pixels(self) -> PixelBox:
        """All pixels of the outputs."""
        return PixelBox(self.batch, self.y.output, self.x.output)

    @property
    def input_size(self) -> int:
        """The number of elements in the inputs."""
        return self.input_pixels.size * self.groups * self.inputs

    @property
    def output_size(self) -> int:
        """The number of elements in the outputs."""
        return self.output_pixels.size * self.groups * self.outputs

    @property
    def weight_size(self) -> int:
        """The number of elements in the weights."""
        return self.groups * self.outputs * self.patch

    def input_window(self, outputs: PixelBox) -> PixelBox:
        """Return the size of the block of padded input pixels that a block of output pixels reads."""
        return PixelBox(outputs.images, self.y.input_extent(outputs.height), self.x.input_extent(outputs.width))


def ceil_div(n: int, by: int) -> int:
    """Return the quotient, rounded up."""
    return -(-n // by)


def _compute_even_chunk(n: int, limit: int) -> int:
    return ceil_div(n, ceil_div(n, max(1, limit)))
