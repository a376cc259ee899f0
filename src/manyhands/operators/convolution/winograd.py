"""Winograd's convolution F(m×m, r×r): a tile of m×m outputs from (m + r − 1)² products in place of m²·r².

    y  = Aᵀ [ Σ_c (G w Gᵀ) ⊙ (Bᵀ x B) ] A
    ∂w = Gᵀ [ Σ_tiles (A ∂y Aᵀ) ⊙ (Bᵀ x B) ] G

A and G evaluate polynomials at m + r − 1 points, and B interpolates. The sums are products of matrices, one for each
point. ∂x is the first formula on ∂y with the filters flipped. Lavin and Gray 2016, arXiv 1509.09308.

F(2, 3) saves a factor of 2.25, F(2, 5) 2.78 and F(4, 3) 4; there are no strides or dilations. It is exact but for
rounding. With six points the error is about 2e-6 of the largest result, five times that of `implicit_gemm`, and a
NaN or infinity reaches its whole tile as NaN. The workspace is one transformed box of tiles for each thread: up to
18 kB for each channel, whatever the batch.
"""

from __future__ import annotations

from typing import ClassVar

import torch
from torch import Tensor
from torch.nn import functional

from manyhands._internal.registry import Reference
from manyhands.operators.convolution.native import Blocks, Native, lanes
from manyhands.operators.convolution.problem import Box, Pass, Problem, ceil_div
from manyhands.operators.convolution.traffic import misses

#: The finite points of ``native/conv2d_transforms.h``, keyed by the number of points including infinity.
POINTS = {4: (0, 1, -1), 6: (0, 0.625, -0.625, 1.5, -1.5)}
#: Tiles in a box: they share the cost of transforming the filters. 64 were 4 % slower, and 256 no faster.
TILES = 128
#: Source channels whose transformed filters exist at a time; with the sums they fit an L2 cache of 512 kB.
DEPTH = 64


def reference(problem: Problem, input: Tensor, weight: Tensor, *, tile: int) -> Tensor:
    """Compute the formula in plain torch."""
    y, x = problem.y, problem.x
    groups = (problem.groups, -1)
    n = tile + y.kernel - 1

    def evaluation(size: int) -> Tensor:
        return input.new_tensor([*([p**i for i in range(size)] for p in POINTS[n]), [0] * (size - 1) + [1]])

    a = evaluation(tile)
    g = evaluation(y.kernel)
    b = evaluation(n).inverse()
    padded = functional.pad(input, (x.padding, x.padding + tile - 1, y.padding, y.padding + tile - 1))
    tiles = torch.unflatten(padded.unfold(2, n, tile).unfold(3, n, tile), 1, groups)
    sums = torch.einsum("ngcijuv,gkcuv->ngkijuv", b.T @ tiles @ b, g @ torch.unflatten(weight, 0, groups) @ g.T)
    output = (a.T @ sums @ a).flatten(1, 2).transpose(3, 4).flatten(4).flatten(2, 3)
    return output[..., : y.output, : x.output]


class Winograd(Native):
    """Base of the Winograd algorithms, which differ in their tile size."""

    paper = Reference(
        "Lavin and Gray", "Fast Algorithms for Convolutional Neural Networks", 2016, "arXiv 1509.09308", survey="IV"
    )
    #: The side of a tile of outputs, and the sides of the kernels that it takes.
    tile: ClassVar[int]
    kernels: ClassVar[tuple[int, ...]]

    def takes(self, problem: Problem) -> bool:
        y, x = problem.y, problem.x
        return y.kernel == x.kernel in self.kernels and y.stride == x.stride == y.dilation == x.dilation == 1

    def function(self, problem: Problem) -> str:
        return f"mh_conv2d_winograd_{self.tile}_{problem.y.kernel}"

    def blocks(self, problem: Problem, which: Pass, pixels: Box) -> Blocks:
        tiles = Box(pixels.images, ceil_div(pixels.height, self.tile), ceil_div(pixels.width, self.tile)).cut(TILES)
        return Blocks(Box(tiles.images, tiles.height * self.tile, tiles.width * self.tile), DEPTH)

    def traffic(self, problem: Problem, cache: int) -> float:
        box, depth = self.blocks(problem, Pass.FORWARD, problem.output_pixels)
        boxes = problem.output_pixels.pieces(box)
        panels = ceil_div(problem.outputs, lanes())
        points = (self.tile + problem.y.kernel - 1) ** 2
        depth = min(depth, problem.inputs)
        channel_floats = points * box.size // self.tile**2
        chunks = ceil_div(problem.inputs, depth)
        sources = channel_floats * problem.inputs
        sums = channel_floats * lanes()
        filters = points * depth * lanes()
        chunk_floats = channel_floats * depth + sums + filters
        panel_floats = sources + sums + filters + (problem.patch + box.size) * lanes()
        box_floats = panel_floats + (problem.input_size + problem.output_size) / boxes + problem.weight_size
        rounds = boxes * problem.groups
        return (
            problem.input_size
            + problem.output_size
            + misses(cache, problem.weight_size, (boxes, box_floats))
            + misses(cache, sources, (rounds * (panels + 1), panel_floats))
            + misses(cache, sums, (rounds * panels * chunks, chunk_floats), (1 + 1 / chunks, chunk_floats / 2))
            + misses(cache, filters, (rounds * panels * chunks * 2, chunk_floats / 2))
        )


class Winograd2(Winograd):
    """Tiles of 2×2 outputs for kernels of 3×3 and 5×5: 2.25 and 2.78 times fewer products."""

    name = "winograd2"
    tile = 2
    kernels = (3, 5)


class Winograd4(Winograd):
    """Tiles of 4×4 outputs for kernels of 3×3: four times fewer products."""

    name = "winograd4"
    tile = 4
    kernels = (3,)
