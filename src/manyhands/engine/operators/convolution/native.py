"""Base of the native convolution algorithms: splits a convolution into blocks and thread jobs, and calls the kernel.

A pass reads *sources* and writes *targets*: the inputs and the outputs, or the reverse for the gradient of the inputs.
The targets' pixels are split into boxes, their channels into panels of `get_panel_width` channels. See
``native/conv/job.h``.
"""

import functools
from abc import abstractmethod
from collections.abc import Sequence
from typing import ClassVar, NamedTuple

from manyhands.engine.kernels.bindings import kernels
from manyhands.engine.operators.convolution.algorithm import ConvAlgorithm, ConvOperands
from manyhands.engine.operators.convolution.problem import FLOAT_B, ConvPass, ConvProblem, PixelBox, ceil_div

#: A thread is worth waking for this many products, about 10 µs of work.
MIN_PRODUCTS_PER_THREAD = 400_000


class PassShape(NamedTuple):
    """The channels per group that a convolution pass reads (sources) and writes (targets), and the pixels it writes."""

    sources: int
    targets: int
    pixels: PixelBox

    @classmethod
    def from_problem(cls, problem: ConvProblem, which: ConvPass) -> PassShape:
        """Return the channels and pixels of a convolution pass; inputs and outputs swap roles for the input
        gradient.
        """
        if which is ConvPass.INPUT_GRADIENT:
            return cls(problem.outputs, problem.inputs, problem.input_pixels)
        return cls(problem.inputs, problem.outputs, problem.output_pixels)


class ConvBlocking(NamedTuple):
    """Block sizes of a convolution kernel: the pixels computed together, and the products accumulated in registers."""

    box: PixelBox
    depth: int


class ConvSchedule(NamedTuple):
    """How a convolution is split into blocks and thread jobs; the last fields of ``Plan`` in
    ``native/conv/job.h``.
    """

    blocks: ConvBlocking
    panel_width: int
    keeps_filters: bool
    parts: int
    slices: int
    by_taps: bool = False
    scatters: bool = False
    #: The floats of the transformed filters that all jobs share, if they do.
    shared_floats: int = 0


class NativeConv(ConvAlgorithm):
    """A convolution algorithm whose forward and backward passes are computed by one function of the native library."""

    #: Whether threads may divide the pixels for the weights' gradient, which takes a copy of it for each.
    sums_in_parts: ClassVar[bool] = True

    @abstractmethod
    def choose_blocking(self, problem: ConvProblem, which: ConvPass, pixels: PixelBox) -> ConvBlocking:
        """Return the block sizes with which one thread computes its share of the pixels."""

    def get_kernel_name(self, problem: ConvProblem) -> str:
        """Return the name under which the native library exports this algorithm's kernel."""
        return f"mh_conv2d_{self.name}"

    def count_panels(self, problem: ConvProblem, which: ConvPass) -> int:
        """Count the panels (blocks of `get_panel_width` channels) that cover the channels written by a convolution
        pass.
        """
        return problem.groups * ceil_div(PassShape.from_problem(problem, which).targets, get_panel_width())

    def workspace_B(self, problem: ConvProblem, which: ConvPass) -> int:
        plan = _build_kernel_plan(self, problem, which)
        return plan.workspace_B + plan.partial_sums * problem.weight_size * FLOAT_B

    def compute_(self, problem: ConvProblem, which: ConvPass, tensors: ConvOperands) -> None:
        plan = _build_kernel_plan(self, problem, which)
        input = tensors[0]
        workspace = input.new_empty(plan.workspace_B // FLOAT_B)
        partial_sums = input.new_empty(plan.partial_sums, problem.weight_size) if plan.partial_sums else None
        function = kernels.load_timed_kernel(plan.function, "ppppppp", "l")
        function(plan.numbers, *map(kernels.point_to, (*tensors, partial_sums, workspace)))

    def needs_plain_sums(self, problem: ConvProblem, which: ConvPass, tensors: ConvOperands) -> bool:
        """Return whether the output or the input gradient may have exact zeros or ties; see ``conv/guard.cpp``."""
        search = kernels.load_kernel("mh_conv2d_needs_plain_sums", "pppp", "i")
        return bool(search(_build_kernel_plan(self, problem, which).numbers, *map(kernels.point_to, tensors[:3])))


def get_panel_width() -> int:
    """Return the number of channels that a convolution kernel computes together (a panel): two SIMD vectors."""
    return int(kernels.load_kernel("mh_conv2d_lanes", "", "i")())


def encode_plan(problem: ConvProblem, which: ConvPass, schedule: ConvSchedule, strides: Sequence[int]) -> list[int]:
    """Encode a convolution pass as the integer fields of the native ``Plan`` struct.

    ``strides`` are the input's four strides, then the output's.
    """
    sizes = problem.batch, problem.groups, problem.inputs, problem.outputs
    layouts = problem.channels_last, problem.weight_channels_last
    (box, depth), *division = schedule
    return [which, *sizes, *layouts, *problem.y, *problem.x, *strides, *box, depth, *division]


def _compute_dense_strides(channels: int, pixels: PixelBox, channels_last: bool) -> tuple[int, int, int, int]:
    plane = pixels.height * pixels.width
    if channels_last:
        return channels * plane, 1, pixels.width * channels, channels
    return channels * plane, plane, pixels.width, 1


class _KernelPlan(NamedTuple):
    function: str
    numbers: bytes
    workspace_B: int
    partial_sums: int


@functools.lru_cache(maxsize=4096)
def _build_kernel_plan(algorithm: NativeConv, problem: ConvProblem, which: ConvPass) -> _KernelPlan:
    pixels = PassShape.from_problem(problem, which).pixels
    parts, slices = _choose_job_split(algorithm, problem, which)
    blocks = algorithm.choose_blocking(problem, which, pixels.split_evenly(ceil_div(pixels.size, parts)))
    parts = min(parts, pixels.count_tiles(blocks.box))
    strides = (
        *_compute_dense_strides(problem.groups * problem.inputs, problem.input_pixels, problem.channels_last),
        *_compute_dense_strides(problem.groups * problem.outputs, problem.output_pixels, problem.channels_last),
    )
    fields = encode_plan(problem, which, ConvSchedule(blocks, get_panel_width(), False, parts, slices), strides)
    numbers = kernels.pack("q" * len(fields), fields)
    function = algorithm.get_kernel_name(problem)
    workspace_B = kernels.load_kernel(function, "ppppppp", "l")(numbers, None, None, None, None, None, None)
    return _KernelPlan(function, numbers, workspace_B, parts - 1 if which is ConvPass.WEIGHT_GRADIENT else 0)


def _choose_job_split(algorithm: NativeConv, problem: ConvProblem, which: ConvPass) -> tuple[int, int]:
    """Split a convolution among threads; return the number of pixel partitions and of channel partitions.

    Each pair of a pixel partition (part) and a channel partition (slice) is one job.
    """
    sources, _, pixels = PassShape.from_problem(problem, which)
    products = problem.output_size * max(problem.patch, 32)  # storing an output takes as long as 32 products
    threads = max(1, min(problem.threads, products // MIN_PRODUCTS_PER_THREAD))
    panels = algorithm.count_panels(problem, which)
    if which is ConvPass.WEIGHT_GRADIENT and not algorithm.sums_in_parts:
        return 1, min(threads, panels)

    def longest_job(jobs: tuple[int, int]) -> float:
        """Estimate the longest job in products. Each part rereads the weights, each slice its groups' sources."""
        parts, slices = jobs
        tile = pixels.split_evenly(ceil_div(pixels.size, parts))
        pixel_fraction = ceil_div(pixels.count_tiles(tile), parts) * tile.size / pixels.size
        panel_fraction = ceil_div(panels, slices) / panels
        weights = problem.weight_size * panel_fraction * (3 if which is ConvPass.WEIGHT_GRADIENT and parts > 1 else 1)
        groups = problem.groups if problem.channels_last else ceil_div(problem.groups, slices)
        moved = weights + pixels.size * pixel_fraction * sources * groups
        return products * pixel_fraction * panel_fraction + 32 * moved

    return min(((threads // slices, slices) for slices in range(1, min(threads, panels) + 1)), key=longest_job)
