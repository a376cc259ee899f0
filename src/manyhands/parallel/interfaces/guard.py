"""Decides on the device whether a step's update is applied, so that the host need not wait for the loss.

A step *fails* if its loss or the norm that it is clipped by is not finite. Once more steps in a row have failed than
may be skipped, all later ones fail too: the model stays as it was until the host reads the reports.

In float16 the loss is scaled (Micikevicius et al. 2018, arXiv:1710.03740). A step whose scaled gradients *overflow* has
not failed: its update is skipped and the scale is halved, as by `torch.amp.GradScaler`.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from manyhands._internal.torch_compat.kernels import check_finite_and_unscale_, update_scale_

#: The defaults of `torch.amp.GradScaler`.
INITIAL_SCALE, GROWTH_FACTOR, BACKOFF_FACTOR, GROWTH_INTERVAL = 2.0**16, 2.0, 0.5, 2000
#: float16's smallest normal number. If gradients are not finite even at this scale, the step fails.
MIN_SCALE = 2.0**-14


class LossScale:
    """The dynamic loss scale, kept on the device, that stops float16 gradients from rounding to zero."""

    def __init__(self, device: torch.device) -> None:
        self.factor = torch.full((), INITIAL_SCALE, dtype=torch.float32, device=device)
        self._good_steps = torch.zeros((), dtype=torch.int32, device=device)

    def unscale_(self, gradients: list[Tensor], overflow: Tensor) -> None:
        """Divide the gradients in place by the loss scale, and set ``overflow`` to whether any is not finite."""
        check_finite_and_unscale_(gradients, overflow.zero_(), self.factor.reciprocal())

    def update(self, overflow: Tensor, *, unless: Tensor) -> None:
        """Lower the loss scale after an overflow, and raise it after `GROWTH_INTERVAL` steps without one."""
        factor, good_steps = self.factor.clone(), self._good_steps.clone()
        update_scale_(factor, good_steps, overflow, GROWTH_FACTOR, BACKOFF_FACTOR, GROWTH_INTERVAL)
        self.factor = torch.where(unless, self.factor, factor)
        self._good_steps = torch.where(unless, self._good_steps, good_steps)

    def state(self) -> list[float]:
        """Return the loss scale, and the number of steps since it last changed."""
        return [self.factor.item(), self._good_steps.item()]

    def load(self, state: Sequence[float]) -> None:
        """Restore the loss scale and its step counter from the result of `state`."""
        self.factor.fill_(state[0])
        self._good_steps.fill_(state[1])


class StepGuard:
    """Device-side flags (0 or 1 in float32) that cancel an optimizer step whose loss or gradient norm is not finite. Up
    to ``skips`` consecutive steps may be skipped.
    """

    def __init__(self, device: torch.device, skips: int, scale: LossScale | None) -> None:
        self._skips = skips
        self._scale = scale
        self.failed = torch.zeros((), dtype=torch.float32, device=device)
        #: Whether the update is left out, under the name that torch's fused optimizers use.
        self.found_inf = self.failed if scale is None else torch.zeros_like(self.failed)
        #: Of the last step: this worker's loss, a number that is finite if all workers' losses are, and `failed`.
        self.report = self.failed.new_zeros(3)
        self._in_a_row, self._one = torch.zeros_like(self.failed), torch.ones_like(self.failed)

    def begin(self, gradients: list[Tensor]) -> None:
        """Start checking a step, and unscale its averaged ``gradients``."""
        if self._skips:
            self._in_a_row.add_(1).mul_(self.failed)
            self.failed.copy_(self._in_a_row > self._skips)
        if self._scale is not None:
            self._scale.unscale_(gradients, self.found_inf)
            self.failed.clamp_(min=self.found_inf * (self._scale.factor <= MIN_SCALE))

    def check_norm(self, norm: Tensor) -> None:
        """Mark the step as failed if the gradient norm is not finite, unless loss scaling caused the overflow."""
        self._check(norm if self._scale is None else norm.masked_fill(self.found_inf.bool(), 0))

    def decide(self, loss: Tensor, all_losses: Tensor) -> None:
        """Mark the step as failed if any worker's loss is not finite, then finalize the flags and the step's report."""
        self._check(all_losses)
        if self._scale is not None:
            self._scale.update(self.found_inf, unless=self.failed.bool())
            self.found_inf.clamp_(min=self.failed)
        self.report = torch.stack([loss, all_losses, self.failed])

    def _check(self, x: Tensor) -> None:
        # One kernel, where `isfinite` takes several. It sets the flag and never clears it.
        check_finite_and_unscale_([x], self.failed, self._one)
