"""Choose precision, algorithms and batch size so that inference answers within a time.

    maximize batch / median time    subject to    95th percentile of the time ≤ deadline,  loss of accuracy ≤ allowed

Batch sizes double until one is late; then the gap to it is halved twice. At each size the layers' algorithms are chosen
by `selection`, and the whole model is timed with them. Layers lose precision where that is faster; while the accuracy
is too low, the one that harms it most alone gets its precision back. The best setting must then pass a longer
measurement, or the next best is taken.

The idea is that of Song et al. 2017, who trade accuracy by leaving out outputs of convolutions; here it is by 8 bits.
The time is that of one batch, without the wait until the batch is full.
"""

import math
import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal import timing
from manyhands._internal.number_checks import is_positive
from manyhands._internal.probe import copy_model
from manyhands._internal.quantity import parse_quantity
from manyhands._internal.records import JsonRecord
from manyhands._internal.registry import Reference
from manyhands._internal.tensor_trees import list_tensors
from manyhands._internal.torch_compat.trees import tree_map_only
from manyhands.engine.operators.common.class_swap import check_model, restore, set_algorithms
from manyhands.engine.operators.tuning.selection import (
    LayerMeasurements,
    TooLittleWorkspace,
    TuningResult,
    parse_workspace_limit,
)
from manyhands.errors import BadInput

#: The fraction of all batches that must be in time.
ON_TIME_FRACTION = 0.95
#: A model is timed `NUM_RUNS` times, but only `MIN_RUNS` times if it is always twice too slow.
NUM_RUNS = 40
MIN_RUNS = 5
#: The best setting is timed again, this often or this long: a shared host changes its speed within seconds.
MAX_CONFIRMATION_RUNS = 1000
MAX_CONFIRMATION_S = 5.0


@dataclass(frozen=True)
class InferenceSetting(JsonRecord):
    """An inference batch size and choice of layer algorithms, with the measured latency and accuracy."""

    _json_keys = (..., "samples_per_s")

    batch_size: int
    tuning: TuningResult
    median_s: float
    p95_s: float
    #: From 0 to 1; None if it was not asked for.
    accuracy: float | None

    @property
    def samples_per_s(self) -> float:
        """The throughput."""
        return self.batch_size / self.median_s


@dataclass(frozen=True)
class DeadlineResult(JsonRecord):
    """The inference setting with the highest throughput within a latency deadline.

    If none meets the deadline, ``best`` is the nearest, and ``missing`` explains the shortfall.
    """

    _json_keys = ("algorithms", ...)

    deadline_s: float
    best: InferenceSetting
    tried: Sequence[InferenceSetting]
    #: The accuracy of the model in its own precision.
    full_accuracy: float | None
    missing: str

    @property
    def algorithms(self) -> dict[str, str]:
        """The chosen algorithm by layer name, in the form that `replace` accepts."""
        return self.best.tuning.algorithms


def meet_deadline(
    model: nn.Module,
    *inputs: Any,
    deadline: str | float,
    accuracy_loss: float | None = None,
    accuracy: Callable[[nn.Module], float] | None = None,
    workspace: str | int | None = None,
    fresh: bool = False,
    progress: Callable[[str], None] | None = None,
) -> DeadlineResult:
    """Choose precision, algorithms and batch size for the most samples a second within a deadline.

    - ``inputs``: the largest batch to consider, with its samples along the first dim.
    - ``deadline``: e.g. ``"5ms"``, or seconds.
    - ``accuracy_loss``: percentage points that 8-bit layers may cost; without it, no layer loses precision.
    - ``accuracy``: returns the accuracy of a model, from 0 to 1.

    ``model`` is not changed; ``replace(model, algorithms=result.algorithms).eval()`` applies the result. Call it
    under ``torch.no_grad()``: where gradients are needed, layers compute in floats.
    """
    check_model(model)
    deadline_s = check_request(deadline, accuracy_loss)
    max_size = _count_samples(inputs)
    if (accuracy_loss, accuracy) != (None, None) and not callable(accuracy):
        raise BadInput(f"accuracy={accuracy!r}: a loss of accuracy must be measured. Give a function of the model.")
    with torch.no_grad(), torch.random.fork_rng(devices=[]):
        evaluator = _SettingEvaluator(model, inputs, parse_workspace_limit(workspace), accuracy, fresh)
        tried: list[InferenceSetting] = []

        def is_in_time(batch_size: int) -> bool:
            if progress is not None:
                progress(f"measuring batch size {batch_size}")
            try:
                tried.append(evaluator.evaluate(batch_size, accuracy_loss, deadline_s))
            except TooLittleWorkspace:
                if not tried:
                    raise
                return False
            # Far below the deadline, a late batch is a disturbance and no reason to stop.
            return min(tried[-1].p95_s, 2 * tried[-1].median_s) <= deadline_s

        search_sizes(is_in_time, max_size)
        for i in sorted(range(len(tried)), key=lambda i: -tried[i].samples_per_s):
            if tried[i].p95_s <= deadline_s:
                best = tried[i] = evaluator.time_setting(
                    tried[i].batch_size, tried[i].tuning, deadline_s, MAX_CONFIRMATION_RUNS
                )
                if best.p95_s <= deadline_s:
                    break
        else:
            best = tried[0]
        missing = "" if best.p95_s <= deadline_s else _explain_missed_deadline(evaluator, best, deadline_s)
        return DeadlineResult(
            deadline_s, best, sorted(tried, key=lambda s: s.batch_size), evaluator.get_accuracy({}), missing
        )


vars(meet_deadline)["paper"] = Reference(
    "M. Song, Y. Hu, H. Chen, T. Li",
    "Towards Pervasive and User Satisfactory CNN across GPU Microarchitectures",
    2017,
    "HPCA",
    "IV",
)


def check_request(deadline: str | float, accuracy_loss: float | None) -> float:
    """Return the deadline in seconds; raise `BadInput` if it or the accuracy loss is out of range."""
    if accuracy_loss not in (None, 0) and not (is_positive(accuracy_loss) and accuracy_loss <= 100):
        raise BadInput(f"an accuracy loss of {accuracy_loss!r}: it is in percentage points, from 0 to 100, e.g. 0.5.")
    if not (deadline_s := parse_quantity("deadline", deadline, "5ms")):
        raise BadInput(f"deadline={deadline!r}: it must be above 0, e.g. 5ms.")
    return deadline_s


def search_sizes(is_in_time: Callable[[int], bool], max_size: int) -> None:
    """Search batch sizes up to ``max_size`` until the largest that meets the deadline is known to within 25 %."""
    good, size = 0, 1
    while is_in_time(size):
        if size == max_size:
            return
        good = size
        size = min(2 * size, max_size)
    while size - good > max(1, good // 4):
        middle = (good + size) // 2
        good, size = (middle, size) if is_in_time(middle) else (good, middle)


def _count_samples(inputs: Sequence[Any]) -> int:
    sizes = {len(x) if x.dim() else 0 for x in list_tensors(inputs)}
    if len(sizes) != 1 or 0 in sizes:
        raise BadInput("the inputs must be tensors with the same number of samples along their first dim, at least 1.")
    return sizes.pop()


@dataclass(eq=False)
class _SettingEvaluator:
    """Measures the latency and accuracy of batch sizes and layer algorithms on copies of a model."""

    model: nn.Module
    inputs: Sequence[Any]
    limit_B: int | None
    measure_accuracy: Callable[[nn.Module], float] | None
    fresh: bool
    _accuracies: dict[frozenset[tuple[str, str]], float] = field(default_factory=dict)

    def evaluate(self, batch_size: int, allowed_loss: float | None, deadline_s: float) -> InferenceSetting:
        measurements = LayerMeasurements(self._copy_model({}), self._slice_batch(batch_size), fresh=self.fresh)
        if batch_size == 1:
            _check_one_sample(measurements)
        tuning = (
            measurements.choose(self.limit_B)
            if allowed_loss is None
            else self._tune_within_loss(measurements, allowed_loss)
        )
        return self.time_setting(batch_size, tuning, deadline_s, NUM_RUNS)

    def time_setting(self, batch_size: int, tuning: TuningResult, deadline_s: float, runs: int) -> InferenceSetting:
        model = self._copy_model(tuning.algorithms)
        inputs = self._slice_batch(batch_size)
        model(*inputs)  # the first call rounds the weights
        times: list[float] = []
        for run in range(1, runs + 1):
            times.append(timing.time_call(lambda: model(*inputs)))
            if (run == MIN_RUNS and min(times) > 2 * deadline_s) or (
                run >= NUM_RUNS and sum(times) > MAX_CONFIRMATION_S
            ):
                break
        p95_s = sorted(times)[math.ceil(ON_TIME_FRACTION * len(times)) - 1]
        return InferenceSetting(
            batch_size, tuning, statistics.median(times), p95_s, self.get_accuracy(_get_approximate_layers(tuning))
        )

    def _slice_batch(self, size: int) -> Any:
        return tree_map_only(Tensor, lambda x: x[:size].clone(), self.inputs)

    def _tune_within_loss(self, measurements: LayerMeasurements, allowed_loss: float) -> TuningResult:
        allowed = set(measurements.calls)
        while True:
            tuning = measurements.choose(self.limit_B, allowed)
            used = _get_approximate_layers(tuning)
            if self.compute_accuracy_loss(used) <= allowed_loss:
                return tuning
            allowed.remove(max(used, key=lambda name: self.compute_accuracy_loss({name: used[name]})))

    def compute_accuracy_loss(self, algorithms: Mapping[str, str]) -> float:
        """Return the percentage points of accuracy that these algorithms cost; 0 if accuracy is not measured."""
        return round(100 * ((self.get_accuracy({}) or 0.0) - (self.get_accuracy(algorithms) or 0.0)), 4)

    def get_accuracy(self, algorithms: Mapping[str, str]) -> float | None:
        key = frozenset(algorithms.items())
        if self.measure_accuracy is not None and key not in self._accuracies:
            accuracy = self._accuracies[key] = float(self.measure_accuracy(self._copy_model(algorithms)))
            if not 0 <= accuracy <= 1:
                raise BadInput(f"the function accuracy returned {accuracy}; it must return a number from 0 to 1.")
        return self._accuracies.get(key)

    def _copy_model(self, algorithms: Mapping[str, str]) -> nn.Module:
        """Return a new copy of the model with these algorithms; a model may keep state of the last batch's size."""
        set_algorithms(model := restore(copy_model(self.model)).eval(), algorithms)
        return model


def _check_one_sample(measurements: LayerMeasurements) -> None:
    """Reject inputs whose first dim is time: one row of them is one step of several samples."""
    for name, (call, *later) in measurements.calls.items():
        x = call.inputs[0]
        layer = call.operator
        is_time_first = isinstance(layer, nn.RNNBase) and not layer.batch_first and isinstance(x, Tensor)
        if is_time_first and not later and x.dim() == 3 and len(x) == 1 < x.shape[1]:
            raise BadInput(
                f"layer {name!r} takes the inputs' first dim for time, but batches are sliced along it. Use "
                "batch_first=True, or transpose the inputs inside the model."
            )


def _get_approximate_layers(tuning: TuningResult) -> dict[str, str]:
    return {layer.name: layer.algorithm for layer in tuning.layers if layer.is_approximate}


def _explain_missed_deadline(evaluator: _SettingEvaluator, nearest: InferenceSetting, deadline_s: float) -> str:
    """Explain by how much a single sample misses the deadline, and what would help."""
    text = f"One sample takes {1e3 * nearest.p95_s:.3g} ms, {nearest.p95_s / deadline_s:.3g} times the deadline."
    coarsest = evaluator.evaluate(1, math.inf, deadline_s)
    used = _get_approximate_layers(coarsest.tuning)
    if used != _get_approximate_layers(nearest.tuning):
        text += f" With 8 bits wherever they are faster it takes {1e3 * coarsest.p95_s:.3g} ms"
        text += (
            "."
            if coarsest.accuracy is None
            else f" and loses {max(evaluator.compute_accuracy_loss(used), 0):g} points of accuracy."
        )
        if coarsest.p95_s <= deadline_s:
            return f"{text} Allow that with accuracy_loss (--accuracy-loss)."
    seconds = {layer.name: layer.costs[layer.algorithm].seconds for layer in coarsest.tuning.layers}
    if seconds:
        slowest = max(seconds, key=seconds.__getitem__)
        text += f" Of the measured layers, {slowest!r} is the slowest, with {1e3 * seconds[slowest]:.3g} ms."
    return f"{text} It needs a longer deadline, a smaller model, or more or faster cores."
