"""The base of the convolution algorithms in the native library: how a pass is split into blocks and jobs, and called.

A pass reads *sources* and writes *targets*: the inputs and the outputs, or the reverse for the gradient of the inputs.
The targets' pixels are split into boxes, their channels into panels of `lanes` channels. See ``native/conv2d_job.h``.
"""

from __future__ import annotations

import ctypes
import functools
from abc import abstractmethod
from collections.abc import Sequence
from typing import ClassVar, NamedTuple

from manyhands.operators.bindings import kernels
from manyhands.operators.convolution.algorithm import Algorithm, Tensors
from manyhands.operators.convolution.problem import FLOAT_B, Box, Pass, Problem, ceil_div

#: A thread is worth waking for this many products, about 10 µs of work.
PRODUCTS_A_THREAD = 400_000


class Sides(NamedTuple):
    """A pass's source and target channels in one group, and the targets' pixels."""

    sources: int
    targets: int
    pixels: Box

    @classmethod
    def of(cls, problem: Problem, which: Pass) -> Sides:
        """Return the sources, targets and pixels of one pass."""
        if which is Pass.INPUT_GRADIENT:
            return cls(problem.outputs, problem.inputs, problem.input_pixels)
        return cls(problem.inputs, problem.outputs, problem.output_pixels)


class Blocks(NamedTuple):
    """The pixels that are computed together, and how many terms of a sum are added in registers."""

    box: Box
    depth: int


class Schedule(NamedTuple):
    """How a pass is divided, as the end of ``Plan`` in ``native/conv2d_job.h``."""

    blocks: Blocks
    panel_width: int
    keeps_filters: bool
    parts: int
    slices: int
    by_taps: bool = False
    scatters: bool = False


class Native(Algorithm):
    """An algorithm whose passes are one function of the native library."""

    #: Whether threads may divide the pixels for the weights' gradient, which takes a copy of it for each.
    sums_in_parts: ClassVar[bool] = True

    @abstractmethod
    def blocks(self, problem: Problem, which: Pass, pixels: Box) -> Blocks:
        """Return the blocks in which one thread computes these pixels."""

    def function(self, problem: Problem) -> str:
        """Return the name of the kernel that the library exports."""
        return f"mh_conv2d_{self.name}"

    def panels(self, problem: Problem, which: Pass) -> int:
        """Count the panels into which the target channels can be divided."""
        return problem.groups * ceil_div(Sides.of(problem, which).targets, lanes())

    def workspace_B(self, problem: Problem, which: Pass) -> int:
        plan = _plan(self, problem, which)
        return plan.workspace_B + plan.partial_sums * problem.weight_size * FLOAT_B

    def compute_(self, problem: Problem, which: Pass, tensors: Tensors) -> None:
        plan = _plan(self, problem, which)
        input, weight, output, bias = tensors
        workspace = input.new_empty(plan.workspace_B // FLOAT_B)
        partial_sums = input.new_empty(plan.partial_sums, problem.weight_size) if plan.partial_sums else None
        addresses = input.data_ptr(), weight.data_ptr(), output.data_ptr(), kernels.address(bias)
        function = kernels.kernel(plan.function, "ppppppp", "l")
        function(plan.numbers, *addresses, kernels.address(partial_sums), workspace.data_ptr())


def lanes() -> int:
    """Return the number of channels in a panel: two SIMD vectors of this processor."""
    return int(kernels.kernel("mh_conv2d_lanes", "", "i")())


def encode_plan(problem: Problem, which: Pass, schedule: Schedule, strides: Sequence[int]) -> list[int]:
    """Return the fields of ``Plan``. ``strides`` are the four of the inputs, then those of the outputs."""
    sizes = problem.batch, problem.groups, problem.inputs, problem.outputs
    layouts = problem.channels_last, problem.weight_channels_last
    (box, depth), *division = schedule
    return [which, *sizes, *layouts, *problem.y, *problem.x, *strides, *box, depth, *division]


def _compute_dense_strides(channels: int, pixels: Box, channels_last: bool) -> tuple[int, int, int, int]:
    plane = pixels.height * pixels.width
    if channels_last:
        return channels * plane, 1, pixels.width * channels, channels
    return channels * plane, plane, pixels.width, 1


class _Plan(NamedTuple):
    function: str
    numbers: ctypes.Array[ctypes.c_int64]
    workspace_B: int
    partial_sums: int


@functools.lru_cache(maxsize=4096)
def _plan(algorithm: Native, problem: Problem, which: Pass) -> _Plan:
    pixels = Sides.of(problem, which).pixels
    parts, slices = _jobs(algorithm, problem, which)
    blocks = algorithm.blocks(problem, which, pixels.cut(ceil_div(pixels.size, parts)))
    parts = min(parts, pixels.pieces(blocks.box))
    strides = (
        *_compute_dense_strides(problem.groups * problem.inputs, problem.input_pixels, problem.channels_last),
        *_compute_dense_strides(problem.groups * problem.outputs, problem.output_pixels, problem.channels_last),
    )
    fields = encode_plan(problem, which, Schedule(blocks, lanes(), False, parts, slices), strides)
    numbers = (ctypes.c_int64 * len(fields))(*fields)
    function = algorithm.function(problem)
    workspace_B = kernels.kernel(function, "ppppppp", "l")(numbers, None, None, None, None, None, None)
    return _Plan(function, numbers, workspace_B, parts - 1 if which is Pass.WEIGHT_GRADIENT else 0)


def _jobs(algorithm: Native, problem: Problem, which: Pass) -> tuple[int, int]:
    """Choose the number of parts of the pixels and of slices of the panels; each pair of them is one job."""
    sources, _, pixels = Sides.of(problem, which)
    products = problem.output_size * max(problem.patch, 32)  # storing an output takes as long as 32 products
    threads = max(1, min(problem.threads, products // PRODUCTS_A_THREAD))
    panels = algorithm.panels(problem, which)
    if which is Pass.WEIGHT_GRADIENT and not algorithm.sums_in_parts:
        return 1, min(threads, panels)

    def longest_job(jobs: tuple[int, int]) -> float:
        """Estimate the longest job in products. Each part rereads the weights, each slice its groups' sources."""
        parts, slices = jobs
        tile = pixels.cut(ceil_div(pixels.size, parts))
        pixel_fraction = ceil_div(pixels.pieces(tile), parts) * tile.size / pixels.size
        panel_fraction = ceil_div(panels, slices) / panels
        weights = problem.weight_size * panel_fraction * (3 if which is Pass.WEIGHT_GRADIENT and parts > 1 else 1)
        groups = problem.groups if problem.channels_last else ceil_div(problem.groups, slices)
        moved = weights + pixels.size * pixel_fraction * sources * groups
        return products * pixel_fraction * panel_fraction + 32 * moved

    return min(((threads // slices, slices) for slices in range(1, min(threads, panels) + 1)), key=longest_job)
