"""A heuristic that picks the convolution algorithm that is likely to be fastest, from sizes alone.

The limits come from timing 1,300 random layers against torch 2.13 in the same layout, forward alone and with backward,
on one core with AVX2 (Zen 3). On other processors, where nothing was measured, only the large gains are taken.
"""

import functools

from manyhands.engine.kernels.bindings import library
from manyhands.engine.operators.convolution.algorithm import get_conv_algorithm
from manyhands.engine.operators.convolution.depthwise import supports_strip_kernel
from manyhands.engine.operators.convolution.native import get_panel_width
from manyhands.engine.operators.convolution.problem import ConvProblem, ceil_div
from manyhands.engine.operators.convolution.winograd import TILES_PER_BOX, Winograd2, Winograd4
from manyhands.engine.operators.operator import TORCH

#: With fewer products, torch's lower cost of a call decides.
MIN_PRODUCTS = 4_000_000


@functools.lru_cache(maxsize=4096)
def choose_conv_algorithm(problem: ConvProblem, input_requires_grad: bool) -> str:
    """Return the name of the algorithm that is likely to be fastest for ``problem``, or `TORCH`."""
    measured = library.get_instruction_set() == "avx2"
    if get_conv_algorithm("depthwise").supports(problem):
        is_faster = (
            _is_strip_kernel_faster(problem)
            if supports_strip_kernel(problem)
            else measured and _is_depthwise_panel_faster(problem)
        )
        return "depthwise" if is_faster else TORCH
    products = problem.output_size * problem.patch
    if products < MIN_PRODUCTS:
        return TORCH
    costs = {
        w.name: _estimate_winograd_cost(problem, w.tile)
        for w in (Winograd2, Winograd4)
        if get_conv_algorithm(w.name).supports(problem)
    }
    if costs and min(costs.values()) < (1.1 if measured else 0.7) * products * _estimate_unpadded_fraction(problem):
        return min(costs, key=costs.__getitem__)
    return "implicit_gemm" if measured and _is_implicit_gemm_faster(problem, input_requires_grad) else TORCH


def _is_strip_kernel_faster(problem: ConvProblem) -> bool:
    return problem.input_size >= 30_000 and min(problem.y.output, problem.x.output) >= 4


def _is_depthwise_panel_faster(problem: ConvProblem) -> bool:
    suits = _fills_panels(problem.groups) and _estimate_unpadded_fraction(problem) >= 0.6 and problem.taps >= 9
    return suits and not problem.channels_last and problem.input_size >= 30_000


def _is_implicit_gemm_faster(problem: ConvProblem, input_requires_grad: bool) -> bool:
    """Predict whether implicit GEMM beats torch: with equal products, it wins where torch mostly reorders data."""
    if not _fills_panels(problem.outputs) or _estimate_unpadded_fraction(problem) < 0.8 or problem.channels_last:
        return False
    if problem.inputs <= 4:  # a first layer; the gradient of its inputs would leave most lanes empty
        return problem.taps > 1 and problem.groups == 1 and not input_requires_grad
    if not _fills_panels(problem.inputs):
        return False
    if problem.y.stride * problem.x.stride > 1:
        return problem.output_pixels.size >= 64  # fewer do not pay for reordering the weights
    if problem.taps > 1 or problem.output_size * problem.patch < 4 * MIN_PRODUCTS:
        return False
    # Below 16 images on one thread, torch multiplies image by image without reordering, which suits large images.
    return (
        problem.threads > 1 or problem.batch >= 16 or (problem.batch >= 4 and problem.y.output * problem.x.output <= 64)
    )


def _fills_panels(channels: int) -> bool:
    return channels >= 0.9 * ceil_div(channels, get_panel_width()) * get_panel_width()


def _estimate_unpadded_fraction(problem: ConvProblem) -> float:
    """Estimate the fraction of products that do not involve padding. Torch skips the others."""
    y, x = (
        max(0.0, 1 - a.padding * (a.padding / a.dilation + 1) / (a.kernel * a.output * a.stride))
        for a in (problem.y, problem.x)
    )
    return y * x


def _estimate_winograd_cost(problem: ConvProblem, tile: int) -> float:
    """Estimate the cost of Winograd's convolution in multiply-adds; transforming one element costs about 16."""
    tiles = problem.batch * ceil_div(problem.y.output, tile) * ceil_div(problem.x.output, tile)
    inputs, outputs = (ceil_div(n, get_panel_width()) * get_panel_width() for n in (problem.inputs, problem.outputs))
    point_cost = inputs * outputs * (tiles + 16 * ceil_div(tiles, TILES_PER_BOX)) + 16 * tiles * (inputs + outputs)
    return problem.groups * (tile + problem.y.kernel - 1) ** 2 * point_cost
