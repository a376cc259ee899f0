"""Winograd's convolution F(m×m, r×r): a tile of m×m outputs from (m + r − 1)² products in place of m²·r².

    y  = Aᵀ [ Σ_c (G w Gᵀ) ⊙ (Bᵀ x B) ] A
    ∂w = Gᵀ [ Σ_tiles (A ∂y Aᵀ) ⊙ (Bᵀ x B) ] G

A and G evaluate polynomials at m + r − 1 points, and B interpolates. The sums are products of matrices, one for each
point. ∂x is the first formula on ∂y with the filters flipped. Lavin and Gray 2016, arXiv 1509.09308.

F(2, 3) saves a factor of 2.25, F(2, 5) 2.78 and F(4, 3) 4; there are no strides or dilations. It is exact but for
rounding. With six points the error is about 2e-6 of the largest result, five times that of `implicit_gemm`. It comes
from the whole tile, so `implicit_gemm` computes the calls whose results have exact zeros or ties, or are not finite.
The workspace is one transformed box of tiles for each thread: up to 18 kB for each channel, whatever the batch.
"""

from typing import ClassVar

import torch
from torch import Tensor
from torch.nn import functional

from manyhands._internal.registry import Reference
from manyhands.engine.operators.convolution.algorithm import ConvOperands, get_conv_algorithm
from manyhands.engine.operators.convolution.native import ConvBlocking, NativeConv, get_panel_width
from manyhands.engine.operators.convolution.problem import ConvPass, ConvProblem, PixelBox, ceil_div
from manyhands.engine.operators.convolution.traffic import count_cache_misses

#: The finite points of ``native/conv/transforms.h``, keyed by the number of points including infinity.
INTERPOLATION_POINTS = {4: (0, 1, -1), 6: (0, 0.625, -0.625, 1.5, -1.5)}
#: Tiles in a box: they share the cost of transforming the filters. 64 were 4 % slower, and 256 no faster.
TILES_PER_BOX = 128
#: Source channels whose transformed filters exist at a time; with the sums they fit an L2 cache of 512 kB.
CHANNELS_PER_CHUNK = 64


def reference(problem: ConvProblem, input: Tensor, weight: Tensor, *, tile: int) -> Tensor:
    """Compute Winograd's convolution in plain torch, with output tiles of side ``tile``."""
    y, x = problem.y, problem.x
    groups = (problem.groups, -1)
    n = tile + y.kernel - 1

    def evaluation(size: int) -> Tensor:
        return input.new_tensor(
            [*([p**i for i in range(size)] for p in INTERPOLATION_POINTS[n]), [0] * (size - 1) + [1]]
        )

    a = evaluation(tile)
    g = evaluation(y.kernel)
    b = evaluation(n).inverse()
    padded = functional.pad(input, (x.padding, x.padding + tile - 1, y.padding, y.padding + tile - 1))
    tiles = torch.unflatten(padded.unfold(2, n, tile).unfold(3, n, tile), 1, groups)
    sums = torch.einsum("ngcijuv,gkcuv->ngkijuv", b.T @ tiles @ b, g @ torch.unflatten(weight, 0, groups) @ g.T)
    output = (a.T @ sums @ a).flatten(1, 2).transpose(3, 4).flatten(4).flatten(2, 3)
    return output[..., : y.output, : x.output]


class Winograd(NativeConv):
    """Base of the Winograd algorithms, which differ in their tile size."""

    paper = Reference(
        "Lavin and Gray", "Fast Algorithms for Convolutional Neural Networks", 2016, "arXiv 1509.09308", survey="IV"
    )
    #: The side of a tile of outputs, and the sides of the kernels that it takes.
    tile: ClassVar[int]
    kernels: ClassVar[tuple[int, ...]]

    def supports(self, problem: ConvProblem) -> bool:
        y, x = problem.y, problem.x
        return y.kernel == x.kernel in self.kernels and y.stride == x.stride == y.dilation == x.dilation == 1

    def compute_(self, problem: ConvProblem, which: ConvPass, tensors: ConvOperands) -> None:
        if which is not ConvPass.WEIGHT_GRADIENT and self.needs_plain_sums(problem, which, tensors):
            get_conv_algorithm("implicit_gemm").compute_(problem, which, tensors)
        else:
            super().compute_(problem, which, tensors)

    def get_kernel_name(self, problem: ConvProblem) -> str:
        return f"mh_conv2d_winograd_{self.tile}_{problem.y.kernel}"

    def choose_blocking(self, problem: ConvProblem, which: ConvPass, pixels: PixelBox) -> ConvBlocking:
        tiles = PixelBox(
            pixels.images, ceil_div(pixels.height, self.tile), ceil_div(pixels.width, self.tile)
        ).split_evenly(TILES_PER_BOX)
        return ConvBlocking(
            PixelBox(tiles.images, tiles.height * self.tile, tiles.width * self.tile), CHANNELS_PER_CHUNK
        )

    def estimate_traffic(self, problem: ConvProblem, cache: int) -> float:
        box, depth = self.choose_blocking(problem, ConvPass.FORWARD, problem.output_pixels)
        boxes = problem.output_pixels.count_tiles(box)
        panels = ceil_div(problem.outputs, get_panel_width())
        points = (self.tile + problem.y.kernel - 1) ** 2
        depth = min(depth, problem.inputs)
        channel_floats = points * box.size // self.tile**2
        chunks = ceil_div(problem.inputs, depth)
        sources = channel_floats * problem.inputs
        sums = channel_floats * get_panel_width()
        filters = points * depth * get_panel_width()
        chunk_floats = channel_floats * depth + sums + filters
        panel_floats = sources + sums + filters + (problem.patch + box.size) * get_panel_width()
        box_floats = panel_floats + (problem.input_size + problem.output_size) / boxes + problem.weight_size
        rounds = boxes * problem.groups
        return (
            problem.input_size
            + problem.output_size
            + count_cache_misses(cache, problem.weight_size, (boxes, box_floats))
            + count_cache_misses(cache, sources, (rounds * (panels + 1), panel_floats))
            + count_cache_misses(
                cache, sums, (rounds * panels * chunks, chunk_floats), (1 + 1 / chunks, chunk_floats / 2)
            )
            + count_cache_misses(cache, filters, (rounds * panels * chunks * 2, chunk_floats / 2))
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
