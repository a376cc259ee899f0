"""Decides at which call of an optimizer steps begin, in loops that compute before they call a module, or call none."""

from __future__ import annotations

from manyhands.engine.tape.ir.reasons import Cause, Reason
from manyhands.engine.tape.policy.backoff import RARE, Backoff

LATE_START = Reason("the loss is computed before the model is called", Cause.LATE_START)


class EarlyStart:
    """Prefers ``zero_grad`` where that comes before the forward pass, since the loading of data then goes unwatched."""

    def __init__(self) -> None:
        self.is_needed = False
        #: The steps so far, whether they were followed or only their updates were seen.
        self.steps = 0
        self._backoff = Backoff()
        self._is_zeroed_first = self._is_zeroed_late = False
        self._zeroed_step = -1
        self._has_unseen_pass = False

    def reset(self) -> None:
        """Forget what has been learned, for another model's loop."""
        self._backoff = Backoff()
        self._is_zeroed_late = False

    def is_due_at_zero_grad(self) -> bool:
        """Note a ``zero_grad`` outside a forward pass that is known; return whether a step should begin there."""
        self._zeroed_step = self.steps
        return self.is_needed and not self._backoff.skips and not self._is_zeroed_late

    def is_due_after_update(self) -> bool:
        """Return whether a step should begin after ``optimizer.step()``."""
        return self.is_needed and not self._backoff.skips and (self._is_zeroed_late or not self._is_zeroed_first)

    def count_step(self, reason: Reason | None) -> None:
        """Count a step that has ended, with a ``reason`` if none of it was native."""
        self._is_zeroed_first = self._zeroed_step == self.steps
        self.steps += 1
        if not reason:
            self._backoff.succeed()
        elif self._is_zeroed_first and reason == LATE_START:
            self._is_zeroed_late = True
        if self.is_needed and (self._backoff.skips or reason not in (None, RARE)):
            self._backoff.fail(reason)

    def is_first_unseen_pass(self) -> bool:
        """Note a backward pass outside any step; return whether it is the first, which an optimizer may follow."""
        is_first, self._has_unseen_pass = not self._has_unseen_pass, True
        return is_first

    def count_unseen_step(self, obstacle: Reason | None) -> Reason:
        """Count a step of which only the update was seen; return why torch has computed it."""
        self.count_step(RARE)
        self.is_needed |= not obstacle
        return obstacle or self._backoff.reason or LATE_START
