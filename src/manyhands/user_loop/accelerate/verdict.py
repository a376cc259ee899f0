"""Tells rounding from a wrong result, in two whole trainings.

    difference = ‖x − x_plain‖ / ‖x_plain‖      for the loss, gradients, weights and running statistics of a snapshot

A training magnifies rounding, so a difference beyond `TOLERANCE` is measured against a *yardstick*: a plain run whose
first weights are perturbed as in `check`. Another number of threads would not do, since it leaves small models exact.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Literal

from manyhands.user_loop.accelerate.observer import RunMode, TrainingSnapshot
from manyhands.user_loop.check.comparison import TOLERANCE, measure_joint_error

#: The size of a magnified difference is a matter of chance, so it may exceed the yardstick by this factor.
YARDSTICK_FACTOR = 10.0
#: A weight is perturbed once it is known to be trained, so the yardstick is up to so many steps behind.
YARDSTICK_LAG = 2
#: If a difference is beyond this when the replays begin, no yardstick shows that they are right.
MAX_EARLY_DIFFERENCE = 1e-2

ComparisonOutcome = Literal["equal", "rounding", "different", "undecided", "unrepeatable", "nonfinite", "untrained"]


@dataclass
class ObservedRun:
    """What one dry run has reported."""

    snapshots: list[TrainingSnapshot] = dataclasses.field(default_factory=list)
    steps: int = 0
    threads: int = 0
    total_s: float = 0.0
    training_s: float = 0.0  # from the first step to the last
    is_complete: bool = False
    summary: str = ""
    report: dict[str, Any] = dataclasses.field(default_factory=dict)


@dataclass(frozen=True)
class SnapshotDifference:
    """The relative difference of one quantity between two runs."""

    error: float
    quantity: str
    step: int | None  # None: the end of the script


@dataclass(frozen=True)
class AccelerationVerdict:
    """Whether the accelerated run has learned what the plain one has, and the largest differences between them."""

    outcome: ComparisonOutcome
    largest: SnapshotDifference | None = None
    early: SnapshotDifference | None = None  # in the first snapshot since the replays began
    final: SnapshotDifference | None = None
    yardstick: SnapshotDifference | None = None  # between two plain runs
    unexplained: SnapshotDifference | None = None  # the first

    @property
    def agrees(self) -> bool:
        """Whether the runs differ only by rounding."""
        return self.outcome in ("equal", "rounding")


def judge_runs(plain: ObservedRun, fast: ObservedRun, run: Callable[[RunMode], ObservedRun]) -> AccelerationVerdict:
    """Compare the plain run with the accelerated one. Only if they differ, ``run`` the script once or twice more."""
    differences = _list_differences(plain, fast)
    if not (plain.steps and differences):
        return AccelerationVerdict("untrained" if plain.steps == fast.steps else "different")
    first_replay = next((x["step"] for x in fast.snapshots if x["has_replayed"]), 0)
    early = [x for x in differences if x.step == first_replay]
    verdict = AccelerationVerdict(
        "equal",
        largest=_find_largest(differences),
        # Adam turns the rounding of a gradient that should be zero into whole steps, so weights differ at once.
        early=_find_largest([x for x in early if x.quantity in ("loss", "gradients")] or early),
        final=_find_largest([x for x in differences if x.step is None]),
    )
    if any(x.isnan().any() for x in plain.snapshots[-1]["tensors"]["weights"].values()):
        return dataclasses.replace(verdict, outcome="nonfinite")
    if _are_equal(plain, fast):
        return verdict

    perturbed = run("perturbed")
    yardsticks = _list_differences(plain, perturbed)
    unexplained = _find_unexplained(differences, yardsticks)
    verdict = dataclasses.replace(verdict, yardstick=_find_largest(yardsticks), unexplained=unexplained)
    starts_equal = all(x.error <= TOLERANCE for x in yardsticks if x.step == 1)  # which precedes the perturbation
    is_early_close = all(x.error <= MAX_EARLY_DIFFERENCE for x in ([verdict.early] if verdict.early else differences))
    is_length_explained = fast.steps == plain.steps or perturbed.steps != plain.steps
    if unexplained is None and starts_equal and is_early_close and is_length_explained:
        return dataclasses.replace(verdict, outcome="rounding")

    again = run("plain") if starts_equal else perturbed
    if _are_equal(plain, again):
        return dataclasses.replace(verdict, outcome="different" if unexplained else "undecided")
    yardstick = _find_largest(_list_differences(plain, again))
    return dataclasses.replace(verdict, outcome="unrepeatable", yardstick=yardstick, unexplained=None)


def _list_differences(plain: ObservedRun, other: ObservedRun) -> list[SnapshotDifference]:
    def index(run: ObservedRun) -> dict[int | None, TrainingSnapshot]:
        return {None if x is run.snapshots[-1] else x["step"]: x for x in run.snapshots}

    differences = []
    others = index(other)
    for step, snapshot in index(plain).items():
        for quantity, expected in snapshot["tensors"].items() if step in others else ():
            actual = others[step]["tensors"][quantity]
            if step is None:  # before, a tensor may be missing because its model was collected sooner
                actual = {key: 0 * x for key, x in expected.items()} | actual
            if pairs := {key: (x.double(), actual[key].double()) for key, x in expected.items() if key in actual}:
                differences.append(SnapshotDifference(measure_joint_error(pairs), quantity, step))
    return differences


def _are_equal(plain: ObservedRun, other: ObservedRun) -> bool:
    return plain.steps == other.steps and all(x.error <= TOLERANCE for x in _list_differences(plain, other))


def _find_largest(differences: list[SnapshotDifference]) -> SnapshotDifference | None:
    return max(differences, key=lambda x: x.error, default=None)


def _find_unexplained(
    differences: list[SnapshotDifference], yardsticks: list[SnapshotDifference]
) -> SnapshotDifference | None:
    """Return the first difference that exceeds the yardstick so far, and does so in the next snapshot or is the last.

    A single one proves nothing: a gradient jumps when rounding changes the sign of a ReLU's input.
    """
    suspects: dict[str, SnapshotDifference] = {}
    for x in differences:
        until = (x.step or math.inf) + YARDSTICK_LAG
        errors = [y.error for y in yardsticks if y.quantity == x.quantity and (y.step or math.inf) <= until]
        if x.error <= max(TOLERANCE, YARDSTICK_FACTOR * max(filter(math.isfinite, errors), default=0.0)):
            suspects.pop(x.quantity, None)
        elif suspects.setdefault(x.quantity, x) is not x:
            return suspects[x.quantity]
    return next(iter(suspects.values()), None)
