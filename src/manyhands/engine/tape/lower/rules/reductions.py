"""Lowering rules for sums, moments, extremes and norms, and for losses that reduce an elementwise formula."""

import functools
import math
from collections.abc import Callable, Sequence
from typing import Any

import torch

from manyhands.engine.tape.ir.instructions import Formula, Operand, View
from manyhands.engine.tape.ir.sizes import is_at_most, is_same_shape
from manyhands.engine.tape.lower.builder import Builder, require
from manyhands.engine.tape.lower.rules.elementwise import (
    absolute,
    clamp,
    equal,
    exp,
    less,
    log,
    log1p,
    log_sigmoid,
    maximum,
    not_equal,
    power,
    scale,
    sqrt,
    where,
)

#: Torch's numbers for a loss's ``reduction``.
NONE, MEAN, SUM = range(3)
#: Torch's bounds in binary cross-entropy.
MIN_LOGARITHM = -100
MIN_VARIANCE = 1e-12
#: Float32 holds every integer up to this one.
MAX_EXACT_COUNT = 2**24

Dims = Sequence[int] | int | None


def _keep_dims(out: View, x: View, dims: Dims) -> View:
    """Return the output view of a reduction with the reduced dims restored at size 1, as with ``keepdim=True``."""
    if len(out.shape) == len(x.shape):
        return out
    dims = [dims] if isinstance(dims, int) else dims or range(len(x.shape))
    return out.unsqueeze(*(dim % len(x.shape) for dim in dims))


def _reduce_to_new(builder: Builder, like: View, terms: Operand, x: View, **options: Any) -> View:
    return builder.assign_sum(View.new(like.shape, x.order), terms, over=x, **options)


def _lower_sum(
    builder: Builder, results: Sequence[View], x: View, dims: Dims = None, _keep: bool = False, *, dtype: Any = None
) -> None:
    out = _keep_dims(results[0], x, dims)
    if x.dtype == torch.bool and out.dtype == torch.int64 and is_at_most(x.size, MAX_EXACT_COUNT):
        builder.assign(out, _reduce_to_new(builder, out, x, x))
    else:
        builder.assign_sum(out, x, over=x)


def _lower_mean(
    builder: Builder, results: Sequence[View], x: View, dims: Dims = None, _keep: bool = False, *, dtype: Any = None
) -> None:
    require(x.size)
    builder.assign_sum(_keep_dims(results[0], x, dims), x, over=x, factor=results[0].size / x.size)


def _lower_variance(
    builder: Builder,
    results: Sequence[View],
    x: View,
    dims: Dims = None,
    *,
    correction: float | None = None,
    keepdim: bool = False,
    is_deviation: bool = False,
) -> None:
    require(not isinstance(dims, bool))
    out = _keep_dims(results[0], x, dims)
    count = x.size // out.size
    correction = 1 if correction is None else float(correction)
    require(count and math.isfinite(correction) and count > math.floor(correction))
    # Torch gives exactly zero for equal values. A second pass removes the rounding error of the first mean.
    rough = _reduce_to_new(builder, out, x, x, factor=1 / count)
    rest = _reduce_to_new(builder, out, x - rough, x, factor=1 / count)
    mean = _keep_dims(results[1], x, dims) if len(results) > 1 else rough
    deviation = x - builder.assign(mean, where(equal(rest, rest), rough + rest, rough))
    builder.assign_sum(out, deviation * deviation, over=x, factor=1 / (count - correction))
    if is_deviation:
        builder.assign(out, sqrt(out))


def _lower_amax(builder: Builder, results: Sequence[View], x: View, dims: Dims = None, _keep: bool = False) -> None:
    builder.assign_sum(_keep_dims(results[0], x, dims), x, over=x, name="amax")


def _lower_amin(builder: Builder, results: Sequence[View], x: View, dims: Dims = None, _keep: bool = False) -> None:
    builder.assign_sum(_keep_dims(results[0], x, dims), -x, over=x, factor=-1, name="amax")


def _lower_any(
    builder: Builder, results: Sequence[View], x: View, dims: Dims = None, _keep: bool = False, *, is_all: bool = False
) -> None:
    require(x.dtype != torch.float64)
    out = _keep_dims(results[0], x, dims)
    terms = equal(x, 0) if is_all else x if x.dtype == torch.bool else not_equal(x, 0)
    count = _reduce_to_new(builder, out, terms, x)
    builder.assign(out, equal(count, 0) if is_all else count)


def _lower_norm(
    builder: Builder,
    results: Sequence[View],
    x: View,
    order: Any = 2,
    dims: Dims = None,
    _keep: bool = False,
    *,
    dtype: Any = None,
) -> None:
    require(isinstance(order, int | float) and order > 0)
    out = _keep_dims(results[0], x, dims)
    if order == math.inf or out.size == x.size:  # the norm of one number does not overflow
        builder.assign_sum(out, absolute(x), over=x, name="amax")
        return
    builder.assign_sum(out, x * x if order == 2 else power(absolute(x), order), over=x)
    if order != 1:
        builder.assign(out, power(out, 1 / order))


def _lower_logsumexp(builder: Builder, results: Sequence[View], x: View, dims: Dims, _keep: bool = False) -> None:
    out = _keep_dims(results[0], x, dims)
    shift = _reduce_to_new(builder, out, x, x, name="amax")
    builder.assign(shift, where(equal(absolute(shift), math.inf), 0, shift))
    builder.assign(out, log(_reduce_to_new(builder, out, exp(x - shift), x)) + shift)


def _assign_loss(builder: Builder, out: View, terms: Operand, reduction: int, x: View, *others: View | None) -> None:
    """Write a loss's per-element values for the prediction ``x`` to ``out``, with the given reduction."""
    require(x.size and all(view is None or view.dtype == torch.float32 for view in (x, *others)))
    if reduction == NONE:
        builder.assign(out, terms)
    else:
        builder.assign_sum(out, terms, over=x, factor=_weigh_term(x, reduction))


def _weigh_term(x: View, reduction: int) -> float:
    return 1 / x.size if reduction == MEAN else 1


def _lower_mse(builder: Builder, results: Sequence[View], x: View, y: View, reduction: int = MEAN) -> None:
    error = x - y
    _assign_loss(builder, results[0], error * error, reduction, x, y)


def _lower_mse_backward(builder: Builder, results: Sequence[View], g: View, x: View, y: View, reduction: int) -> None:
    _assign_loss(builder, results[0], (x - y) * (2 * _weigh_term(x, reduction)) * g, NONE, x, y)


def _compute_huber(x: View, y: View, delta: float) -> Formula:
    distance = absolute(x - y)
    return where(less(distance, delta), distance * distance * 0.5, (distance - 0.5 * delta) * delta)


def _lower_huber(
    builder: Builder, results: Sequence[View], x: View, y: View, reduction: int = MEAN, delta: float = 1
) -> None:
    _assign_loss(builder, results[0], _compute_huber(x, y, delta), reduction, x, y)


def _lower_huber_backward(
    builder: Builder, results: Sequence[View], g: View, x: View, y: View, reduction: int, delta: float
) -> None:
    _assign_loss(builder, results[0], scale(clamp(x - y, -delta, delta), _weigh_term(x, reduction)) * g, NONE, x, y)


def _lower_smooth_l1(
    builder: Builder, results: Sequence[View], x: View, y: View, reduction: int = MEAN, beta: float = 1
) -> None:
    require(float(beta) > 0)
    _assign_loss(builder, results[0], scale(_compute_huber(x, y, beta), 1 / beta), reduction, x, y)


def _lower_smooth_l1_backward(
    builder: Builder, results: Sequence[View], g: View, x: View, y: View, reduction: int, beta: float
) -> None:
    require(float(beta) > 0)
    slope = scale(clamp(x - y, -beta, beta), _weigh_term(x, reduction) / beta)
    _assign_loss(builder, results[0], slope * g, NONE, x, y)


def _lower_binary_cross_entropy(
    builder: Builder, results: Sequence[View], p: View, y: View, weight: View | None = None, reduction: int = MEAN
) -> None:
    require(is_same_shape(p.shape, y.shape))
    # Torch raises an error for anything but probabilities.
    violations = not_equal(clamp(p, 0, 1), p) + not_equal(clamp(y, 0, 1), y)
    count = builder.assign_sum(View.new(()), violations, over=p)
    terms = (y - 1) * maximum(log1p(-p), MIN_LOGARITHM) - y * maximum(log(p), MIN_LOGARITHM)
    _assign_loss(builder, results[0], scale(terms, weight or 1), reduction, p, y, weight)
    builder.kernel("check_zero", count, writes=[])


def _lower_binary_cross_entropy_backward(
    builder: Builder,
    results: Sequence[View],
    g: View,
    p: View,
    y: View,
    weight: View | None = None,
    reduction: int = MEAN,
) -> None:
    require(is_same_shape(p.shape, y.shape))
    slope = scale(g * (p - y) / maximum((1 - p) * p, MIN_VARIANCE), weight or 1)
    _assign_loss(builder, results[0], scale(slope, _weigh_term(p, reduction)), NONE, p, y, weight)


def _lower_binary_cross_entropy_with_logits(
    builder: Builder,
    results: Sequence[View],
    x: View,
    y: View,
    weight: View | None = None,
    positive_weight: View | None = None,
    reduction: int = MEAN,
) -> None:
    logarithm = log_sigmoid(x)
    terms = (1 - y) * x - (logarithm if positive_weight is None else logarithm * ((positive_weight - 1) * y + 1))
    _assign_loss(builder, results[0], scale(terms, weight or 1), reduction, x, y, weight, positive_weight)


RULES: dict[str, Callable[..., object]] = {
    "sum": _lower_sum,
    "mean": _lower_mean,
    **dict.fromkeys(["var", "var_mean"], _lower_variance),
    **dict.fromkeys(["std", "std_mean"], functools.partial(_lower_variance, is_deviation=True)),
    "amax": _lower_amax,
    "amin": _lower_amin,
    "max": lambda builder, results, x: _lower_amax(builder, results, x),
    "min": lambda builder, results, x: _lower_amin(builder, results, x),
    **dict.fromkeys(["any", "is_any_true"], _lower_any),
    **dict.fromkeys(["all", "is_all_true"], functools.partial(_lower_any, is_all=True)),
    **dict.fromkeys(["linalg_vector_norm", "norm"], _lower_norm),
    "logsumexp": _lower_logsumexp,
    "mse_loss": _lower_mse,
    "mse_loss_backward": _lower_mse_backward,
    "huber_loss": _lower_huber,
    "huber_loss_backward": _lower_huber_backward,
    "smooth_l1_loss": _lower_smooth_l1,
    "smooth_l1_loss_backward": _lower_smooth_l1_backward,
    "binary_cross_entropy": _lower_binary_cross_entropy,
    "binary_cross_entropy_backward": _lower_binary_cross_entropy_backward,
    "binary_cross_entropy_with_logits": _lower_binary_cross_entropy_with_logits,
}
