"""Finds the first tensor that differs between one process and the workers by more than rounding explains.

    error = ‖x − x_ref‖ / ‖x_ref‖          for each tensor's weights, gradient, update and buffers in each step

An error is accepted up to `TOLERANCE`, or up to twice the tensor's *sensitivity*: its error in a second run of one
process, whose weights are perturbed by a hundred times their rounding. That measures what no constant could cover: a
ReLU whose input changes its sign, Adam on a gradient that is mathematically zero, a line search.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

import torch
from torch import Tensor

from manyhands.scripts.check.trace import BY_HAND, END, Excerpts, Trace, UpdateRecord

#: Sums in float32 in another order differ by 1e-7 to 1e-5, those in bfloat16 by up to 1e-2.
TOLERANCE, LOW_PRECISION_TOLERANCE = 1e-4, 3e-2
#: For an update whose gradient is compared as well, and for a line search. Both magnify rounding unevenly.
UPDATE_TOLERANCE = 1e-2
#: A hundred roundings of float32, and one of bfloat16.
PERTURBATION, LOW_PRECISION_PERTURBATION = 1e-5, 4e-3
SENSITIVITY_FACTOR = 2.0
#: Beyond this sensitivity, a line search has taken another path, and its result is arbitrary.
MAX_SEARCH_SENSITIVITY = 0.05
#: A tensor counts as at least this large, relative to the others. Otherwise one that is zero would have no tolerance.
MIN_RELATIVE_SIZE = 1e-2

DifferenceKind = Literal["steps", "replicas", "weights", "gradient", "update", "buffer", "statistics"]
#: The error of each tensor in each role.
TensorErrors = dict[tuple[DifferenceKind, str], float]
#: For each tensor its value in one process, and in the run that is compared.
TensorPairs = dict[str, tuple[Tensor, Tensor]]


@dataclass(frozen=True)
class Difference:
    """The first difference between the single-process and multi-worker runs. ``expected`` is the single process's
    update, and ``actual`` has the same update from each worker that made it.
    """

    kind: DifferenceKind
    tensors: list[str]  # all that differ, in the model's order
    error: float  # of the first
    expected: UpdateRecord
    actual: list[UpdateRecord]
    is_before_step: bool = False  # for replicas


def find_difference(reference: Trace, workers: Sequence[Trace], perturbed: Trace | None = None) -> Difference | None:
    """Return the first difference between the reference run and the workers that rounding does not explain. The
    tolerance, and the ``perturbed`` run if given, bound the effect of rounding.
    """
    tolerance = LOW_PRECISION_TOLERANCE if "low_precision" in reference["features"] else TOLERANCE
    made = _index_updates(workers[0])
    sensitivity = {} if perturbed is None else _measure_sensitivity(reference, perturbed)
    for expected, actual in match_updates(reference, workers):
        if made.pop((expected["optimizer"], expected["step"]), None) is None:
            if expected["optimizer"] == END:  # a partitioned model cannot be read after the end
                continue
            return Difference("steps", [], math.inf, expected, actual)
        loose = {"gradient", "update"} if is_line_search(expected) else {"update"} if actual[0]["gradients"] else set()
        errors = {
            key: error
            for key, error in measure_errors(expected, actual).items()
            if error
            > max(tolerance, UPDATE_TOLERANCE * (key[0] in loose), SENSITIVITY_FACTOR * sensitivity.get(key, 0.0))
        }
        if difference := _explain_step(expected, actual, errors, keeps_own_buffers=workers[0]["keeps_own_buffers"]):
            return difference
    extra = [update for update in made.values() if update["optimizer"] != END]
    return Difference("steps", [], math.inf, extra[0], extra[:1]) if extra else None


def _explain_step(
    expected: UpdateRecord, actual: list[UpdateRecord], errors: TensorErrors, *, keeps_own_buffers: bool
) -> Difference | None:
    """Return the earliest of the differences within one step."""

    def compare(kind: DifferenceKind) -> Difference | None:
        names = [name for own_kind, name in errors if own_kind == kind]
        return Difference(kind, names, errors[kind, names[0]], expected, actual) if names else None

    def compare_replicas(moment: Literal["before", "after", "statistics"]) -> Difference | None:
        names = list_unequal([{name: x["checksum"] for name, x in update[moment].items()} for update in actual])
        if not names:
            return None
        error = max(
            _compute_relative_errors(_pair_excerpts(actual[0][moment], other[moment])).get(names[0], 0.0)
            for other in actual[1:]
        )
        kind: DifferenceKind = "statistics" if moment == "statistics" else "replicas"
        return Difference(kind, names, error, expected, actual, is_before_step=moment == "before")

    # Replicas that differ at the forward pass may be synchronized before they are used, so this is only evidence.
    if errors and (names := list_unequal([update["start"] for update in actual])):
        return Difference("replicas", names, math.nan, expected, actual, is_before_step=True)
    ends = expected["optimizer"] == END and not keeps_own_buffers
    return (
        compare_replicas("before")
        or compare("weights")
        or compare("gradient")
        or compare_replicas("after")
        or compare("update")
        or compare("buffer")
        or (compare_replicas("statistics") if ends else None)
    )


def match_updates(reference: Trace, workers: Sequence[Trace]) -> Iterator[tuple[UpdateRecord, list[UpdateRecord]]]:
    """Yield each optimizer update of the reference run, with the workers' records of the same update."""
    indexes = [_index_updates(trace) for trace in workers]
    for key, expected in _index_updates(reference).items():
        yield expected, [index[key] for index in indexes if key in index]


def measure_errors(expected: UpdateRecord, actual: Sequence[UpdateRecord]) -> TensorErrors:
    """Return each tensor's relative error in one update, between the reference run and the first worker."""
    first = actual[0]
    roundings = {  # of the weights, which a small update does not exceed
        name: 2 * torch.finfo(x["values"].dtype).eps * _norm(x["values"].double())
        for name, x in expected["after"].items()
        if x["values"].is_floating_point()
    }
    by_kind: dict[DifferenceKind, dict[str, float]] = {
        "weights": _compute_relative_errors(_pair_excerpts(expected["before"], first["before"])),
        "gradient": _compute_relative_errors(pair_gradients(expected, first)) if _is_comparable(expected) else {},
        "update": _compute_relative_errors(pair_updates(expected, first), roundings)
        if _is_comparable(expected)
        else {},
        "buffer": {
            name: _compute_relative_errors({name: pair})[name]
            for name, pair in _pair_excerpts(expected["buffers"], first["buffers"]).items()
        },
    }
    return {(kind, name): error for kind, errors in by_kind.items() for name, error in errors.items()}


def _measure_sensitivity(reference: Trace, perturbed: Trace) -> TensorErrors:
    """Return each tensor's largest error between the reference run and a run with perturbed weights. The maximum is
    over all steps, since an activation flips its sign in one step or another by chance.
    """
    largest: TensorErrors = {}
    for expected, actual in match_updates(reference, [perturbed]):
        for key, error in measure_errors(expected, actual).items() if actual else ():
            if math.isfinite(error):
                is_arbitrary = is_line_search(expected) and error > MAX_SEARCH_SENSITIVITY
                largest[key] = max(largest.get(key, 0.0), math.inf if is_arbitrary else error)
    return largest


def is_line_search(update: UpdateRecord) -> bool:
    """Return whether the optimizer has evaluated its closure repeatedly, as L-BFGS does."""
    return update["has_closure"] and len(update["losses"]) > 2


def _is_comparable(update: UpdateRecord) -> bool:
    """Return whether an update can be compared between runs. A line search cannot after its first step, since its
    history magnifies rounding even from equal weights.
    """
    return not (is_line_search(update) and update["step"] > 1)


def is_isolated(difference: Difference, reference: Trace, workers: Sequence[Trace], perturbed: Trace) -> bool:
    """Return whether the runs differ only in the step of ``difference``, and there are other steps to compare."""

    def omit(trace: Trace) -> Trace:
        rest = trace.copy()
        rest["updates"] = [update for update in trace["updates"] if update["step"] != difference.expected["step"]]
        return rest

    return count_steps(reference) > 1 and find_difference(omit(reference), list(map(omit, workers)), perturbed) is None


def measure_overall_error(reference: Trace, other: Trace) -> float:
    """Return the largest relative error between two runs over all steps: that of the full gradient, or of the weights
    where no gradient was recorded.
    """
    errors = [0.0]
    for expected, actual in match_updates(reference, [other]):
        if actual and _is_comparable(expected):
            gradients = {} if expected["has_closure"] else pair_gradients(expected, actual[0])
            errors.append(measure_joint_error(gradients or _pair_excerpts(expected["after"], actual[0]["after"])))
    return max(errors)


def measure_statistics_error(reference: Trace, other: Trace) -> float:
    """Return the error of the normalization layers' running statistics after the last step."""
    expected, actual = reference["updates"][-1], other["updates"][-1]
    pairs = _pair_excerpts(expected["statistics"], actual["statistics"])
    return measure_joint_error({name: pair for name, pair in pairs.items() if "running" in name})


def measure_joint_error(pairs: TensorPairs) -> float:
    """Return the relative error of tensor pairs, treating all tensors as one concatenated vector."""
    size = math.hypot(*(_norm(x) for x, _ in pairs.values()))
    distance = math.hypot(*(_distance(x, y) for x, y in pairs.values()))
    return distance / size if size else math.inf if distance else 0.0


def pair_gradients(expected: UpdateRecord, actual: UpdateRecord) -> TensorPairs:
    """Pair two runs' gradients by parameter name; a gradient that one run lacks counts as zero."""
    if not (expected["gradients"] and actual["gradients"]):
        return {}
    pairs = _pair_excerpts(actual["gradients"] | expected["gradients"], expected["gradients"] | actual["gradients"])
    return {
        name: (x if name in expected["gradients"] else 0 * x, y if name in actual["gradients"] else 0 * y)
        for name, (x, y) in pairs.items()
    }


def pair_updates(expected: UpdateRecord, actual: UpdateRecord) -> TensorPairs:
    """Pair two runs' weight changes in one optimizer step, by parameter name."""
    before = _pair_excerpts(expected["before"], actual["before"])
    return {
        name: (x - before[name][0], y - before[name][1])
        for name, (x, y) in _pair_excerpts(expected["after"], actual["after"]).items()
        if name in before and x.shape == before[name][0].shape and y.shape == before[name][1].shape
    }


def count_steps(trace: Trace) -> int:
    """Return the largest step count of any optimizer in a trace, or else the number of manual weight updates."""
    steps = [update["step"] for update in trace["updates"] if update["optimizer"] not in (BY_HAND, END)]
    return max(steps, default=sum(update["optimizer"] == BY_HAND for update in trace["updates"]))


def _index_updates(trace: Trace) -> dict[tuple[str, int], UpdateRecord]:
    return {(update["optimizer"], update["step"]): update for update in trace["updates"]}


def list_unequal(checksums: Sequence[Mapping[str, int]]) -> list[str]:
    """Return the names whose checksums differ between workers."""
    return [name for name, own in checksums[0].items() if any(other.get(name, own) != own for other in checksums)]


def _pair_excerpts(expected: Excerpts, actual: Excerpts) -> TensorPairs:
    return {
        name: (x["values"].double(), actual[name]["values"].double()) for name, x in expected.items() if name in actual
    }


def _compute_relative_errors(pairs: TensorPairs, allowances: Mapping[str, float] | None = None) -> dict[str, float]:
    elements = sum(len(x) for x, _ in pairs.values())
    typical = math.hypot(*(_norm(x) for x, _ in pairs.values())) / math.sqrt(max(elements, 1))
    errors = {}
    for name, (x, y) in pairs.items():
        distance = max(_distance(x, y) - (allowances or {}).get(name, 0.0), 0.0)
        size = max(_norm(x), MIN_RELATIVE_SIZE * typical * math.sqrt(len(x)))
        errors[name] = distance / size if size else math.inf if distance else 0.0
    return errors


def _norm(x: Tensor) -> float:
    return float(x[x.isfinite()].norm())


def _distance(x: Tensor, y: Tensor) -> float:
    if x.shape != y.shape or not torch.equal(x.isfinite(), y.isfinite()):
        return math.inf
    return _norm(x - y)
