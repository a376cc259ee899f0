"""Tells rounding from a wrong result, in two whole trainings.

    difference = ‖x − x_plain‖ / ‖x_plain‖      for the loss, gradients, weights and running statistics of a snapshot

A training magnifies rounding, so a difference beyond `TOLERANCE` is measured against a *yardstick*: a plain run whose
first weights are perturbed as in `check`. Another number of threads would not do, since it leaves small models exact.
If the trainings agree, the outputs of their evaluations are judged in the same way.
"""

import collections
import dataclasses
import functools
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Literal

import torch

from manyhands.scripts.accelerate.compare.evaluations import (
    EvaluationError,
    EvaluationSample,
    list_evaluation_errors,
    pair_evaluations,
)
from manyhands.scripts.accelerate.compare.observer import RunMode, TrainingSnapshot
from manyhands.scripts.check.comparison import PERTURBATION, TOLERANCE, measure_joint_error

#: The size of a magnified difference is a matter of chance, so it may exceed the yardstick by this factor.
YARDSTICK_FACTOR = 10.0
#: A weight is perturbed once it is known to be trained, so the yardstick lags by up to this number of steps.
YARDSTICK_LAG = 2
#: If a difference is beyond this when the replays begin, no yardstick shows that they are right.
MAX_EARLY_DIFFERENCE = 1e-2
#: Near a minimum a loss or gradient vanishes, but its rounding errors do not. So a difference is relative to at least
#: `MIN_SIZE_SHARE` of the quantity's largest size in the `FIRST_SNAPSHOTS`.
MIN_SIZE_SHARE, FIRST_SNAPSHOTS = 1e-2, 3
#: The number of choices that may differ by chance after some training, although none does in a yardstick.
CHANCE_CHOICES = 3

ComparisonOutcome = Literal["equal", "rounding", "different", "undecided", "unrepeatable", "nonfinite", "untrained"]


@dataclass
class ObservedRun:
    """What one dry run has reported."""

    snapshots: list[TrainingSnapshot] = dataclasses.field(default_factory=list)
    steps: int = 0
    threads: int = 0
    total_s: float = 0.0
    training_s: float = 0.0  # from the first step to the last
    gpu_peak_B: int = 0
    is_complete: bool = False
    summary: str = ""
    report: dict[str, Any] = dataclasses.field(default_factory=dict)
    evaluations: int = 0
    samples: list[EvaluationSample] = dataclasses.field(default_factory=list)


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
    evaluation: SnapshotDifference | None = None  # the largest; its step is the one before the call
    compared_evaluations: int = 0

    @property
    def agrees(self) -> bool:
        """Whether the runs differ only by rounding."""
        return self.outcome in ("equal", "rounding")


def judge_runs(plain: ObservedRun, fast: ObservedRun, run: Callable[[RunMode], ObservedRun]) -> AccelerationVerdict:
    """Compare the plain run with the accelerated one. Only if they differ, ``run`` the script again."""
    run = functools.cache(run)
    verdict = _judge_training(plain, fast, run)
    errors = list_evaluation_errors(plain.samples, fast.samples)
    verdict = dataclasses.replace(
        verdict,
        evaluation=_find_largest(list(map(_describe_error, errors))),
        compared_evaluations=sum(1 for _ in pair_evaluations(plain.samples, fast.samples)),
    )
    if verdict.outcome == "untrained" and plain.samples and not plain.steps:
        verdict = dataclasses.replace(
            verdict, outcome="equal" if errors else "unrepeatable", largest=verdict.evaluation
        )
    if not verdict.agrees or all(x.error <= TOLERANCE for x in errors):
        return verdict

    unexplained = errors
    modes: list[RunMode] = ["perturbed", "raised", "lowered"] if plain.steps else ["raised", "lowered"]
    for mode in modes:
        if not (unexplained := _list_unexplained_errors(unexplained, plain, fast, run(mode))):
            break
    # Without steps, nothing has shown yet that the script repeats itself.
    is_doubtful = not plain.steps and any(x.error > MAX_EARLY_DIFFERENCE for x in errors)
    if unexplained or is_doubtful:
        again = _find_largest(list(map(_describe_error, list_evaluation_errors(plain.samples, run("plain").samples))))
        if again is None or again.error > TOLERANCE:
            return dataclasses.replace(verdict, outcome="unrepeatable", yardstick=again)
    if unexplained:
        return dataclasses.replace(verdict, outcome="different", unexplained=_describe_error(unexplained[0]))
    return dataclasses.replace(verdict, outcome="rounding")


def _describe_error(x: EvaluationError) -> SnapshotDifference:
    return SnapshotDifference(
        x.error, f"{'integer outputs or shapes' if x.choices else 'outputs'} of {x.model}", x.step
    )


def _list_unexplained_errors(
    errors: list[EvaluationError], plain: ObservedRun, fast: ObservedRun, perturbed: ObservedRun
) -> list[EvaluationError]:
    """Return the errors of evaluations that exceed the yardstick so far, for the same output."""
    drifts, yardstick_drifts = _measure_drifts(plain, fast), _measure_drifts(plain, perturbed)
    yardsticks = collections.deque(list_evaluation_errors(plain.samples, perturbed.samples))
    largest: dict[tuple[str, int | None], float] = collections.defaultdict(float)
    unexplained = []
    for x in errors:
        while yardsticks and yardsticks[0].step <= x.step + YARDSTICK_LAG:
            y = yardsticks.popleft()
            largest[y.model, y.output] = max(largest[y.model, y.output], y.error)
        # Outputs differ about in proportion to the weights, which the snapshots around the call bound. The yardstick
        # grows with their ratio, and shrinks with it only by another margin.
        drift = next((size for step, size in drifts.items() if step > x.step), 0.0)
        yardstick_drift = max([PERTURBATION, *(size for step, size in yardstick_drifts.items() if step <= x.step + 1)])
        ratio = max(drift, PERTURBATION / YARDSTICK_FACTOR) / yardstick_drift
        scale = max(ratio, min(1.0, YARDSTICK_FACTOR * ratio))
        chance = CHANCE_CHOICES / x.choices if x.choices and x.step else 0.0
        if x.error > max(TOLERANCE, YARDSTICK_FACTOR * max(scale * largest[x.model, x.output], x.input_error) + chance):
            unexplained.append(x)
    return unexplained


def _measure_drifts(plain: ObservedRun, other: ObservedRun) -> dict[int, float]:
    """Return the largest difference of weights and statistics up to each snapshot. The end counts as a step."""
    drifts, largest = {}, 0.0
    for x in _list_differences(plain, other):
        if x.quantity in ("weights", "statistics"):
            largest = drifts[x.step or plain.steps + 1] = max(largest, x.error)
    return drifts


def _judge_training(
    plain: ObservedRun, fast: ObservedRun, run: Callable[[RunMode], ObservedRun]
) -> AccelerationVerdict:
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
    # A training that starts at a minimum has gradients of nothing but rounding errors.
    is_early_close |= max((x.error for x in differences if x.quantity == "weights"), default=math.inf) <= PERTURBATION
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

    sizes: dict[str, float] = collections.defaultdict(float)
    for snapshot in plain.snapshots[:FIRST_SNAPSHOTS]:
        for quantity, tensors in snapshot["tensors"].items():
            size = math.hypot(*(x[x.isfinite()].double().norm() for x in tensors.values()))
            sizes[quantity] = max(sizes[quantity], size)
    differences = []
    others = index(other)
    for step, snapshot in index(plain).items():
        for quantity, expected in snapshot["tensors"].items() if step in others else ():
            actual = others[step]["tensors"][quantity]
            if step is None:  # before, a tensor may be missing because its model was collected sooner
                actual = {key: 0 * x for key, x in expected.items()} | actual
            if pairs := {key: (x.double(), actual[key].double()) for key, x in expected.items() if key in actual}:
                floor = torch.tensor([MIN_SIZE_SHARE * sizes[quantity]], dtype=torch.float64)
                error = measure_joint_error(pairs | {"floor": (floor, floor)})
                differences.append(SnapshotDifference(error, quantity, step))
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
