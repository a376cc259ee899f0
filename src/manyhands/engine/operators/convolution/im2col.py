"""Convolution as one product of matrices: each patch is copied into a column (Chellapilla et al. 2006).

    y = w · columns        ∂w = ∂y · columnsᵀ        ∂x = the columns of wᵀ · ∂y, added to where they came from

It supports every convolution and is plain torch; BLAS multiplies. The columns are R·S / σ² times as large as the
inputs, and the workspace also holds a padded copy of the inputs and a reordered copy of the outputs.
"""

import itertools
from abc import abstractmethod

import torch
from torch import Tensor

from manyhands._internal.registry import Reference
from manyhands.engine.operators.convolution.algorithm import ConvAlgorithm, ConvOperands
from manyhands.engine.operators.convolution.problem import FLOAT_B, ConvAxis, ConvPass, ConvProblem, PixelBox
from manyhands.engine.operators.convolution.traffic import count_cache_misses, count_gemm_rereads


class UnrolledConv(ConvAlgorithm):
    """Base of the convolution algorithms that build the im2col matrix for one block of output pixels at a time."""

    @abstractmethod
    def choose_box(self, problem: ConvProblem) -> PixelBox:
        """Return the size of the block of output pixels whose im2col matrix is built at once."""

    def workspace_B(self, problem: ConvProblem, which: ConvPass) -> int:
        return FLOAT_B * sum(_count_box_floats(problem, self.choose_box(problem)))

    def compute_(self, problem: ConvProblem, which: ConvPass, tensors: ConvOperands) -> None:
        input, weight, output, bias = tensors
        box = self.choose_box(problem)
        workspace = input.new_empty(sum(_count_box_floats(problem, box)))
        if which is not ConvPass.FORWARD:
            (input if which is ConvPass.INPUT_GRADIENT else weight).zero_()
        for n, top, left in itertools.product(*map(range, (0, 0, 0), problem.output_pixels, box)):
            outputs = output[n : n + box.images, :, top : top + box.height, left : left + box.width]
            _compute_box_(
                problem, which, ConvOperands(input[n : n + box.images], weight, outputs, bias), top, left, workspace
            )

    def estimate_traffic(self, problem: ConvProblem, cache: int) -> float:
        box = self.choose_box(problem)
        boxes = problem.output_pixels.count_tiles(box)
        window, columns, products = _count_box_floats(problem, box)
        product_floats = columns + products + problem.weight_size
        each_box = boxes, product_floats + 2 * window + products
        return (
            problem.input_size
            + problem.output_size
            + count_cache_misses(cache, problem.weight_size, each_box)
            + count_cache_misses(cache, window, each_box, (2, columns / 2), (1.5, window))
            + count_cache_misses(cache, columns + products, each_box, (2, product_floats))
            + boxes * problem.groups * count_gemm_rereads(cache, problem.outputs, box.size, problem.patch)
        )


class Im2col(UnrolledConv):
    """The patches of the whole batch as one matrix."""

    name = "im2col"
    paper = Reference(
        "Chellapilla, Puri and Simard",
        "High Performance Convolutional Neural Networks for Document Processing",
        2006,
        survey="IV",
    )

    def choose_box(self, problem: ConvProblem) -> PixelBox:
        return problem.output_pixels


def _count_box_floats(problem: ConvProblem, box: PixelBox) -> tuple[int, ...]:
    """Count the floats in the padded input, the im2col matrix and the matrix product for one block of output pixels."""
    group_floats = problem.input_window(box).size * problem.inputs, box.size * problem.patch, box.size * problem.outputs
    return tuple(problem.groups * size for size in group_floats)


def _find_overlap(axis: ConvAxis, first: int, outputs: int) -> tuple[slice, slice]:
    """Intersect the receptive field of a range of outputs with the unpadded image, along one axis.

    Returns the intersection as a slice of the image and as a slice of the receptive field.
    """
    corner = first * axis.stride - axis.padding
    start = max(corner, 0)
    stop = max(start, min(corner + axis.input_extent(outputs), axis.input))
    return slice(start, stop), slice(start - corner, stop - corner)


def _compute_box_(
    problem: ConvProblem, which: ConvPass, tensors: ConvOperands, top: int, left: int, workspace: Tensor
) -> None:
    """Run a convolution pass on the block of output pixels at (top, left); ``tensors`` holds its images and outputs."""
    input, weight, output, bias = tensors
    y = problem.y
    x = problem.x
    groups = problem.groups
    input, output = input.transpose(0, 1), output.transpose(0, 1)
    box = PixelBox(*output.shape[1:])
    sizes = _count_box_floats(problem, box)
    window, columns, products = workspace[: sum(sizes)].split_with_sizes(sizes)
    window = window.view(-1, *problem.input_window(box)).zero_()
    columns, products = columns.view(groups, -1, box.size), products.view(groups, -1, box.size)
    (rows, window_rows), (places, window_places) = _find_overlap(y, top, box.height), _find_overlap(x, left, box.width)
    input = input[..., rows, places]
    inside = window[..., window_rows, window_places]

    patches = window.unfold(2, y.input_extent(1), y.stride).unfold(3, x.input_extent(1), x.stride)
    patches = patches[..., :: y.dilation, :: x.dilation].permute(0, 4, 5, 1, 2, 3)
    patches = patches.view(groups, -1, y.kernel, x.kernel, *box)
    if problem.weight_channels_last:  # the columns follow the weights' order, which saves a copy of those
        weight, unrolled = weight.movedim(1, 3), columns.view(groups, y.kernel, x.kernel, -1, *box).movedim(3, 1)
    else:
        unrolled = columns.view(patches.shape)
    weight = weight.view(-1).view(groups, problem.outputs, problem.patch)

    if which is not ConvPass.FORWARD:
        products.view(output.shape).copy_(output)
    if which is ConvPass.INPUT_GRADIENT:
        torch.bmm(weight.mT, products, out=columns)
        for r, s in itertools.product(range(y.kernel), range(x.kernel)):
            patches[:, :, r, s].add_(unrolled[:, :, r, s])
        input.add_(inside)
        return
    inside.copy_(input)
    unrolled.copy_(patches)
    if which is ConvPass.WEIGHT_GRADIENT:
        weight.baddbmm_(products, columns.mT)
        return
    products = torch.bmm(weight, columns, out=products).view(output.shape)
    if bias is None:
        output.copy_(products)
    else:
        torch.add(products, bias.view(-1, 1, 1, 1), out=output)
