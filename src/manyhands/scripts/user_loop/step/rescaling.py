"""Warns of loops that divide the gradient of a summed loss by ``len(x)``, which counts only their worker's samples."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from manyhands.scripts.user_loop.losses.reader import LossSite
from manyhands.scripts.user_loop.step.learner import OptimizerDriver

RESCALING_HINT = (
    "len(x) counts only this worker's samples: divide by worker.sum(len(x)), or divide the loss before backward()"
)


class RescalingCheck:
    """Detects a loop that divides gradients by its local sample count, by comparing the gradient norm after backward
    and before the update in a few steps.
    """

    def __init__(self, learners: Sequence[OptimizerDriver], warn: Callable[[str, str], None]) -> None:
        self._learners = learners
        self._warn = warn
        self._is_due = False
        self._line = ""
        self._norm = 0.0
        self._passes = 0  # since the last update
        self._samples = 0  # of this worker in these passes

    def after_summed_pass(self, site: LossSite, rows: Sequence[int]) -> None:
        """Record the gradient norm and local sample count after the backward pass of a loss summed over samples."""
        self._is_due |= site.is_due
        self._passes += 1
        self._samples += max(rows, default=0)
        if not (self._is_due and rows):
            return
        self._line = site.line
        if self._learners[0].is_adopted:  # an update by hand may divide in the same expression, where nothing shows it
            self._warn(
                "rescaling",
                f"the loss at {site.line} is a sum over samples, and .grad is the whole batch's. {RESCALING_HINT}",
            )
            self._is_due = False
        else:
            self._norm = self._measure()

    def before_update(self) -> None:
        """Warn if the loop has divided the gradient by its local sample count since backward."""
        is_comparable = self._is_due and self._norm and self._samples > self._passes
        if is_comparable and math.isclose(self._measure() * self._samples, self._norm, rel_tol=1e-4):
            text = f"the gradient of the sum at {self._line} is divided by {self._samples} after backward()"
            self._warn("rescaling", f"{text}, so the update is too large. {RESCALING_HINT}")
        self._is_due = False
        self._passes = self._samples = 0

    def _measure(self) -> float:
        return math.hypot(*(float(vector.norm()) for x in self._learners for vector in x.gradients.vectors))
