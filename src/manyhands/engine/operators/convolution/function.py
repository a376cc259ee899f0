"""The autograd function that computes a convolution's output, input gradient and weight gradient by an algorithm."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from manyhands.engine.operators.bindings import kernels
from manyhands.engine.operators.convolution.algorithm import ConvAlgorithm, ConvOperands
from manyhands.engine.operators.convolution.problem import ConvPass, ConvProblem

#: Indexed by the flag ``channels_last``.
MEMORY_FORMATS = (torch.contiguous_format, torch.channels_last)


def convolve(
    algorithm: ConvAlgorithm, problem: ConvProblem, input: Tensor, weight: Tensor, bias: Tensor | None
) -> Tensor:
    """Convolve a batch of images with any memory strides, using ``algorithm``."""
    input, weight = (
        _make_contiguous(input, problem.channels_last),
        _make_contiguous(weight, problem.weight_channels_last),
    )
    compute = _ConvolutionFunction.apply if torch.is_grad_enabled() else _forward
    output: Tensor = compute(input, weight, None if bias is None else bias.contiguous(), algorithm, problem)
    return output


def _make_contiguous(tensor: Tensor, channels_last: bool) -> Tensor:
    return tensor.contiguous(memory_format=MEMORY_FORMATS[channels_last])


def _empty(shape: Sequence[int], channels_last: bool) -> Tensor:
    return torch.empty(shape, dtype=torch.float32, device="cpu", memory_format=MEMORY_FORMATS[channels_last])


def _forward(
    input: Tensor, weight: Tensor, bias: Tensor | None, algorithm: ConvAlgorithm, problem: ConvProblem
) -> Tensor:
    shape = problem.batch, problem.groups * problem.outputs, problem.y.output, problem.x.output
    output = _empty(shape, problem.channels_last)
    algorithm.compute_(problem, ConvPass.FORWARD, ConvOperands(input, weight, output, bias))
    return output


class _ConvolutionFunction(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, input: Tensor, weight: Tensor, bias: Tensor | None, algorithm: ConvAlgorithm, problem: ConvProblem
    ) -> Tensor:
        ctx.save_for_backward(input, weight)
        ctx.call = algorithm, problem, (input.shape, weight.shape)
        return _forward(input, weight, bias, algorithm, problem)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        input, weight = ctx.saved_tensors
        algorithm, problem, shapes = ctx.call
        needed = ctx.needs_input_grad[:3]
        # Hooks on saved tensors and assignments to `.data` may have changed dtypes, shapes and strides since forward.
        usable = kernels.can_compute(gradient, input, weight) and (input.shape, weight.shape) == shapes
        if torch.is_grad_enabled() or not usable:
            _, _, _, stride, padding, dilation = zip(problem.y, problem.x, strict=True)
            settings = weight.shape[:1], stride, padding, dilation, False, (0, 0), problem.groups
            results = torch.ops.aten.convolution_backward(gradient, input, weight, *settings, needed)
            return *(result if need else None for result, need in zip(results, needed, strict=True)), None, None
        input, weight = (
            _make_contiguous(input, problem.channels_last),
            _make_contiguous(weight, problem.weight_channels_last),
        )
        gradient = _make_contiguous(gradient, problem.channels_last)
        grad_bias = gradient.sum((0, 2, 3)) if needed[2] else None
        grad_input = grad_weight = None
        if needed[1]:
            grad_weight = _empty(weight.shape, problem.weight_channels_last)
            algorithm.compute_(problem, ConvPass.WEIGHT_GRADIENT, ConvOperands(input, grad_weight, gradient))
        if needed[0]:  # last, so that the layer before finds it in the cache
            grad_input = _empty(input.shape, problem.channels_last)
            algorithm.compute_(problem, ConvPass.INPUT_GRADIENT, ConvOperands(grad_input, weight, gradient))
        return grad_input, grad_weight, grad_bias, None, None
