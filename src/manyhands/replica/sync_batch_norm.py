"""`nn.SyncBatchNorm` over all workers' samples, on any transport.

    m = Σ_p n_p m_p / N,    v = Σ_p n_p (v_p + (m_p − m)²) / N,    y = (x − m) / √(v + ε) · γ + β

m_p, v_p are mean and (biased) variance of worker p's n_p values of a channel, N = Σ_p n_p. Backward, with the workers'
weights w_p of `whole_batch` and y' = (x − m) / √(v + ε):

    ∂x_q = γ / √(v + ε) · (∂y_q − Σ_p w_p Σ ∂y_p / (w_q N) − y'_q · Σ_p w_p Σ y'_p ∂y_p / (w_q N))

S. Ioffe & C. Szegedy 2015, "Batch normalization", arXiv:1502.03167, algorithm 1.

Payload per rank and layer, in float64: two numbers per channel and worker forward, two per channel backward.
Guarantee: equal to `nn.BatchNorm` of one worker on the whole batch, including running statistics, up to the order of
summation.
"""

from __future__ import annotations

from typing import Any, Protocol

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from manyhands._internal.torch_compat import BatchNormBase, check_input_dim
from manyhands.communication.communicator import Communicator


class BatchNormGroup(Protocol):
    """What synchronized batch normalization needs from `whole_batch.WholeBatch`: a sum over the group of workers."""

    group: Communicator
    weight: float

    def sum_(self, x: Tensor) -> Tensor:
        """Replace ``x`` by its sum over the workers."""
        ...


def normalize(norm: nn.SyncBatchNorm, x: Tensor, step: BatchNormGroup) -> Tensor:
    """Normalize ``x`` by the statistics of all workers' samples, and update the running statistics of ``norm``."""
    check_input_dim(norm, x)
    mean, variance, count = _compute_moments(x.detach(), step)
    if norm.track_running_stats:
        track_statistics(norm, mean, variance, count)
    return _SyncBatchNormFunction.apply(x, norm.weight, norm.bias, mean, variance, norm.eps, count, step)  # type: ignore[no-untyped-call, no-any-return]


@torch.no_grad()
def track_statistics(norm: BatchNormBase, mean: Tensor, variance: Tensor, count: int) -> None:
    """Update the running statistics of ``norm``, if any, by the mean and biased variance of ``count`` values."""
    if norm.running_mean is not None and norm.running_var is not None:
        assert norm.num_batches_tracked is not None
        norm.num_batches_tracked.add_(1)
        new = 1.0 / float(norm.num_batches_tracked) if norm.momentum is None else norm.momentum
        norm.running_mean.lerp_(mean.to(norm.running_mean.dtype), new)
        norm.running_var.lerp_((variance * (count / max(count - 1, 1))).to(norm.running_var.dtype), new)


def _compute_moments(x: Tensor, step: BatchNormGroup) -> tuple[Tensor, Tensor, int]:
    """Return each channel's mean and biased variance over all workers, in float64, and the values per channel."""
    channels, count = x.shape[1], x.numel() // max(x.shape[1], 1)
    variance, mean = (
        torch.var_mean(_upcast(x), _get_reduction_dims(x), correction=0) if count else x.new_zeros(2, channels)
    )
    rows = torch.zeros(step.group.size, 2 * channels + 1, dtype=torch.float64, device=x.device)
    rows[step.group.rank] = torch.cat([mean, variance, mean.new_tensor([count])])
    step.sum_(rows)
    total = int(rows[:, -1].sum())
    parts = rows[:, -1:] / total
    means, variances = rows[:, :channels], rows[:, channels:-1]
    mean = (parts * means).sum(0)
    return mean, (parts * (variances + (means - mean).square())).sum(0), total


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
    ) -> Tensor:
        dtype = _upcast(x).dtype if weight is None else weight.dtype
        mean, variance = mean.to(dtype), variance.to(dtype)
        ctx.step, ctx.count = step, count
        ctx.save_for_backward(x, weight, mean, (variance + eps).rsqrt())
        return F.batch_norm(x, mean, variance, weight, bias, False, 0.0, eps)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> Any:
        x, weight, mean, scale = ctx.saved_tensors
        step, shape = ctx.step, [1, -1, *[1] * (x.dim() - 2)]
        grad = _upcast(grad)
        hat = (_upcast(x) - mean.view(shape)) * scale.view(shape)
        sums = torch.stack([grad.sum(_get_reduction_dims(x)), (grad * hat).sum(_get_reduction_dims(x))])
        grad_x = None
        if ctx.needs_input_grad[0]:
            all_sums = step.sum_(sums.double() * step.weight) / (ctx.count * (step.weight or 1.0))
            by_mean, by_scale = all_sums.to(grad.dtype)
            grad_x = grad - by_mean.view(shape) - hat * by_scale.view(shape)
            grad_x = (grad_x * (scale if weight is None else scale * weight).view(shape)).to(x.dtype)
        grad_bias, grad_weight = (None, None) if weight is None else sums.to(weight.dtype)
        return grad_x, grad_weight, grad_bias, *[None] * 5


def _get_reduction_dims(x: Tensor) -> list[int]:
    """Return all dims except the channels'."""
    return [0, *range(2, x.dim())]


def _upcast(x: Tensor) -> Tensor:
    return x.float() if x.dtype in (torch.float16, torch.bfloat16) else x
