"""Estimates an operator's time from a device's specification alone: a roofline, and the fastest known algorithm.

    T = max(FLOPs/peak, bytes/B, dispatch)

- Matrix products on a GPU are computed in tiles, so rows and columns of the result are rounded up to a multiple of 64
  (the smallest tile in NVIDIA's "Matrix Multiplication Background User's Guide", tile quantization).
- A convolution uses the faster of two algorithms: a matrix product, or Winograd's, for unit stride and 3×3 or 5×5
  kernels, whose transforms are separate passes over memory (`analytic.winograd`). Its backward is two
  convolutions, for the inputs and for the weights; the algorithm is chosen for each.
- Batch normalization reads its operand twice: the statistics must be known before anything is normalized.

Use this only where nothing can be measured: a specification does not say what fraction of its peak rates a program
reaches. One number for device and program (``efficiency``), fitted or given, is the only correction.
"""

import math

import torch

from manyhands._internal.torch_compat.operators import NATIVE_BATCH_NORM_PREFIX
from manyhands.planning.cluster import Device
from manyhands.planning.prediction.analytic import roofline, winograd
from manyhands.planning.prediction.analytic.operations import Shape, StepTrace, TracedOperator
from manyhands.planning.prediction.analytic.winograd import ConvolutionShape

_WINOGRAD_TILE = 4  # F(4×4, r×r): the largest tile that is accurate enough in float32 (Lavin & Gray 2016, section 4.3)
_GPU_TILE = 64


def estimate_step_s(operations: StepTrace, device: Device) -> float:
    """Estimate the seconds that one device takes to run all ``operations`` in sequence."""
    return math.fsum(estimate_operator_s(operation, device) for operation in operations)


def estimate_operator_s(operation: TracedOperator, device: Device) -> float:
    """Estimate the minimum time of ``operation`` from the specification of ``device``."""
    if operation.name in ("convolution", "convolution_backward") and len(operation.operands[1]) in (3, 4, 5):
        least_s = _estimate_convolution_s(operation, device)
    else:
        least_s = _estimate_roofline_s(
            _count_tiled_flops(operation, device), _count_streamed_B(operation), operation.dtype, device
        )
    return max(device.dispatch.si if device.dispatch is not None else 0.0, least_s)


def _estimate_roofline_s(flops: float, moved_B: float, dtype: str, device: Device) -> float:
    peak = device.get_peak_flops(dtype) if dtype in device.peak else max(f.si for f in device.peak.values())
    efficiency = 1.0 if device.efficiency is None else device.efficiency.si
    streamed = 1.0 if device.memory_efficiency is None else device.memory_efficiency.si
    return roofline.compute_min_time_s(
        flops, moved_B, peak_flops_per_s=peak * efficiency, memory_Bps=device.memory_bandwidth.si * streamed
    )


def _count_streamed_B(operation: TracedOperator) -> float:
    reads_twice = operation.name.startswith(("native_batch_norm", NATIVE_BATCH_NORM_PREFIX, "cudnn_batch_norm"))
    if not reads_twice:
        return operation.moved_B
    itemsize: int = getattr(torch, operation.dtype).itemsize
    largest_B = itemsize * max(math.prod(shape) for shape in operation.operands)
    return operation.moved_B + largest_B * (2 if "backward" in operation.name else 1)  # the gradient, too


# -- products in tiles -------------------------------------------------------------------------------------------------


def _count_tiled_flops(operation: TracedOperator, device: Device) -> float:
    """Count an operator's FLOPs; for a matrix product, include the padding of partial tiles."""
    if operation.name not in ("mm", "addmm", "bmm", "baddbmm") or not operation.results[0]:
        return operation.flops
    *_, rows, columns = operation.results[0]
    return operation.flops * _compute_padding_factor(rows, device) * _compute_padding_factor(columns, device)


def _compute_padding_factor(n: int, device: Device) -> float:
    tile = _GPU_TILE if device.kind == "cuda" else 1
    return math.ceil(n / tile) * tile / n


# -- convolutions ------------------------------------------------------------------------------------------------------


def _estimate_convolution_s(operation: TracedOperator, device: Device) -> float:
    """Estimate a convolution's time. Backward is one convolution for the weights and, if needed, one for the inputs."""
    if operation.name == "convolution":
        x, w, y = operation.operands[0], operation.operands[1], operation.results[0]
        return _estimate_convolution_part_s(operation, x, w, y, "output", device)
    y, x, w = operation.operands[:3]
    wanted = ["weights"] + ["inputs"] * (sum(len(shape) == len(w) for shape in operation.results) == 2)
    return math.fsum(_estimate_convolution_part_s(operation, x, w, y, part, device) for part in wanted)


def _estimate_convolution_part_s(
    operation: TracedOperator, x: Shape, w: Shape, y: Shape, part: str, device: Device
) -> float:
    """Estimate the seconds to compute one result of a convolution: its output, weight gradient or input gradient."""
    dtype = operation.dtype
    flops = 2 * math.prod(y) * math.prod(w[1:])
    taps = math.prod(w[1:])
    pixels = y[0] * math.prod(y[2:])
    rows, columns = {"output": (pixels, w[0]), "weights": (taps, w[0]), "inputs": (pixels, x[1])}[part]
    size_B = getattr(torch, dtype).itemsize * (math.prod(x) + math.prod(w) + math.prod(y))
    direct_s = _estimate_roofline_s(
        flops * _compute_padding_factor(rows, device) * _compute_padding_factor(columns, device), size_B, dtype, device
    )
    conv = _match_winograd_convolution(operation, x, w, y)
    return direct_s if conv is None else min(direct_s, _estimate_winograd_s(conv, part, size_B, dtype, device))


def _estimate_winograd_s(conv: ConvolutionShape, part: str, size_B: float, dtype: str, device: Device) -> float:
    """Estimate the time of Winograd's algorithm: transform both operands, multiply tile by tile, and transform back."""
    elements = winograd.count_transformed_elements(conv, _WINOGRAD_TILE)
    transformed_B = getattr(torch, dtype).itemsize * sum(elements)
    tiles = elements[0] // (conv.c_in * (_WINOGRAD_TILE + conv.kernel - 1) ** 2)
    rows, columns = {
        "output": (tiles, conv.c_out), "weights": (conv.c_in, conv.c_out), "inputs": (tiles, conv.c_in)
    }[part]  # fmt: skip
    products = (
        2
        * winograd.count_multiplications(conv, _WINOGRAD_TILE)
        * _compute_padding_factor(rows, device)
        * _compute_padding_factor(columns, device)
    )
    return _estimate_roofline_s(0, size_B + transformed_B, dtype, device) + _estimate_roofline_s(
        products, transformed_B, dtype, device
    )


def _match_winograd_convolution(operation: TracedOperator, x: Shape, w: Shape, y: Shape) -> ConvolutionShape | None:
    """Return the convolution's shape if Winograd's algorithm can compute it, else None."""
    options = operation.options[-6:] if operation.name == "convolution" else operation.options[-7:-1]
    stride, _, dilation, transposed, _, groups = options
    plain = set(stride) == set(dilation) == {1} and groups == 1 and not transposed
    if len(w) != 4 or w[2] != w[3] or w[2] not in (3, 5) or not plain:
        return None
    return ConvolutionShape(x[0], x[1], w[0], y[2], y[3], w[2])
