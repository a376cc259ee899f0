"""Convolution in which each channel has one filter of its own, as in MobileNets (Howard et al. 2017).

    y[n, c] = Σ_r Σ_s shift(x[n, c], r, s) · w[c, 0, r, s]

There is no sum over channels, so memory limits it and not arithmetic. Kernels of 3×3 with padding 1 and stride 1 or 2
walk over the images in strips, in place. All others are computed as in `implicit_gemm`, in panels whose lanes are
groups. The workspace is about 100 kB for each thread. Its reference in plain torch is `direct.reference`.
"""

from manyhands._internal.registry import Reference
from manyhands.engine.operators.convolution.native import ConvBlocking, NativeConv, get_panel_width
from manyhands.engine.operators.convolution.problem import ConvPass, ConvProblem, PixelBox, ceil_div
from manyhands.engine.operators.convolution.traffic import count_cache_misses, count_used_inputs

#: For panels: the pixels of a box (200 were a fifth slower, 3,200 no faster), and the terms summed in registers.
MAX_BOX_PIXELS, REDUCTION_DEPTH = 800, 128


def supports_strip_kernel(problem: ConvProblem) -> bool:
    """Return whether the faster kernels of ``native/conv/depthwise.cpp`` apply; they use 32-bit indices."""
    usual = all((a.kernel, a.padding, a.dilation) == (3, 1, 1) and a.input < 2**30 for a in (problem.y, problem.x))
    return usual and problem.y.stride == problem.x.stride <= 2 and not (problem.channels_last and problem.groups % 8)


class Depthwise(NativeConv):
    """For layers with as many groups as channels, in one sweep over the images."""

    name = "depthwise"
    paper = Reference(
        "Howard et al.",
        "MobileNets: Efficient Convolutional Neural Networks for Mobile Vision Applications",
        2017,
        "arXiv 1704.04861",
    )

    def supports(self, problem: ConvProblem) -> bool:
        return problem.inputs == problem.outputs == 1

    def get_kernel_name(self, problem: ConvProblem) -> str:
        return (
            f"mh_conv2d_depthwise_stride_{problem.y.stride}"
            if supports_strip_kernel(problem)
            else "mh_conv2d_depthwise"
        )

    def count_panels(self, problem: ConvProblem, which: ConvPass) -> int:
        return ceil_div(problem.groups, get_panel_width())

    def choose_blocking(self, problem: ConvProblem, which: ConvPass, pixels: PixelBox) -> ConvBlocking:
        return ConvBlocking(pixels.split_evenly(MAX_BOX_PIXELS), REDUCTION_DEPTH)

    def estimate_traffic(self, problem: ConvProblem, cache: int) -> float:
        if supports_strip_kernel(problem):
            # With channels last, three rows of inputs are read for each row of outputs.
            row_floats = (3 * problem.x.input + problem.x.output) * problem.groups if problem.channels_last else 0
            inputs = count_cache_misses(cache, problem.input_size, (3 / problem.y.stride, row_floats))
            return inputs + problem.output_size + problem.weight_size
        box = self.choose_blocking(problem, ConvPass.FORWARD, problem.output_pixels).box
        boxes = problem.output_pixels.count_tiles(box)
        panels = self.count_panels(problem, ConvPass.FORWARD)
        copies = (problem.input_window(box).size + box.size + problem.taps) * get_panel_width()
        return (
            count_used_inputs(problem)
            + problem.output_size
            + count_cache_misses(cache, problem.weight_size, (boxes, (panels + 1) * copies))
            + count_cache_misses(cache, copies, (boxes * panels, 2 * copies), (2, copies))
        )
