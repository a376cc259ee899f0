"""`im2col` for one tile of the outputs at a time (Coates et al. 2013).

    y[tile] = w · columns(x[tile and its halo])

The columns of a tile stay in the last-level cache between being written and multiplied, and the workspace is a few
megabytes whatever the batch. The halo, R − σ rows that adjacent tiles share, is copied twice.
"""

from manyhands._internal.registry import Reference
from manyhands.engine.operators.convolution.im2col import UnrolledConv
from manyhands.engine.operators.convolution.problem import ConvProblem, PixelBox

#: Floats in a tile's columns and products: 4 MB, a core's share of a usual last cache.
MAX_TILE_FLOATS = 2**20
#: BLAS reorders the weights for each tile, which must have enough pixels to pay for that.
MIN_TILE_PIXELS = 128


class Tiled(UnrolledConv):
    """The matrix of patches, built for a few megabytes at a time."""

    name = "tiled"
    paper = Reference("Coates et al.", "Deep Learning with COTS HPC Systems", 2013, "ICML", survey="IV")

    def choose_box(self, problem: ConvProblem) -> PixelBox:
        return problem.output_pixels.split_evenly(
            max(MIN_TILE_PIXELS, MAX_TILE_FLOATS // (problem.groups * (problem.patch + problem.outputs)))
        )
