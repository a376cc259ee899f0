"""BatchNorm over all workers' samples, on any transport.

    m = Σ_p n_p m_p / N,    v = Σ_p n_p (v_p + (m_p − m)²) / N,    y = (x − m) / √(v + ε) · γ + β

m_p, v_p are mean and (biased) variance of worker p's n_p values of a channel, N = Σ_p n_p. Backward, with the workers'
weights w_p of `whole_batch` and y' = (x − m) / √(v + ε):

    ∂x_q = γ / √(v + ε) · (∂y_q − Σ_p w_p Σ ∂y_p / (w_q N) − y'_q · Σ_p w_p Σ y'_p ∂y_p / (w_q N))

S. Ioffe & C. Szegedy 2015, "Batch normalization", arXiv:1502.03167, algorithm 1.

Payload per rank and layer, in float64: two numbers per channel and worker forward, two per channel backward.
Guarantee: equal to `nn.BatchNorm` of one worker on the whole batch, including running statistics, up to the order of
summation.
"""

import functools
import logging
from collections.abc import Callable
from typing import Any, Protocol

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from manyhands._internal.torch_compat.modules import BatchNormBase
from manyhands.communication.communicator import Communicator
from manyhands.engine.tape import Reason
from manyhands.errors import BadInput

log = logging.getLogger(__name__)

EXCHANGE_REASON = Reason("the workers exchange statistics")


class BatchNormGroup(Protocol):
    """What synchronized batch normalization needs: a sum over the group of workers."""

    group: Communicator
    weight: float

    def sum_(self, x: Tensor, key: int) -> Tensor:
        """Replace ``x`` by its sum over the workers. ``key`` names the layer; it is negative in backward passes."""
        ...


def get_forward(norm: BatchNormBase) -> Callable[..., Any]:
    """Return the layer's forward pass in a form that calls `F.batch_norm`, and does not communicate by itself."""
    if not isinstance(norm, nn.SyncBatchNorm) or not norm.training:
        return norm.forward
    if type(norm).forward is not nn.SyncBatchNorm.forward:
        raise BadInput(
            f"{type(norm).__name__} overrides the forward of nn.SyncBatchNorm, which would then only see this "
            "worker's samples. Write a module that contains an nn.SyncBatchNorm instead of a subclass."
        )
    return functools.partial(BatchNormBase.forward, norm)


class GlobalStatistics(TorchFunctionMode):
    """Inside this context `F.batch_norm` trains on all workers' samples. A layer of this ``kind`` has to call it.

    ``is_filler``: this worker's rows are no part of the batch.
    """

    def __init__(self, step: BatchNormGroup, key: int, kind: type, *, is_filler: bool = False) -> None:
        super().__init__()
        self._step = step
        self._key = key
        self._is_filler = is_filler
        self._kind = kind
        self._was_called = False

    def __exit__(self, *error: Any) -> None:
        super().__exit__(*error)  # type: ignore[no-untyped-call]
        if not (self._was_called or error[0] or self._step.group.rank):
            _warn_of_own_statistics(self._kind.__name__)

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self._was_called |= func is F.batch_norm
        is_training = func is F.batch_norm and kwargs["training"]
        return (self._normalize if is_training else func)(*args, **(kwargs or {}))

    def _normalize(
        self,
        x: Tensor,
        running_mean: Tensor | None,
        running_var: Tensor | None,
        *,
        weight: Tensor | None,
        bias: Tensor | None,
        training: bool,
        momentum: float,
        eps: float,
    ) -> Tensor:
        own = x[:0] if self._is_filler else x
        mean, variance, count = _compute_moments(own.detach(), self._step, self._key)
        if running_mean is not None and running_var is not None:
            _update_running(running_mean, running_var, mean, variance, count, momentum)
        y: Tensor = _SyncBatchNormFunction.apply(own, weight, bias, mean, variance, eps, count, self._step, -self._key)
        if self._is_filler:  # backward has to reach the exchange, too
            return F.batch_norm(x, mean.to(x.dtype), variance.to(x.dtype), eps=eps) + y.sum()
        return y


@functools.cache
def _warn_of_own_statistics(name: str) -> None:
    log.warning(
        "%s does not call F.batch_norm, so any statistics that it computes are of one worker's samples. To learn as "
        "in one process, use one worker, or compute them from mh.gather(x)",
        name,
    )


def track_statistics(norm: BatchNormBase, mean: Tensor, variance: Tensor, count: int) -> None:
    """Update the running statistics of ``norm``, if any, by the mean and biased variance of ``count`` values."""
    if norm.running_mean is not None and norm.running_var is not None:
        assert norm.num_batches_tracked is not None
        norm.num_batches_tracked.add_(1)
        momentum = 1.0 / float(norm.num_batches_tracked) if norm.momentum is None else norm.momentum
        _update_running(norm.running_mean, norm.running_var, mean, variance, count, momentum)


@torch.no_grad()
def _update_running(
    running_mean: Tensor, running_var: Tensor, mean: Tensor, variance: Tensor, count: int, momentum: float
) -> None:
    # As in torch, the versions stay: an earlier call of the layer may have saved these tensors.
    running_mean.data.lerp_(mean.to(running_mean.dtype), momentum)
    running_var.data.lerp_((variance * (count / max(count - 1, 1))).to(running_var.dtype), momentum)


def _compute_moments(x: Tensor, step: BatchNormGroup, key: int) -> tuple[Tensor, Tensor, int]:
    """Return each channel's mean and biased variance over all workers, in float64, and the values per channel."""
    channels, count = x.shape[1], x.numel() // max(x.shape[1], 1)
    variance, mean = (
        torch.var_mean(_upcast(x), _get_reduction_dims(x), correction=0) if count else x.new_zeros(2, channels)
    )
    rows = torch.zeros(step.group.size, 2 * channels + 1, dtype=torch.float64, device=x.device)
    rows[step.group.rank] = torch.cat([mean, variance, rows.new_tensor([count])])
    step.sum_(rows, key)
    total = int(rows[:, -1].sum())
    parts = rows[:, -1:] / total
    means, variances = rows[:, :channels], rows[:, channels:-1]
    mean = (parts * means).sum(0)
    return mean, (parts * (variances + (means - mean).square())).sum(0), total


class _SumOverWorkers(torch.autograd.Function):
    """The sum of the workers' tensors, which can be differentiated any number of times."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, step: BatchNormGroup, key: int) -> Tensor:
        ctx.step, ctx.key = step, key
        return step.sum_(x.to(torch.float64, copy=True).contiguous(), key).to(x.dtype)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> Any:
        return _sum_gradients(grad, ctx.step, ctx.key), None, None


def _sum_gradients(grad: Tensor, step: BatchNormGroup, key: int) -> Tensor:
    weight = 1.0 if torch.is_grad_enabled() else step.weight  # a derivative within a loss has no weight yet
    total: Tensor = _SumOverWorkers.apply(grad * weight, step, key)
    return total / (weight or 1.0)


class _SyncBatchNormFunction(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any,
        x: Tensor,
        weight: Tensor | None,
        bias: Tensor | None,
        mean: Tensor,
        variance: Tensor,
        eps: float,
        count: int,
        step: BatchNormGroup,
        key: int,
    ) -> Tensor:
        dtype = _upcast(x).dtype if weight is None else weight.dtype
        mean, variance = mean.to(dtype), variance.to(dtype)
        ctx.step, ctx.count, ctx.key, ctx.eps = step, count, key, eps
        ctx.save_for_backward(x, weight, mean, variance)
        return F.batch_norm(x, mean, variance, weight, bias, False, 0.0, eps)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> Any:
        x, weight, mean, variance = ctx.saved_tensors
        shape, dims = [1, -1, *[1] * (x.dim() - 2)], _get_reduction_dims(x)
        grad, centered = _upcast(grad), _upcast(x) - mean.view(shape)
        if torch.is_grad_enabled():  # for a second derivative, the statistics have to depend on x
            moments = torch.stack([centered.sum(dims), centered.square().sum(dims)])
            shift, square = _SumOverWorkers.apply(moments, ctx.step, ctx.key) / ctx.count
            centered, variance = centered - shift.view(shape), square - shift.square()
        scale = (variance + ctx.eps).rsqrt()
        hat = centered * scale.view(shape)
        sums = torch.stack([grad.sum(dims), (grad * hat).sum(dims)])
        grad_x = None
        if ctx.needs_input_grad[0]:
            by_mean, by_scale = (_sum_gradients(sums.double(), ctx.step, ctx.key) / ctx.count).to(grad.dtype)
            grad_x = grad - by_mean.view(shape) - hat * by_scale.view(shape)
            grad_x = (grad_x * (scale if weight is None else scale * weight).view(shape)).to(x.dtype)
        _, needs_weight, needs_bias, *_ = ctx.needs_input_grad
        return grad_x, sums[1] if needs_weight else None, sums[0] if needs_bias else None, *[None] * 6


def _get_reduction_dims(x: Tensor) -> list[int]:
    """Return all dims except the channels'."""
    return [0, *range(2, x.dim())]


def _upcast(x: Tensor) -> Tensor:
    return x.float() if x.dtype in (torch.float16, torch.bfloat16) else x
