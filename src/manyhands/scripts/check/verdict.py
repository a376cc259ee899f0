"""The result of `manyhands check`."""

import dataclasses
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class CheckFinding:
    """The first difference found between one process and several workers, its likely cause, and the fix."""

    code: str  # a stable name of the cause, for programs
    summary: str
    cause: str
    fix: str
    step: int | None = None
    tensor: str | None = None
    error: float | None = None  # relative


@dataclass(frozen=True)
class CheckVerdict:
    """The result of comparing a script's training on several workers with its training in one process."""

    command: tuple[str, ...]
    workers: int
    steps: int
    error: float | None  # the largest relative error of a step's gradient, if the runs are equal
    finding: CheckFinding | None
    neutralized: tuple[str, ...] = ()  # intended differences, which were removed from both runs
    warnings: tuple[str, ...] = ()  # that manyhands has logged on the workers
    notes: tuple[str, ...] = ()
    hosts: tuple[str, ...] = ()  # of the workers, if there are several
    uncovered: tuple[str, ...] = ()  # what an equal verdict says nothing about

    @property
    def is_equal(self) -> bool:
        """Whether the workers have learned what one process does."""
        return self.finding is None

    def as_dict(self) -> dict[str, Any]:
        """Return the verdict as a JSON-serializable dict."""
        return {"equal": self.is_equal, **dataclasses.asdict(self)}


def format_error(error: float) -> str:
    """Format a relative error.

    >>> format_error(2.3e-7), format_error(0.0123), format_error(1.5)
    ('2e-7', '1.2%', '150%')
    """
    if error < 1e-3:
        return f"{error:.0e}".replace("e-0", "e-")
    return f"{error:.1%}" if error < 0.1 else f"{error:.0%}"
