"""Convolution as a product with the matrix of patches, which is never built (Chetlur et al. 2014).

    patches[pixel, (c, r, s)] = x[pixel_offset[pixel] + tap_offset[c, r, s]]
    y = patches · wᵀ        ∂w = ∂yᵀ · patches

The gradient of the inputs is the same product over ∂y, once for each remainder of a pixel's place by the stride, so
that no inserted zeros are multiplied. It supports every convolution. The workspace is a padded copy of the inputs under
one box of pixels and one panel of weights for each thread, about a megabyte whatever the batch.
"""

import torch
from torch import Tensor
from torch.nn import functional

from manyhands._internal.registry import Reference
from manyhands.engine.operators.convolution.native import ConvBlocking, NativeConv, PassShape, get_panel_width
from manyhands.engine.operators.convolution.problem import ConvPass, ConvProblem, PixelBox, ceil_div
from manyhands.engine.operators.convolution.traffic import count_cache_misses, count_used_inputs

#: Floats in the copy of the sources: half of an L2 cache of 512 kB.
MAX_STAGED_FLOATS = 65_536
#: Pixels in a box. Each box reorders the weights again, which costs as much as about ten pixels.
MIN_BOX_PIXELS, MAX_BOX_PIXELS = 400, 1024
#: Floats in the part of a panel that stays in the L1 cache: a third of 32 kB was fastest.
L1_PANEL_FLOATS = 2560


def reference(problem: ConvProblem, input: Tensor, weight: Tensor) -> Tensor:
    """Compute the convolution in plain torch, as a product of the weights with an unfolded view of the input."""
    y, x = problem.y, problem.x
    groups = (problem.groups, -1)
    padded = functional.pad(input, (x.padding, x.padding, y.padding, y.padding))
    patches = padded.unfold(2, y.input_extent(1), y.stride).unfold(3, x.input_extent(1), x.stride)
    patches = torch.unflatten(patches[..., :: y.dilation, :: x.dilation], 1, groups)
    return torch.einsum("ngcijrs,gkcrs->ngkij", patches, torch.unflatten(weight, 0, groups)).flatten(1, 2)


class ImplicitGemm(NativeConv):
    """A product of matrices that reads the patches through tables of offsets."""

    name = "implicit_gemm"
    paper = Reference(
        "Chetlur et al.", "cuDNN: Efficient Primitives for Deep Learning", 2014, "arXiv 1410.0759", survey="IV"
    )

    def choose_blocking(self, problem: ConvProblem, which: ConvPass, pixels: PixelBox) -> ConvBlocking:
        strides = problem.y.stride * problem.x.stride
        is_backward = which is ConvPass.INPUT_GRADIENT
        fitting = MAX_STAGED_FLOATS // (
            PassShape.from_problem(problem, which).sources * (1 if is_backward else min(strides, problem.taps))
        )
        max_pixels = min(max(fitting, MIN_BOX_PIXELS), MAX_BOX_PIXELS) * (min(strides, 4) if is_backward else 1)
        # A sum over every second pixel uses only every second set of the L1 cache.
        sparse = (
            which is ConvPass.WEIGHT_GRADIENT and min(problem.x.stride, problem.x.kernel) > 1 and problem.inputs >= 8
        )
        return ConvBlocking(
            pixels.split_evenly(max_pixels), L1_PANEL_FLOATS // get_panel_width() // (2 if sparse else 1)
        )

    def estimate_traffic(self, problem: ConvProblem, cache: int) -> float:
        box, depth = self.choose_blocking(problem, ConvPass.FORWARD, problem.output_pixels)
        boxes = problem.output_pixels.count_tiles(box)
        panels = ceil_div(problem.outputs, get_panel_width())
        window = (box if problem.taps == 1 else problem.input_window(box)).size * problem.inputs
        weights = problem.patch * get_panel_width()
        sums = box.size * get_panel_width()
        chunks = ceil_div(problem.patch, depth)
        chunk_floats = (window + weights) / chunks + sums
        panel_floats = window + 2 * (weights + sums)
        box_floats = window + problem.groups * (window + box.size * problem.outputs) + problem.weight_size
        all_panels = boxes * problem.groups * panels, panel_floats
        return (
            count_used_inputs(problem)
            + problem.output_size
            + count_cache_misses(cache, problem.weight_size, (boxes, box_floats))
            + count_cache_misses(
                cache, window, (boxes * problem.groups, window + panel_floats), (panels + 1, panel_floats)
            )
            + count_cache_misses(cache, weights, all_panels, (2, weights + chunk_floats))
            + count_cache_misses(cache, sums, all_panels, (chunks + 1, chunk_floats))
        )
