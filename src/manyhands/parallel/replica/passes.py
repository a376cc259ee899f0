"""Forward and backward passes over a worker's share of a batch, whole or in micro-batches, and the loss's weight."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from manyhands.communication.communicator import Communicator
from manyhands.errors import BadInput
from manyhands.parallel.interfaces import Batch, slice_samples
from manyhands.parallel.replica.flat_model import FlatModel
from manyhands.parallel.replica.precision import AUTOCAST
from manyhands.parallel.replica.whole_batch import WholeBatch
from manyhands.tasks.models.labeled_logits import LabeledLogits
from manyhands.tasks.models.loss_counts import compute_loss_weight, make_loss_weight_fn
from manyhands.tasks.models.loss_terms import LossTerms, UserLoss, get_model_loss

#: Called with the loss and its count right before the backward pass that makes gradients final.
LastPassHook = Callable[[Tensor, float], None]


class ModelWithLoss(FlatModel):
    """A `FlatModel` that runs forward and backward passes in eager PyTorch; see `DataReplica` for the options."""

    #: The minimum size of a micro-batch: 2 if the model cannot normalize a single sample.
    min_micro_batch_size = 1
    #: Calls a language model so that it skips the positions without a label.
    labeled_logits: LabeledLogits | None = None

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        loss: Callable[..., Any] | None,
        comm: Communicator,
        *,
        micro_batches: int,
        precision: str,
        shares: int | None,
        in_step: bool,
        **layout: Any,
    ) -> None:
        self._micro_batches = micro_batches
        super().__init__(model, optimizer, comm, l2=float(getattr(loss, "l2", 0.0)), **layout)
        self.loss = loss
        self._shares = comm.mesh["data"] if shares is None else shares
        self._counter = make_loss_weight_fn(loss, model)
        #: The terms of a loss that names them.
        self.terms = loss.terms if isinstance(loss, UserLoss) else LossTerms(self._counter)
        self._whole_batch = WholeBatch(model, comm, micro_batches=micro_batches, in_step=in_step)
        self._autocast: Callable[[], Any] = contextlib.nullcontext
        if precision in AUTOCAST:
            device = next((p.device.type for p in model.parameters()), "cpu")
            self._autocast = functools.partial(torch.autocast, device, dtype=AUTOCAST[precision])
        self._callable_model: Callable[..., Any] = model
        self._counts_first = False  # whether the loss's weight is computed before the forward pass
        self._is_collecting = False  # whether this step's gradients are outside the flat buffers during backward

    def _run_passes(self, batch: Batch, last_pass: LastPassHook) -> tuple[Tensor, float]:
        if batch.count == 0:
            return torch.zeros(()), 1.0 if self._is_loss_summed() else 0.0
        if self._micro_batches > 1:
            return self._run_micro_batches(batch, last_pass)
        early_count = self._compute_loss_weight(batch.inputs, batch.target, batch.count) if self._counts_first else None
        result = self._forward(batch.inputs, batch.target)
        if isinstance(result, Tensor):
            count = (
                self._compute_loss_weight(batch.inputs, batch.target, batch.count)
                if early_count is None
                else early_count
            )
            objective = _zero_if_weightless(result, count)
            loss = objective.detach()
        else:
            total, counted = result
            count = 1.0 if counted is None else self._whole_batch.count(float(counted))
            objective = self._scale_summed_loss(total) if counted is None else total / (count or 1.0)
            loss = total.detach() / (count or 1.0)
        self._whole_batch.weight = count
        if not self._whole_batch.is_used:  # otherwise gradients would be sent between the exchanges within backward
            last_pass(loss, count)
        self._backward(objective)
        return loss, count

    def _compute_loss_weight(self, inputs: Any, target: Any, samples: int) -> float:
        """Return the weight of these samples' mean loss when it is averaged with other workers or micro-batches."""
        return compute_loss_weight(self._counter, inputs, target, samples)

    def _compute_total_loss(self, result: Any, inputs: Any, target: Any, samples: int) -> tuple[Tensor, float]:
        """Convert what the loss function returned into a sum over the samples; return that sum and its item count."""
        if isinstance(result, Tensor):
            weight = self._compute_loss_weight(inputs, target, samples)
            return _zero_if_weightless(result, weight) * weight, weight
        total, counted = result
        if counted is None:
            self._scale_summed_loss(total)  # raises if the loss does not declare that it is a sum
        return total, float(samples if counted is None else counted)

    def _count_passes(self, batch: Batch) -> int:
        """Return the number of micro-batches for a batch. `min_micro_batch_size` is ignored if workers exchange
        activations, since their numbers of exchanges must match.
        """
        return min(
            self._micro_batches,
            max(batch.count // (1 if self._whole_batch.exchanges else self.min_micro_batch_size), 1),
        )

    def _run_micro_batches(self, batch: Batch, last_pass: LastPassHook) -> tuple[Tensor, float]:
        """Run forward and backward on (nearly) equal micro-batches, accumulating gradients in place."""
        n, m = batch.count, self._count_passes(batch)
        loss, count, counts_itself = torch.zeros(()), 0.0, False
        whole = self._compute_loss_weight(batch.inputs, batch.target, n)
        for k in range(m):
            lo, hi = k * n // m, (k + 1) * n // m
            inputs, target = slice_samples(batch.inputs, lo, hi), slice_samples(batch.target, lo, hi)
            result = self._forward(inputs, target)
            if isinstance(result, Tensor):
                weight = self._compute_loss_weight(inputs, target, hi - lo)
                count += weight
                if weight == 0:  # the mean of nothing is NaN
                    del result
                    continue
                self._whole_batch.weight, objective = whole, result * (weight / whole)
                loss = loss + objective.detach()
            else:
                total, counted = result
                counts_itself, self._whole_batch.weight = counted is not None, 1.0  # gradients are divided at the end
                objective = self._scale_summed_loss(total) if counted is None else total
                loss, count = loss + total.detach(), count + float(counted) if counts_itself else 1.0
                del total, counted
            if k == m - 1 and not counts_itself and not self._whole_batch.is_used:
                last_pass(loss, count)
            self._backward(objective)
            del result, objective  # a CUDA graph cannot be captured while an earlier pass's nodes are alive
        if counts_itself:
            count = self._whole_batch.count(count)
            for i, piece in enumerate(self.pieces):
                is_scattered = piece.width or self._is_collecting
                for grad in [s.parameter.grad for s in self.spans[i]] if is_scattered else [piece.grad]:
                    if grad is not None:  # None: the batch has not used this parameter
                        grad.div_(count or 1.0)
            loss = loss / (count or 1.0)
        return loss, count

    def _forward(self, inputs: Any, target: Any) -> Any:
        """Run model and loss, and return the loss's result."""
        with self._autocast():
            if self.loss is not None and self.labeled_logits is not None:
                return self.labeled_logits.compute_loss(self._callable_model, inputs, target, self.loss)
            if self.loss is not None:
                return self.loss(self._callable_model(inputs), target)
            outputs = self._callable_model(*get_model_arguments(inputs, target, self.loss))
            return get_model_loss(outputs, target, self.terms)

    def _is_loss_summed(self) -> bool:
        return getattr(self.loss, "reduction", "mean") == "sum"

    def regroup(self, comm: Communicator) -> None:
        self._comm, self._shares = comm, comm.size

    def share(self, batch: Batch) -> float:
        if self._is_loss_summed() or batch.total is None:
            return 1 / self._shares
        return batch.count / batch.total

    def _scale_summed_loss(self, total: Tensor) -> Tensor:
        """Multiply a summed loss by the number of workers, so that their mean equals the sum over the whole batch.

        The loss has to declare ``reduction='sum'``: a worker with an empty share never calls it, but must know this.
        """
        if not self._is_loss_summed():
            raise BadInput(
                "the loss returned (total, None), a sum over samples, but it has no reduction='sum'. Give it that "
                "attribute (my_loss.reduction = 'sum'), or return a mean or (total, count)."
            )
        return total * self._shares if self._shares > 1 else total


def _zero_if_weightless(result: Tensor, weight: float) -> Tensor:
    """Return the mean loss ``result``, or 0 where ``weight`` is 0, for which torch's mean is NaN."""
    return result if weight else result.nan_to_num(0.0)


def get_model_arguments(inputs: Any, target: Any, loss: object) -> tuple[Any, ...]:
    """Return the arguments for calling the model, which also gets the target if it computes its own loss."""
    return (inputs,) if loss is not None or target is None else (inputs, target)
