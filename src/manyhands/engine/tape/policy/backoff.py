"""Leaves code to torch for ever longer while following it gains nothing."""

from dataclasses import dataclass

from manyhands.engine.tape.ir.reasons import Cause, Reason

#: After this many failures, each further one doubles the number of steps that go straight to torch.
MAX_FAILURES = 4
MAX_SKIPPED_STEPS = 4096
RARE = Reason("a step of this form is rare", Cause.RARE)
TOO_SMALL = Reason("a region is too small to gain", Cause.TOO_SMALL)


@dataclass
class Backoff:
    """The attempts to follow one piece of code."""

    #: A weighted count of the failed attempts. Each success takes one off.
    failures: float = 0.0
    #: How many further times it goes straight to torch, and why.
    skips: int = 0
    reason: Reason | None = None

    def fail(self, reason: Reason | None, weight: float = 1.0) -> None:
        """Count a time in torch, whose attempt has cost ``weight`` times what a native one gains."""
        if self.skips:
            self.skips -= 1
            return
        self.reason = self.reason if reason == RARE and self.reason else reason
        self.failures += MAX_FAILURES - 1 if reason == TOO_SMALL else weight  # what is small seldom grows
        if self.failures >= MAX_FAILURES:
            self.skips = int(min(2 ** min(self.failures - MAX_FAILURES + 1, 32), MAX_SKIPPED_STEPS))

    def succeed(self) -> None:
        """Count a native time."""
        self.failures = self.failures - 1 if self.failures > 1.0 else 0.0
        self.reason = None
