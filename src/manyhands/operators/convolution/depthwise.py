"""Convolution in which each channel has one filter of its own, as in MobileNets (Howard et al. 2017).

    y[n, c] = Σ_r Σ_s shift(x[n, c], r, s) · w[c, 0, r, s]

There is no sum over channels, so memory limits it and not arithmetic. The lanes of a vector are channels, which wastes
none on small images. The workspace is one panel of one box of pixels for each thread, about 100 kB. Its reference in
plain torch is `direct.reference`.
"""

from __future__ import annotations

from manyhands.catalogue import Reference
from manyhands.operators.convolution.native import Blocks, Native, lanes
from manyhands.operators.convolution.problem import Box, Pass, Problem, ceil_div
from manyhands.operators.convolution.traffic import misses, used_inputs

PIXELS = 800
DEPTH = 128


class Depthwise(Native):
    """For layers with as many groups as channels: vectors run across the groups."""

    name = "depthwise"
    paper = Reference(
        "Howard et al.",
        "MobileNets: Efficient Convolutional Neural Networks for Mobile Vision Applications",
        2017,
        "arXiv 1704.04861",
    )

    def takes(self, problem: Problem) -> bool:
        return problem.inputs == problem.outputs == 1

    def panels(self, problem: Problem, which: Pass) -> int:
        return ceil_div(problem.groups, lanes())

    def blocks(self, problem: Problem, which: Pass, pixels: Box) -> Blocks:
        return Blocks(pixels.cut(PIXELS), DEPTH)

    def traffic(self, problem: Problem, cache: int) -> float:
        box = self.blocks(problem, Pass.FORWARD, problem.output_pixels).box
        boxes, panels = problem.output_pixels.pieces(box), self.panels(problem, Pass.FORWARD)
        copies = (problem.window(box).size + box.size + problem.taps) * lanes()
        return (
            used_inputs(problem)
            + problem.output_size
            + misses(cache, problem.weight_size, (boxes, (panels + 1) * copies))
            + misses(cache, copies, (boxes * panels, 2 * copies), (2, copies))
        )
