"""Handlers that translate torch function calls into native layers; each has the signature of its torch function.

Torch computes functions without an entry in `HANDLERS`, and calls with other options.
"""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from manyhands._internal.torch_compat.kernels import builtin_avg_pool2d, builtin_gelu, builtin_linear
from manyhands.engine.kernels.bindings.chain import (
    BatchNormLayer,
    ChainLayer,
    ConvolutionLayer,
    DropoutLayer,
    LinearLayer,
    PoolingLayer,
    PoolingMode,
    RunningStatistics,
)


class UnsupportedModel(Exception):
    """Raised for something that a native chain cannot compute; the message says what."""


class UnsupportedUserCode(UnsupportedModel):
    """Raised when a model contains user-defined Python code that its translation into native layers would skip."""


def _to_pair(value: Any) -> tuple[int, int]:
    return (int(value), int(value)) if isinstance(value, int) else (int(value[0]), int(value[-1]))


def _require(fits: bool, reason: str) -> None:
    if not fits:
        raise UnsupportedModel(reason)


def _require_parameter(parameter: Any, layer: str) -> Any:
    _require(parameter is None or type(parameter) is nn.Parameter, f"{layer} has a weight that is computed")
    return parameter


def _lower_conv2d(
    input: Tensor,
    weight: Tensor,
    bias: Tensor | None = None,
    stride: Any = 1,
    padding: Any = 0,
    dilation: Any = 1,
    groups: int = 1,
) -> ChainLayer:
    kernel = (weight.shape[2], weight.shape[3])
    _require(input.dim() == 4, "a convolution's inputs are not a batch of images")
    _require(groups == 1 and _to_pair(dilation) == (1, 1), "a convolution has groups or dilation")
    if isinstance(padding, str):
        _require(
            padding == "valid" or (kernel[0] % 2 == 1 and kernel[1] % 2 == 1),
            "a convolution pads one side more than the other",
        )
        padding = 0 if padding == "valid" else (kernel[0] // 2, kernel[1] // 2)
    return ConvolutionLayer(
        weight=_require_parameter(weight, "a convolution"),
        bias=_require_parameter(bias, "a convolution"),
        out_channels=weight.shape[0],
        kernel_size=kernel,
        stride=_to_pair(stride),
        padding=_to_pair(padding),
    )


def _lower_linear(input: Tensor, weight: Tensor, bias: Tensor | None = None) -> ChainLayer:
    _require(input.dim() == 2, "a linear layer's inputs are not a batch of vectors")
    _require(weight.is_contiguous(), "a linear layer's weight is not contiguous")
    return LinearLayer(
        weight=_require_parameter(weight, "a linear layer"),
        bias=_require_parameter(bias, "a linear layer"),
        out_features=weight.shape[0],
    )


def _lower_max_pool2d(
    input: Tensor,
    kernel_size: Any,
    stride: Any = None,
    padding: Any = 0,
    dilation: Any = 1,
    ceil_mode: bool = False,
    return_indices: bool = False,
) -> ChainLayer:
    _require(input.dim() == 4, "pooling's inputs are not a batch of images")
    _require(
        not ceil_mode and not return_indices and _to_pair(dilation) == (1, 1),
        "max-pooling has dilation, ceil_mode or indices",
    )
    return PoolingLayer(
        kernel_size=_to_pair(kernel_size),
        stride=_to_pair(stride or kernel_size),
        padding=_to_pair(padding),
        mode=PoolingMode.MAX,
    )


def _lower_avg_pool2d(
    input: Tensor,
    kernel_size: Any,
    stride: Any = None,
    padding: Any = 0,
    ceil_mode: bool = False,
    count_include_pad: bool = True,
    divisor_override: int | None = None,
) -> ChainLayer:
    _require(input.dim() == 4, "pooling's inputs are not a batch of images")
    _require(not ceil_mode and divisor_override is None, "average pooling has ceil_mode or a divisor")
    mode = PoolingMode.MEAN_WITH_PADDING if count_include_pad else PoolingMode.MEAN_WITHOUT_PADDING
    return PoolingLayer(
        kernel_size=_to_pair(kernel_size), stride=_to_pair(stride or kernel_size), padding=_to_pair(padding), mode=mode
    )


def _lower_adaptive_avg_pool2d(input: Tensor, output_size: Any) -> ChainLayer:
    _require(input.dim() == 4, "pooling's inputs are not a batch of images")
    requested = (output_size, output_size) if isinstance(output_size, int | None) else tuple(output_size)
    sides = tuple(input.shape[2:])
    sizes = [side if size is None else size for side, size in zip(sides, requested, strict=True)]
    _require(
        all(side % size == 0 for side, size in zip(sides, sizes, strict=True)), "adaptive pooling has uneven windows"
    )
    window = _to_pair([side // size for side, size in zip(sides, sizes, strict=True)])
    return PoolingLayer(kernel_size=window, stride=window, padding=(0, 0), mode=PoolingMode.MEAN_WITH_PADDING)


def _lower_batch_norm(
    input: Tensor,
    running_mean: Tensor | None,
    running_var: Tensor | None,
    weight: Tensor | None = None,
    bias: Tensor | None = None,
    training: bool = False,
    momentum: float = 0.1,
    eps: float = 1e-5,
) -> ChainLayer:
    _require(training, "a batch normalisation uses its running statistics")
    _require(input.dim() in (2, 4), "a batch normalisation's inputs are neither vectors nor images")
    return BatchNormLayer(
        weight=_require_parameter(weight, "a batch normalisation"),
        bias=_require_parameter(bias, "a batch normalisation"),
        momentum=momentum,
        eps=eps,
        statistics=None
        if running_mean is None or running_var is None
        else RunningStatistics(running_mean, running_var),
    )


def _lower_relu(input: Tensor, inplace: bool = False) -> ChainLayer:
    return ChainLayer("relu")


def _lower_sigmoid(input: Tensor) -> ChainLayer:
    return ChainLayer("sigmoid")


def _lower_tanh(input: Tensor) -> ChainLayer:
    return ChainLayer("tanh")


def _lower_gelu(input: Tensor, approximate: str = "none") -> ChainLayer:
    _require(approximate == "none", "gelu is approximated")
    return ChainLayer("gelu")


def _lower_dropout(input: Tensor, p: float = 0.5, training: bool = True, inplace: bool = False) -> ChainLayer | None:
    if not training or p == 0:
        return None
    is_channels_last = input.dim() == 4 and not input.is_contiguous()
    return DropoutLayer(p=float(p), sample_shape=tuple(input.shape[1:]), is_channels_last=is_channels_last)


def _lower_log_softmax(input: Tensor, dim: int | None = None, _stacklevel: int = 3, dtype: Any = None) -> ChainLayer:
    _require(
        input.dim() == 2 and dim in (1, -1) and dtype is None, "log_softmax is not over the outputs of each sample"
    )
    return ChainLayer("log_softmax")


def _lower_flatten(input: Tensor, *shape: Any, **options: Any) -> ChainLayer:
    return ChainLayer("flatten")  # `lowering` compares the shapes


def _ignore_layout_change(input: Tensor, *args: Any, **options: Any) -> None:
    """Return no layer, for a function that only changes the memory layout."""


HANDLERS: dict[Any, Callable[..., ChainLayer | None]] = {
    **dict.fromkeys((torch.conv2d, F.conv2d), _lower_conv2d),
    **dict.fromkeys((F.linear, builtin_linear), _lower_linear),
    **dict.fromkeys((torch.max_pool2d, F.max_pool2d), _lower_max_pool2d),
    **dict.fromkeys((F.avg_pool2d, builtin_avg_pool2d), _lower_avg_pool2d),
    F.adaptive_avg_pool2d: _lower_adaptive_avg_pool2d,
    **dict.fromkeys((torch.relu, torch.relu_, F.relu, F.relu_, Tensor.relu, Tensor.relu_), _lower_relu),
    **dict.fromkeys((torch.sigmoid, F.sigmoid, Tensor.sigmoid), _lower_sigmoid),
    **dict.fromkeys((torch.tanh, F.tanh, Tensor.tanh), _lower_tanh),
    **dict.fromkeys((F.gelu, builtin_gelu), _lower_gelu),
    F.dropout: _lower_dropout,
    F.batch_norm: _lower_batch_norm,
    **dict.fromkeys((torch.log_softmax, F.log_softmax, Tensor.log_softmax), _lower_log_softmax),
    **dict.fromkeys((torch.flatten, Tensor.flatten, Tensor.view, Tensor.reshape, torch.reshape), _lower_flatten),
    Tensor.contiguous: _ignore_layout_change,
}
