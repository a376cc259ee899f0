"""Computes the gradients of all simulated workers in one vectorized pass, if their parameters are identical.

    g_p = ∇ (1/b) Σ_i ℓ(θ, x_pi)        p = 1 … P,   one vmap over p of one grad   (torch.func)

A forward over P small batches dispatches every operator P times; over one batch of P · b rows, once. This is used only
where the result is the same: bit-identical replicas, equal shares, a model without random numbers and buffers, and a
loss that is a mean. The first batched step is compared with the plain one. If the model cannot be batched, or the
gradients differ, workers compute one after the other.

Guarantee: gradients equal the plain ones up to summation order (compared to `TOLERANCE` of the largest element).
Memory: P additional gradients.
"""

import logging
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.torch_compat.trees import tree_map
from manyhands.parallel.interfaces import Batch
from manyhands.parallel.replica.data_replica import DataReplica

log = logging.getLogger(__name__)

#: The minimum number of workers for batching. Two are as fast one by one, and then bit-equal to two real ones.
MIN_BATCHED_WORKERS = 8
#: Largest difference, relative to a gradient's largest element, by dtype.
TOLERANCE = {torch.float32: 1e-5, torch.float64: 1e-12}


class BatchedGradients:
    """Computes all simulated workers' gradients for a step at the first request, and hands each worker its own."""

    def __init__(
        self, model: nn.Module, loss: Callable[..., Any], workers: int, rows: Callable[[int], tuple[Any, Any, int]]
    ) -> None:
        self._workers, self._rows = workers, rows
        self._step: int | None = None
        self._gradients: tuple[Tensor, dict[str, Tensor]] | None = None
        self._checked = False
        plain = not list(model.buffers()) and {p.dtype for p in model.parameters()} <= TOLERANCE.keys()
        #: Why workers compute one after the other; empty while batching works.
        self.disabled_reason = (
            "" if plain else "the model has buffers, or parameters that are neither float32 nor float64"
        )

        def mean_loss(parameters: dict[str, Tensor], inputs: Any, target: Any) -> tuple[Tensor, Tensor]:
            value = loss(torch.func.functional_call(model, parameters, (inputs,)), target)
            if not isinstance(value, Tensor):
                raise TypeError("the loss returns (total, count) instead of a mean")
            return value, value.detach()

        self._all = torch.func.vmap(torch.func.grad(mean_loss, has_aux=True), in_dims=(None, 0, 0), randomness="error")

    def load_gradients(self, replica: DataReplica, batch: Batch) -> tuple[Tensor, float] | None:
        """Set this worker's gradients and return its loss and sample count; None if it must compute them itself."""
        step, rank = replica._comm.step, replica._comm.rank
        if self.disabled_reason or replica.watching or step is None or batch.total != batch.count * self._workers:
            return None
        if replica._compute_loss_weight(batch.inputs, batch.target, batch.count) != batch.count:
            return None  # some labels are ignored
        if step != self._step:
            self._step, self._gradients = step, self._compute(replica, step)
        if self._gradients is None:
            return None
        losses, gradients = self._gradients
        if not self._checked and not self._matches_unbatched(replica, batch, gradients, rank):
            return None
        with torch.no_grad():
            for spans in replica.spans:
                for s in spans:
                    assert s.parameter.grad is not None
                    s.parameter.grad.copy_(gradients[s.name][rank])
        return losses[rank], float(batch.count)

    def _compute(self, replica: DataReplica, step: int) -> tuple[Tensor, dict[str, Tensor]] | None:
        inputs, target, count = self._rows(step)
        if count % self._workers:
            return None
        shape = (self._workers, count // self._workers)
        parameters = {name: p.detach() for name, p in replica.model.named_parameters()}
        try:
            by_worker = [tree_map(lambda t: t.view(shape + t.shape[1:]), tree) for tree in (inputs, target)]
            gradients, losses = self._all(parameters, *by_worker)
        except Exception as e:  # an operator without a batching rule, data-dependent control flow, dropout …
            self._disable(f"{type(e).__name__}: {str(e).splitlines()[0] if str(e) else ''}")
            return None
        return losses, gradients

    def _matches_unbatched(self, replica: DataReplica, batch: Batch, gradients: dict[str, Tensor], rank: int) -> bool:
        """Return whether the batched gradients match this worker's own backward pass; if not, disable batching."""
        self._checked = True
        DataReplica.gradients(replica, batch)  # a simulated replica would advance the virtual clock
        for spans in replica.spans:
            for s in spans:
                plain = s.parameter.grad
                assert plain is not None
                scale = float(plain.abs().max()) or 1.0
                if float((gradients[s.name][rank] - plain).abs().max()) > TOLERANCE[plain.dtype] * scale:
                    self._disable(f"the gradient of {s.name} differs if it is computed for all workers at once")
                    return False
        return True

    def _disable(self, reason: str) -> None:
        self.disabled_reason, self._gradients = reason, None
        log.info("workers compute their gradients one after the other, which takes longer: %s", reason)
