"""Measures how the evaluations of two runs differ.

Real outputs have a relative error. Integer outputs and shapes are *choices*, which rounding changes wholly or not at
all, so their error is the share of a model's choices between two steps that differ.
"""

from __future__ import annotations

import math
import statistics
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from manyhands.scripts.user_loop.compare.evaluations import EvaluationSample

#: Real inputs may be another model's outputs. Beyond this difference they count as other inputs.
MAX_INPUT_DIFFERENCE = 1e-3
#: A value up to this that both runs have exactly is a mask, which would hide the errors of all others.
MAX_MASK = -1e4


class EvaluationError(NamedTuple):
    """The difference in one real output of a call, or in a number of ``choices``."""

    error: float
    step: int
    model: str
    output: int | None  # None for choices
    choices: int = 0
    #: The difference in the call's real inputs, as when rounding has moved the step of an adaptive solver.
    input_error: float = 0.0


def pair_evaluations(
    plain: Sequence[EvaluationSample], other: Sequence[EvaluationSample]
) -> Iterator[tuple[EvaluationSample, EvaluationSample]]:
    """Yield the calls that got the same inputs and random numbers in both runs, as did their series since its step."""
    others = {(y["series"], y["step"], y["position"]): y for y in other}
    diverged = set()
    for x in plain:
        series = x["series"], x["step"]
        if series in diverged or (y := others.get((*series, x["position"]))) is None:
            continue
        before, after = x["random_states"]
        if x["history"] != y["history"] or _measure_input_error(x, y) > MAX_INPUT_DIFFERENCE:
            diverged.add(series)
        elif before in (after, y["random_states"][0]):
            yield x, y


def list_evaluation_errors(
    plain: Sequence[EvaluationSample], other: Sequence[EvaluationSample]
) -> list[EvaluationError]:
    """Return the errors of the calls that can be compared, by step."""
    sizes = defaultdict(list)
    for x in plain:
        for number, output in enumerate(x["outputs"]):
            sizes[x["series"], number].append(_measure_size(output[output.isfinite() & (output > MAX_MASK)]))
    usual_sizes = {key: statistics.median(values) for key, values in sizes.items()}  # one output may be nearly zero
    errors = []
    changes: dict[tuple[int, str], list[bool]] = defaultdict(list)
    for x, y in pair_evaluations(plain, other):
        step, model = x["step"], x["model"]
        if x["shapes"] != y["shapes"]:
            changes[step, model].append(True)
            continue
        changed = [(a != b).tolist() for a, b in zip(x["choices"], y["choices"], strict=True)]
        changes[step, model] += [flag for flags in changed for flag in flags] or [False]
        # Another choice brings another probability or score, so the largest errors of such a call are left out.
        share = max(map(statistics.fmean, filter(None, changed)), default=0.0)
        for number, (a, b) in enumerate(zip(x["outputs"], y["outputs"], strict=True)):
            kept = (a - b).abs().argsort()[: max(int(len(a) * (1 - 2 * share)), 0)]
            error = _measure_error(a[kept], b[kept], usual_sizes[x["series"], number])
            errors.append(EvaluationError(error, step, model, number, input_error=_measure_input_error(x, y)))
    errors += [EvaluationError(statistics.fmean(flags), *key, None, len(flags)) for key, flags in changes.items()]
    return sorted(errors, key=lambda x: x.step)


def _measure_input_error(x: EvaluationSample, y: EvaluationSample) -> float:
    return max(map(_measure_error, x["inputs"], y["inputs"]), default=0.0)


def _measure_size(x: Tensor) -> float:
    return float(x.norm()) / math.sqrt(len(x) or 1)


def _measure_error(x: Tensor, y: Tensor, min_size: float = 0.0) -> float:
    """Return the relative error of ``y``. An infinity or NaN that only one has counts as an element off by 100 %."""
    is_same = torch.isclose(x, y, rtol=0, atol=0, equal_nan=True)
    is_finite = x.isfinite() & y.isfinite()
    counts = is_finite & ~(is_same & (x <= MAX_MASK))
    size = max(_measure_size(x[counts]), _measure_size(y[counts]), min_size)
    return _measure_size((x - y)[counts]) / (size or 1) + _measure_size((~is_same & ~is_finite).double())
