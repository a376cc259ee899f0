"""Rules for the negative log-likelihood, which is the second half of a cross-entropy."""

from collections.abc import Callable, Sequence

import torch

from manyhands._internal.shortcuts import is_enabled
from manyhands.engine.tape.ir.instructions import View
from manyhands.engine.tape.ir.sizes import count_threads, get_hint, is_same_shape, minimum
from manyhands.engine.tape.lower.builder import MIN_PARALLEL_ELEMENTS, Builder, offer_memory, require
from manyhands.engine.tape.lower.rules.reductions import NONE, SUM

#: Shorter rows are faster in the softmax's own kernel, which takes several at once.
MIN_FUSED_CLASSES = 64


def _describe_samples(
    builder: Builder, scores: View, target: View, loss: View, *, reduction: int, ignored: int
) -> View:
    """Encode the shapes and strides of an NLL loss as the struct ``SamplesToTarget`` of ``kernels/losses.cpp``."""
    require(scores.dtype == loss.dtype == torch.float32 and target.dtype == torch.int64)
    if len(scores.shape) == 1:  # a single sample has a total weight even without a reduction
        scores = scores.unsqueeze(0)
        reduction = SUM if reduction == NONE else reduction
    batch, classes, *plane = scores.shape
    require(is_same_shape(target.shape or (1,), (batch, *plane)))
    strides = [(scores.stride[0], *scores.stride[2:]), target.stride, loss.stride]
    fields = [batch, *(plane or (1, 1)), classes, scores.stride[1], ignored, reduction]
    return builder.table([*fields, *(n for stride in strides for n in (*stride, 0, 0, 0)[:3])])


def _lower_nll_loss(
    builder: Builder, results: Sequence[View], x: View, target: View, weight: View | None, reduction: int, ignored: int
) -> None:
    loss, total_weight = results
    samples = _describe_samples(builder, x, target, loss, reduction=reduction, ignored=ignored)
    weight = weight and builder.dense(weight)
    partial = View.new([builder.threads, 2], dtype=torch.float64)
    kernel = builder.kernel(
        "nll_loss", samples, x, target, weight, loss, total_weight, partial, writes=[*results, partial]
    )
    # A sample costs as much as several elements.
    kernel.threads = minimum(kernel.threads, count_threads(target.size, MIN_PARALLEL_ELEMENTS // 8))


def _lower_nll_loss_backward(
    builder: Builder,
    results: Sequence[View],
    gradient: View,
    x: View,
    target: View,
    weight: View | None,
    reduction: int,
    ignored: int,
    total_weight: View,
) -> None:
    (out,) = results
    samples = _describe_samples(builder, out, target, gradient, reduction=reduction, ignored=ignored)
    require(is_same_shape(gradient.shape, target.shape if reduction == NONE else ()))
    weight = weight and builder.dense(weight)
    builder.assign(out, 0.0)
    builder.kernel("nll_loss_backward", samples, out, target, weight, gradient, total_weight, writes=results)


def _lower_cross_entropy_backward(
    builder: Builder, results: Sequence[View], dy: View, y: View, dim: int, input_dtype: torch.dtype
) -> None:
    """Lower the backward of a log-softmax together with that of the negative log-likelihood behind it."""
    require(is_enabled("cross_entropy"))
    (out,), call = results, builder.flow.find_call(dy, "nll_loss_backward")
    require(call is not None and len(y.shape) == 2 and dim % 2 == 1 and get_hint(y.shape[1]) >= MIN_FUSED_CLASSES)
    assert call is not None
    gradient, _, target, weight, reduction, ignored, total_weight = call.args
    require(y.dtype is torch.float32 and y.is_dense() and out.is_dense())
    require(is_same_shape(gradient.shape, target.shape if reduction == NONE else ()))
    require(builder.flow.are_unchanged([gradient, target, weight, total_weight], after=call))
    samples = _describe_samples(builder, out, target, gradient, reduction=reduction, ignored=ignored)
    weight = weight and builder.dense(weight)
    builder.kernel("cross_entropy_backward", samples, y, target, weight, gradient, total_weight, out, writes=results)
    offer_memory(y, out)


RULES: dict[str, Callable[..., object]] = {
    "log_softmax_backward_data": _lower_cross_entropy_backward,
    "nll_loss_forward": _lower_nll_loss,
    "nll_loss_backward": _lower_nll_loss_backward,
    "nll_loss2d_forward": _lower_nll_loss,
    "nll_loss2d_backward": _lower_nll_loss_backward,
}
