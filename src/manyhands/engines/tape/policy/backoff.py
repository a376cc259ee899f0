"""Leaves code to torch for ever longer while following it gains nothing."""

from __future__ import annotations

from dataclasses import dataclass

from manyhands.engines.tape.ir.reasons import Cause, Reason

#: After more steps than this in torch, each further one doubles the number of steps that are not even looked at.
MAX_DEBT = 3
MAX_SKIPPED_STEPS = 4096
#: One attempt counts at most so much, so that an epoch's odd last step never stops the replays.
MAX_WASTE = 2
RARE = Reason("a step of this form is rare", Cause.RARE)
TOO_SMALL = Reason("a region is too small to gain", Cause.TOO_SMALL)
#: A step that waits for its recording costs less than one that fails, and a small one seldom grows.
DEBTS: dict[Reason | None, float] = {RARE: 1 / 8, TOO_SMALL: 3}


@dataclass
class Backoff:
    """The attempts to follow one piece of code."""

    #: Grows with each attempt in vain, and shrinks with each success.
    debt: float = 0.0
    #: How many further times it goes straight to torch, and why.
    skips: int = 0
    reason: Reason | None = None

    def fail(self, reason: Reason | None, waste: float = 0.0) -> None:
        """Count a time in torch, whose attempt has cost ``waste`` times what a native one gains."""
        if self.skips:
            self.skips -= 1
            return
        self.reason = self.reason if reason == RARE and self.reason else reason
        self.debt += max(DEBTS.get(reason, 1), min(waste, MAX_WASTE))
        if self.debt > MAX_DEBT:
            self.skips = int(min(2 ** min(self.debt - MAX_DEBT, 32), MAX_SKIPPED_STEPS))

    def succeed(self) -> None:
        """Count a native time."""
        self.debt = self.debt - 1 if self.debt > 1.0 else 0.0
        self.reason = None
