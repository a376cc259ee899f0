"""Estimates the temporary memory that operators allocate internally, on CPU.

Convolutions need most. oneDNN uses its own memory layouts: channels-last tensors are used as they are, others are
copied into blocks of 16 channels (8, if there are no more) and back:

    forward      the input, unless it has 3 channels or fewer; the output; the weights
    backward     the output's gradient, the input or its gradient, the weights twice

The backward of a maximum pool copies its result and its indices if its gradient has a different layout than its input.

Measured with torch 2.13 and oneDNN 3 on AVX-512, for sixteen convolutions of 1 to 128 channels. With channels last, the
error is below 0.1 MB; otherwise it is mostly within 5 %, and a few convolutions need one copy more or less. No other
operator of the models here allocated more than 1 MB.
"""

from __future__ import annotations

from typing import Any

from torch import Tensor

from manyhands._internal.torch_compat.operators import operator_name

#: Maximum number of channels of an input that is read in place.
_MAX_IN_PLACE_CHANNELS = 3


def estimate_workspace_B(func: Any, args: Any, out: Any) -> int:
    """Estimate the bytes that an operator allocates and frees internally."""
    name = operator_name(func)
    if name == "convolution":
        x, weight = args[:2]
        if _is_channels_last(out):
            return int(weight.nbytes)
        return (
            (0 if x.shape[1] <= _MAX_IN_PLACE_CHANNELS else _compute_blocked_B(x))
            + _compute_blocked_B(out)
            + int(weight.nbytes)
        )
    if name == "convolution_backward":
        gradient, x, weight = args[:3]
        if _is_channels_last(gradient) and _is_channels_last(x):
            return 2 * int(weight.nbytes)
        of_inputs = args[-1][0]
        copied_B = 0 if x.shape[1] <= _MAX_IN_PLACE_CHANNELS and not of_inputs else _compute_blocked_B(x)
        return _compute_blocked_B(gradient) + copied_B + 2 * int(weight.nbytes)
    if name == "max_pool2d_with_indices_backward" and _is_channels_last(out) and not _is_channels_last(args[0]):
        return int(out.nbytes + args[-1].nbytes)
    return 0


def _is_channels_last(x: Tensor) -> bool:
    # With one channel or one pixel, both layouts have the same memory, and torch treats it as channels-first.
    strides = x.stride()
    return x.dim() == 4 and x.shape[1] > 1 and strides[1] == 1 and strides[3] == x.shape[1]


def _compute_blocked_B(x: Tensor) -> int:
    """Return the bytes of ``x`` with its channels padded to whole oneDNN blocks."""
    channels = x.shape[1]
    block = 16 if channels > 8 or channels <= _MAX_IN_PLACE_CHANNELS else 8
    return int(x.nbytes * (-(-channels // block) * block) / max(channels, 1))
