"""Convolution by its definition: for one tap after the other, a product of the shifted images with that tap's weights.

    y = Σ_r Σ_s shift(x, r, s) · w[:, :, r, s]ᵀ

The loops are blocked for registers and caches, as Zhang et al. 2018 describe. The images are read in place, so it
needs no workspace, whatever the number of threads. It is slower than `implicit_gemm`, which copies them first.
"""

import itertools

import torch
from torch import Tensor
from torch.nn import functional

from manyhands._internal.registry import Reference
from manyhands.engine.operators.convolution.native import ConvBlocking, NativeConv, get_panel_width
from manyhands.engine.operators.convolution.problem import ConvPass, ConvProblem, PixelBox, ceil_div
from manyhands.engine.operators.convolution.traffic import count_cache_misses, count_used_inputs

#: The sizes of the arrays in ``native/conv/direct.cpp``.
MAX_BOX_PIXELS, MAX_SOURCE_CHANNELS = 256, 64


def reference(problem: ConvProblem, input: Tensor, weight: Tensor) -> Tensor:
    """Compute the convolution in plain torch, as a sum over the kernel positions."""
    y, x = problem.y, problem.x
    groups = (problem.groups, -1)
    padded = torch.unflatten(functional.pad(input, (x.padding, x.padding, y.padding, y.padding)), 1, groups)
    output = input.new_zeros(())
    for r, s in itertools.product(range(y.kernel), range(x.kernel)):
        shifted = padded[..., r * y.dilation :: y.stride, s * x.dilation :: x.stride][..., : y.output, : x.output]
        output = output + torch.einsum("ngcij,gkc->ngkij", shifted, torch.unflatten(weight[..., r, s], 0, groups))
    return output.flatten(1, 2)


class Direct(NativeConv):
    """The definition's loops, blocked, without any workspace."""

    name = "direct"
    paper = Reference(
        "Zhang, Franchetti and Low",
        "High Performance Zero-Memory Overhead Direct Convolutions",
        2018,
        "arXiv 1809.10170",
        survey="IV",
    )
    sums_in_parts = False

    def choose_blocking(self, problem: ConvProblem, which: ConvPass, pixels: PixelBox) -> ConvBlocking:
        return ConvBlocking(pixels.split_evenly(MAX_BOX_PIXELS), MAX_SOURCE_CHANNELS)

    def estimate_traffic(self, problem: ConvProblem, cache: int) -> float:
        box, depth = self.choose_blocking(problem, ConvPass.FORWARD, problem.output_pixels)
        boxes = problem.output_pixels.count_tiles(box)
        panels = ceil_div(problem.outputs, get_panel_width())
        window = min(problem.input_window(box).size, box.size * problem.taps) * problem.inputs
        sums = box.size * get_panel_width()
        depth = min(depth, problem.inputs)
        tap_floats = (box.size + 2 * get_panel_width()) * depth + sums
        panel_floats = window + problem.patch * get_panel_width() + 2 * sums
        box_floats = problem.groups * (window + box.size * problem.outputs) + problem.weight_size + sums
        if tap_floats > cache:
            images = boxes * problem.groups * panels * problem.patch / depth * (tap_floats - depth * get_panel_width())
        else:
            images = count_cache_misses(cache, count_used_inputs(problem), (panels, panel_floats)) + sums
        return images + count_cache_misses(cache, problem.weight_size, (boxes, box_floats)) + problem.output_size
