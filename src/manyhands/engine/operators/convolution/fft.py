"""Convolution as a product of spectra (Mathieu, Henaff and LeCun 2014).

    Y[n, k] = Σ_c X[n, c] · conj(W[k, c])       ∂X[n, c] = Σ_k ∂Y[n, k] · W[k, c]
    ∂W[k, c] = Σ_n conj(∂Y[n, k]) · X[n, c]

Capitals are Fourier transforms on a canvas as large as the padded images; each frequency has one product of matrices.
The time does not grow with the kernel, so it wins for large kernels and batches. A stride saves nothing. It is plain
torch, and exact but for rounding, which is relative to an image's largest number; a NaN reaches its whole image.

The workspace is up to five times the spectra of the inputs. Those of filters and outputs exist for a few output
channels at a time, since every filter's spectrum is as large as an image.
"""

import itertools

import torch
from torch import Tensor

from manyhands._internal.registry import Reference
from manyhands.engine.operators.convolution.algorithm import ConvAlgorithm, ConvOperands
from manyhands.engine.operators.convolution.problem import FLOAT_B, ConvAxis, ConvPass, ConvProblem, ceil_div
from manyhands.engine.operators.convolution.traffic import count_cache_misses, count_gemm_rereads

#: Output channels of a group at a time.
CHANNELS_PER_CHUNK = 32
#: How many arrays as large as the spectra exist at once in `_compute_spectra` and in `_invert_spectra_`, its argument
#: included.
FFT_COPIES, IFFT_COPIES = 2, 5


class Fft(ConvAlgorithm):
    """Products of Fourier transforms, for large kernels."""

    name = "fft"
    paper = Reference(
        "Mathieu, Henaff and LeCun",
        "Fast Training of Convolutional Networks through FFTs",
        2014,
        "arXiv 1312.5851",
        survey="IV",
    )

    def compute_(self, problem: ConvProblem, which: ConvPass, tensors: ConvOperands) -> None:
        axes, groups = (problem.y, problem.x), (problem.groups, -1)
        canvas = _find_fft_size(problem.y), _find_fft_size(problem.x)
        at_input = [slice(a.padding, a.padding + a.input) for a in axes]
        at_weight = [slice(0, a.input_extent(1), a.dilation) for a in axes]
        at_output = [slice(0, a.output * a.stride, a.stride) for a in axes]
        input, output = (torch.unflatten(t, 1, groups).transpose(0, 1) for t in (tensors.input, tensors.output))
        weight = torch.unflatten(tensors.weight, 0, groups)
        if which is ConvPass.INPUT_GRADIENT:
            images = input.new_zeros(_count_matrices(problem), problem.batch, problem.inputs, dtype=torch.complex64)
        else:
            images = _compute_spectra(input, canvas, at_input)
        for first in range(0, problem.outputs, CHANNELS_PER_CHUNK):
            w = weight[:, first : first + CHANNELS_PER_CHUNK]
            y = output[:, :, first : first + CHANNELS_PER_CHUNK]
            if which is ConvPass.FORWARD:
                _invert_spectra_(
                    y, images @ _compute_spectra(w, canvas, at_weight).conj_physical_().mT, canvas, at_output
                )
            elif which is ConvPass.WEIGHT_GRADIENT:
                _invert_spectra_(
                    w, _compute_spectra(y, canvas, at_output).conj_physical_().mT @ images, canvas, at_weight
                )
            else:
                images.baddbmm_(_compute_spectra(y, canvas, at_output), _compute_spectra(w, canvas, at_weight))
        if which is ConvPass.INPUT_GRADIENT:
            _invert_spectra_(input, images, canvas, at_input)
        if tensors.bias is not None:
            tensors.output.add_(tensors.bias.view(-1, 1, 1))

    def workspace_B(self, problem: ConvProblem, which: ConvPass) -> int:
        x, w, y = _count_spectrum_floats(problem)
        if which is ConvPass.INPUT_GRADIENT:
            return FLOAT_B * max(x + FFT_COPIES * y, x + y + FFT_COPIES * w, IFFT_COPIES * x)
        operand, result = (w, y) if which is ConvPass.FORWARD else (y, w)
        return FLOAT_B * max(FFT_COPIES * x, x + FFT_COPIES * operand, x + IFFT_COPIES * result)

    def estimate_traffic(self, problem: ConvProblem, cache: int) -> float:
        x, w, y = _count_spectrum_floats(problem)
        rounds = ceil_div(problem.outputs, CHANNELS_PER_CHUNK)
        round_floats = x + FFT_COPIES * w + IFFT_COPIES * y
        rereads = count_gemm_rereads(
            cache // 2, problem.batch, min(CHANNELS_PER_CHUNK, problem.outputs), problem.inputs
        )
        # Each operand passes through three arrays, and the result through four; each array is written and read.
        return (
            (problem.input_size + problem.weight_size + problem.output_size)
            + count_cache_misses(cache, 2 * x, (2, 2 * x))
            + count_cache_misses(cache, x, (rounds + 1, round_floats))
            + count_cache_misses(cache, 3 * w, (rounds, round_floats), (2, 2 * w))
            + count_cache_misses(cache, 4 * y, (rounds, round_floats), (2, 2 * y))
            + 2 * rounds * _count_matrices(problem) * rereads
        )


def _find_fft_size(axis: ConvAxis) -> int:
    """Return the smallest size with no prime factor above 5 that holds the padded images."""
    return next(n for n in itertools.count(axis.input + 2 * axis.padding) if pow(30, 64, n) == 0)


def _count_matrices(problem: ConvProblem) -> int:
    """Count the matrix products: one for each frequency and group."""
    return _find_fft_size(problem.y) * (_find_fft_size(problem.x) // 2 + 1) * problem.groups


def _count_spectrum_floats(problem: ConvProblem) -> tuple[int, int, int]:
    """Count the floats in the spectra of the inputs, and of the filters and outputs that exist at a time."""
    numbers = 2 * _count_matrices(problem)
    outputs = min(CHANNELS_PER_CHUNK, problem.outputs)
    return (
        numbers * problem.batch * problem.inputs,
        numbers * outputs * problem.inputs,
        numbers * problem.batch * outputs,
    )


def _compute_spectra(planes: Tensor, canvas: tuple[int, int], at: list[slice]) -> Tensor:
    """Transform ``(groups, a, b, height, width)`` to spectra ``(frequencies · groups, a, b)``."""
    padded = planes.new_zeros(*planes.shape[:3], *canvas)
    padded[..., at[0], at[1]] = planes
    spectra: Tensor = torch.fft.rfft2(padded)
    del padded
    return spectra.permute(3, 4, 0, 1, 2).contiguous().flatten(0, 2)


def _invert_spectra_(planes: Tensor, spectra: Tensor, canvas: tuple[int, int], at: list[slice]) -> None:
    """Write the inverse of `_compute_spectra` into ``planes``."""
    by_plane = spectra.view(canvas[0], -1, *planes.shape[:3]).permute(2, 3, 4, 0, 1).contiguous()
    planes.copy_(torch.fft.irfft2(by_plane, canvas)[..., at[0], at[1]])
