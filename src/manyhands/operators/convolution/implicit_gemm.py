"""Convolution as a product with the matrix of patches, which is never built (Chetlur et al. 2014).

    patches[pixel, (c, r, s)] = x[pixel_offset[pixel] + tap_offset[c, r, s]]
    y = patches · wᵀ        ∂w = ∂yᵀ · patches

The gradient of the inputs is the same product over ∂y, once for each remainder of a pixel's place by the stride, so
that no inserted zeros are multiplied. It supports every convolution. The workspace is a padded copy of the inputs under
one box of pixels and one panel of weights for each thread, about a megabyte whatever the batch.
"""

from __future__ import annotations

import torch
from torch import Tensor
from torch.nn import functional

from manyhands._internal.registry import Reference
from manyhands.operators.convolution.native import Blocks, Native, Sides, lanes
from manyhands.operators.convolution.problem import Box, Pass, Problem, ceil_div
from manyhands.operators.convolution.traffic import misses, used_inputs

#: Floats in the copy of the sources: half of an L2 cache of 512 kB.
STAGED = 65_536
#: Pixels in a box. Each box reorders the weights again, which costs as much as about ten pixels.
FEWEST, MOST = 400, 1024
#: Floats in the part of a panel that stays in the L1 cache: a third of 32 kB was fastest.
PIECE = 2560


def reference(problem: Problem, input: Tensor, weight: Tensor) -> Tensor:
    """Compute the formula in plain torch, with the patches as a view."""
    y, x = problem.y, problem.x
    groups = (problem.groups, -1)
    padded = functional.pad(input, (x.padding, x.padding, y.padding, y.padding))
    patches = padded.unfold(2, y.window(1), y.stride).unfold(3, x.window(1), x.stride)
    patches = torch.unflatten(patches[..., :: y.dilation, :: x.dilation], 1, groups)
    return torch.einsum("ngcijrs,gkcrs->ngkij", patches, torch.unflatten(weight, 0, groups)).flatten(1, 2)


class ImplicitGemm(Native):
    """A product of matrices that reads the patches through tables of offsets."""

    name = "implicit_gemm"
    paper = Reference(
        "Chetlur et al.", "cuDNN: Efficient Primitives for Deep Learning", 2014, "arXiv 1410.0759", survey="IV"
    )

    def blocks(self, problem: Problem, which: Pass, pixels: Box) -> Blocks:
        strides = problem.y.stride * problem.x.stride
        is_backward = which is Pass.INPUT_GRADIENT
        fitting = STAGED // (Sides.of(problem, which).sources * (1 if is_backward else min(strides, problem.taps)))
        max_pixels = min(max(fitting, FEWEST), MOST) * (min(strides, 4) if is_backward else 1)
        # A sum over every second pixel uses only every second set of the L1 cache.
        sparse = which is Pass.WEIGHT_GRADIENT and min(problem.x.stride, problem.x.kernel) > 1 and problem.inputs >= 8
        return Blocks(pixels.cut(max_pixels), PIECE // lanes() // (2 if sparse else 1))

    def traffic(self, problem: Problem, cache: int) -> float:
        box, depth = self.blocks(problem, Pass.FORWARD, problem.output_pixels)
        boxes = problem.output_pixels.pieces(box)
        panels = ceil_div(problem.outputs, lanes())
        window = (box if problem.taps == 1 else problem.window(box)).size * problem.inputs
        weights = problem.patch * lanes()
        sums = box.size * lanes()
        chunks = ceil_div(problem.patch, depth)
        chunk_floats = (window + weights) / chunks + sums
        panel_floats = window + 2 * (weights + sums)
        box_floats = window + problem.groups * (window + box.size * problem.outputs) + problem.weight_size
        all_panels = boxes * problem.groups * panels, panel_floats
        return (
            used_inputs(problem)
            + problem.output_size
            + misses(cache, problem.weight_size, (boxes, box_floats))
            + misses(cache, window, (boxes * problem.groups, window + panel_floats), (panels + 1, panel_floats))
            + misses(cache, weights, all_panels, (2, weights + chunk_floats))
            + misses(cache, sums, all_panels, (chunks + 1, chunk_floats))
        )
