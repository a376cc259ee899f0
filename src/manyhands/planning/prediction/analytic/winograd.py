"""Counts the multiplications and the transformed elements of a convolution computed by Winograd's algorithm.

    F(m×m, r×r): a tile of m×m outputs takes (m+r−1)² multiplications for a pair of channels, not m²·r²
    F(2×2, 3×3): 2.25 times fewer; F(4×4, 3×3): 4 times fewer

A. Lavin, S. Gray 2016, "Fast Algorithms for Convolutional Neural Networks", CVPR, sections 4 and 5. Unit stride, square
kernels. Fused with its transforms, it moves as much as a direct convolution. As three passes it also writes and reads
the transformed input and output, (m+r−1)²/m² as large, and the transformed weights.
"""

import math
from dataclasses import dataclass

from manyhands._internal.registry import Reference


@dataclass(frozen=True)
class ConvolutionShape:
    """The shape of a convolution with a square kernel and unit stride; its output is (n, c_out, height, width)."""

    n: int
    c_in: int
    c_out: int
    height: int
    width: int
    kernel: int

    @property
    def pixels(self) -> int:
        """The number of output pixels per channel, summed over the batch."""
        return self.n * self.height * self.width


def count_direct_multiplications(conv: ConvolutionShape) -> int:
    """Count the multiplications of a direct convolution: n·c_in·c_out·h·w·r²."""
    return conv.pixels * conv.c_in * conv.c_out * conv.kernel**2


def count_multiplications(conv: ConvolutionShape, tile: int = 4) -> int:
    """Count Winograd's multiplications, n·c_in·c_out·⌈h/m⌉⌈w/m⌉·(m+r−1)², without the transforms.

    Partial tiles count as whole ones.
    """
    return _count_tiles(conv, tile) * conv.c_in * conv.c_out * (tile + conv.kernel - 1) ** 2


def count_transformed_elements(conv: ConvolutionShape, tile: int = 4) -> tuple[int, int, int]:
    """Count the elements of a convolution's input, output and weights after their Winograd transforms."""
    points = (tile + conv.kernel - 1) ** 2
    tiles = _count_tiles(conv, tile)
    return tiles * points * conv.c_in, tiles * points * conv.c_out, points * conv.c_in * conv.c_out


def _count_tiles(conv: ConvolutionShape, tile: int) -> int:
    return conv.n * math.ceil(conv.height / tile) * math.ceil(conv.width / tile)


vars(count_multiplications)["paper"] = Reference(
    "A. Lavin, S. Gray",
    "Fast Algorithms for Convolutional Neural Networks",
    2016,
    "CVPR, arXiv:1509.09308",
    survey="IV",
)
