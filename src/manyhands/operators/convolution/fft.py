"""Convolution as a product of spectra (Mathieu, Henaff and LeCun 2014).

    Y[n, k] = Σ_c X[n, c] · conj(W[k, c])       ∂X[n, c] = Σ_k ∂Y[n, k] · W[k, c]
    ∂W[k, c] = Σ_n conj(∂Y[n, k]) · X[n, c]

Capitals are Fourier transforms on a canvas as large as the padded images; each frequency has one product of matrices.
The time does not grow with the kernel, so it wins for large kernels and batches. A stride saves nothing. It is plain
torch, and exact but for rounding, which is relative to an image's largest number; a NaN reaches its whole image.

The workspace is up to five times the spectra of the inputs. Those of filters and outputs exist for a few output
channels at a time, since every filter's spectrum is as large as an image.
"""

from __future__ import annotations

import itertools

import torch
from torch import Tensor

from manyhands._internal.registry import Reference
from manyhands.operators.convolution.algorithm import Algorithm, Tensors
from manyhands.operators.convolution.problem import FLOAT_B, Axis, Pass, Problem, ceil_div
from manyhands.operators.convolution.traffic import misses, product_rereads

#: Output channels of a group at a time.
CHANNELS = 32
#: How many arrays as large as the spectra exist at once in `_spectra` and in `_restore_`, its argument included.
THERE, BACK = 2, 5


class Fft(Algorithm):
    """Products of Fourier transforms, for large kernels."""

    name = "fft"
    paper = Reference(
        "Mathieu, Henaff and LeCun",
        "Fast Training of Convolutional Networks through FFTs",
        2014,
        "arXiv 1312.5851",
        survey="IV",
    )

    def compute_(self, problem: Problem, which: Pass, tensors: Tensors) -> None:
        axes, groups = (problem.y, problem.x), (problem.groups, -1)
        canvas = _side(problem.y), _side(problem.x)
        at_input = [slice(a.padding, a.padding + a.input) for a in axes]
        at_weight = [slice(0, a.window(1), a.dilation) for a in axes]
        at_output = [slice(0, a.output * a.stride, a.stride) for a in axes]
        input, output = (torch.unflatten(t, 1, groups).transpose(0, 1) for t in (tensors.input, tensors.output))
        weight = torch.unflatten(tensors.weight, 0, groups)
        if which is Pass.INPUT_GRADIENT:
            images = input.new_zeros(_matrices(problem), problem.batch, problem.inputs, dtype=torch.complex64)
        else:
            images = _spectra(input, canvas, at_input)
        for first in range(0, problem.outputs, CHANNELS):
            w = weight[:, first : first + CHANNELS]
            y = output[:, :, first : first + CHANNELS]
            if which is Pass.FORWARD:
                _restore_(y, images @ _spectra(w, canvas, at_weight).conj_physical_().mT, canvas, at_output)
            elif which is Pass.WEIGHT_GRADIENT:
                _restore_(w, _spectra(y, canvas, at_output).conj_physical_().mT @ images, canvas, at_weight)
            else:
                images.baddbmm_(_spectra(y, canvas, at_output), _spectra(w, canvas, at_weight))
        if which is Pass.INPUT_GRADIENT:
            _restore_(input, images, canvas, at_input)
        if tensors.bias is not None:
            tensors.output.add_(tensors.bias.view(-1, 1, 1))

    def workspace_B(self, problem: Problem, which: Pass) -> int:
        x, w, y = _sizes(problem)
        if which is Pass.INPUT_GRADIENT:
            return FLOAT_B * max(x + THERE * y, x + y + THERE * w, BACK * x)
        operand, result = (w, y) if which is Pass.FORWARD else (y, w)
        return FLOAT_B * max(THERE * x, x + THERE * operand, x + BACK * result)

    def traffic(self, problem: Problem, cache: int) -> float:
        x, w, y = _sizes(problem)
        rounds = ceil_div(problem.outputs, CHANNELS)
        round_floats = x + THERE * w + BACK * y
        rereads = product_rereads(cache // 2, problem.batch, min(CHANNELS, problem.outputs), problem.inputs)
        # Each operand passes through three arrays, and the result through four; each array is written and read.
        return (
            (problem.input_size + problem.weight_size + problem.output_size)
            + misses(cache, 2 * x, (2, 2 * x))
            + misses(cache, x, (rounds + 1, round_floats))
            + misses(cache, 3 * w, (rounds, round_floats), (2, 2 * w))
            + misses(cache, 4 * y, (rounds, round_floats), (2, 2 * y))
            + 2 * rounds * _matrices(problem) * rereads
        )


def _side(axis: Axis) -> int:
    """Return the smallest size with no prime factor above 5 that holds the padded images."""
    return next(n for n in itertools.count(axis.input + 2 * axis.padding) if pow(30, 64, n) == 0)


def _matrices(problem: Problem) -> int:
    """Count the matrix products: one for each frequency and group."""
    return _side(problem.y) * (_side(problem.x) // 2 + 1) * problem.groups


def _sizes(problem: Problem) -> tuple[int, int, int]:
    """Count the floats in the spectra of the inputs, and of the filters and outputs that exist at a time."""
    numbers = 2 * _matrices(problem)
    outputs = min(CHANNELS, problem.outputs)
    return (
        numbers * problem.batch * problem.inputs,
        numbers * outputs * problem.inputs,
        numbers * problem.batch * outputs,
    )


def _spectra(planes: Tensor, canvas: tuple[int, int], at: list[slice]) -> Tensor:
    """Transform ``(groups, a, b, height, width)`` to spectra ``(frequencies · groups, a, b)``."""
    padded = planes.new_zeros(*planes.shape[:3], *canvas)
    padded[..., at[0], at[1]] = planes
    spectra: Tensor = torch.fft.rfft2(padded)
    del padded
    return spectra.permute(3, 4, 0, 1, 2).contiguous().flatten(0, 2)


def _restore_(planes: Tensor, spectra: Tensor, canvas: tuple[int, int], at: list[slice]) -> None:
    """Write the inverse of `_spectra` into ``planes``."""
    by_plane = spectra.view(canvas[0], -1, *planes.shape[:3]).permute(2, 3, 4, 0, 1).contiguous()
    planes.copy_(torch.fft.irfft2(by_plane, canvas)[..., at[0], at[1]])
