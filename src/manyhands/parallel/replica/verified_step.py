"""Uses an engine's own training step only after its gradients have agreed with torch's on the user's model and batch.

A wrong program differs in every batch, and a near-tie only in some, so a step has several attempts.
"""

import logging
from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from manyhands._internal.comparison import StepResults, describe_difference
from manyhands.engine.engine import WholeStep
from manyhands.parallel.interfaces import Batch, slice_samples

log = logging.getLogger(__name__)

#: Number of batches in which the engine may disagree before it is given up.
MAX_ATTEMPTS = 3

Passes = Callable[[], tuple[Tensor, float]]


class VerifiedStep:
    """An engine's forward and backward step, used only once its gradients have matched eager PyTorch's. Call `check`
    instead of the object until `is_verified` is true.
    """

    def __init__(self, step: WholeStep, engine: str, parameters: Sequence[Tensor], *, sums: bool, warns: bool) -> None:
        self._step, self._engine, self._parameters, self._sums, self._warns = step, engine, parameters, sums, warns
        self.is_verified = False
        self.is_disabled = False
        #: Whether the present pass has to be torch's own.
        self.is_comparing = False
        self._covers = False  # whether the step writes all gradients, so that none has to be set to zero before
        self._is_prepared = False
        self._tries = 0

    def __call__(self, batch: Batch, micro_batches: int, shares: int) -> tuple[Tensor, float] | None:
        """Compute gradients with the engine; return the mean loss and its weight, or None if torch must
        do this batch.
        """
        generator = torch.get_rng_state() if self._step.draws else None
        buffers = [buffer.clone() for buffer in self._step.changes] if micro_batches > 1 else []
        result = self._compute(batch, micro_batches, shares)
        if result is None:  # torch repeats the batch, so it needs the same random numbers and buffers
            if generator is not None:
                torch.set_rng_state(generator)
            for buffer, before in zip(self._step.changes, buffers, strict=False):
                buffer.copy_(before)
        return result

    def _compute(self, batch: Batch, micro_batches: int, shares: int) -> tuple[Tensor, float] | None:
        if not self._covers:
            for parameter in self._parameters:
                if parameter.grad is not None:
                    parameter.grad.zero_()
        part = float(shares) if self._sums else 1.0
        if micro_batches == 1:
            loss = self._step(batch.inputs, batch.target, part=part, add=False)
            return None if loss is None else (loss, 1.0 if self._sums else float(batch.count))
        n, m = batch.count, min(micro_batches, batch.count)
        total = torch.zeros(())
        for k in range(m):
            lo, hi = k * n // m, (k + 1) * n // m
            share = 1.0 if self._sums else (hi - lo) / n
            loss = self._step(
                slice_samples(batch.inputs, lo, hi), slice_samples(batch.target, lo, hi), part=part * share, add=k > 0
            )
            if loss is None:
                return None
            total = total + loss * share
        return total, 1.0 if self._sums else float(n)

    def check(self, batch: Batch, micro_batches: int, shares: int, by_torch: Passes) -> tuple[Tensor, float] | None:
        """Compute a batch with both the engine and torch; keep the engine's gradients if they match, else torch's.

        Returns None for a batch that the step does not take, as a call does: a resumed run must treat it the same.
        """
        why = "" if self._is_prepared else self._step.prepare(batch.inputs)
        self._is_prepared = True
        if why:
            self._disable(f"torch computes this model, since {why}")
            return None
        self._covers = all(id(p) in self._step.written for p in self._parameters)
        generator, buffers = torch.get_rng_state(), [buffer.clone() for buffer in self._step.changes]
        result = self(batch, micro_batches, shares)
        if result is None:
            return None
        self._tries += 1
        gradients = [None if p.grad is None else p.grad.clone() for p in self._parameters]
        changed = [buffer.clone() for buffer in self._step.changes]
        torch.set_rng_state(generator)
        for buffer, before in zip(self._step.changes, buffers, strict=True):
            buffer.copy_(before)
        self.is_comparing = True
        try:
            loss, count = by_torch()
        finally:
            self.is_comparing = False
        if not self._matches_torch(gradients, result[0], loss):
            if self._tries == MAX_ATTEMPTS:
                self._disable("torch computes this model, since its gradients differ from torch's")
            return loss, count
        self.is_verified = True
        for parameter, gradient in zip(self._parameters, gradients, strict=True):
            if gradient is not None and parameter.grad is not None:
                parameter.grad.copy_(gradient)
        for buffer, after in zip(self._step.changes, changed, strict=True):  # so that a resumed run has the same bits
            buffer.copy_(after)
        return result

    def _matches_torch(self, answer: Sequence[Tensor | None], loss: Tensor, expected_loss: Tensor) -> bool:
        pairs = enumerate(zip(answer, self._parameters, strict=True))
        known = {k: (g, p.grad) for k, (g, p) in pairs if g is not None and p.grad is not None}
        actual = StepResults({0: loss}, {k: g for k, (g, _) in known.items()})
        expected = StepResults({0: expected_loss.to(loss)}, {k: g for k, (_, g) in known.items()})
        return not describe_difference(actual, expected, rough_gradients=known)  # a step does not say where it has ties

    def _disable(self, why: str) -> None:
        self.is_disabled = True
        if self._warns:
            log.warning("engine=%s: %s", self._engine, why)
