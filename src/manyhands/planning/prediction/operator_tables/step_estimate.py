"""Predicts the time of a traced training step from a table of measured operator times."""

import functools
import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch

from manyhands.errors import BadInput
from manyhands.planning.cluster import Device
from manyhands.planning.cluster.measured import OperatorTime
from manyhands.planning.prediction.analytic import data_sheet, operations
from manyhands.planning.prediction.analytic.operations import StepTrace, TracedOperator
from manyhands.planning.prediction.operator_tables.nearest import (
    FALLBACK_ERROR,
    OperatorTable,
    anonymize,
    fit_nonnegative,
)
from manyhands.planning.prediction.operator_tables.operator_timing import make_accumulate_operator, make_clear_operator

OVERHEAD_TERMS = ("step", "operator", "view", "call")

#: For one network at one batch size: T, Σ tᵢ, operators, views, calls.
StepSample = tuple[float, float, int, int, int]
#: See `count_state_tensors`; other optimizers are assumed to have two.
_STATE_TENSORS = {"sgd": 0, "sgd+momentum": 1, "adagrad": 1, "rmsprop": 1}


@dataclass(frozen=True)
class OperatorEstimate:
    """The estimated seconds of one training step by phase: forward, backward, update and framework overhead."""

    seconds: dict[str, float]
    #: The shares of the time that were looked up, interpolated, and taken from a roofline; their sum is 1. The host's
    #: overhead is fitted and counts as interpolated.
    shares: dict[str, float]
    #: The error of the sum in seconds: errors of one operator's uses are added, those of different operators as
    #: squares.
    error_s: float
    #: The part of `compute_s` that is matrix products.
    products_s: float = 0.0

    @property
    def total_s(self) -> float:
        """The estimated seconds of the training step, summed over all phases."""
        return math.fsum(self.seconds.values())

    @property
    def compute_s(self) -> float:
        """The estimated seconds of the training step without the optimizer update."""
        return self.total_s - self.seconds["update"]


def estimate_step(
    operations: StepTrace,
    table: Sequence[OperatorTime],
    *,
    threads: int,
    co_runners: int,
    device: Device | None = None,
    optimizer: torch.optim.Optimizer | None = None,
) -> OperatorEstimate:
    """Estimate the time of a traced step, including its update if an ``optimizer`` is given.

    Only rows with exactly these ``threads`` and ``co_runners`` are used. If there are none, or they allow no roofline,
    the specification of ``device`` gives a lower bound for each operator (`prediction.analytic.data_sheet`); without a
    device, `BadInput` is raised. Approximation: an operator's time does not depend on what runs before and after it.
    """
    operator_table = _build_lookup(tuple(table), threads, co_runners)
    step = _list_training_operators(operations, optimizer)
    seconds = dict.fromkeys(("forward", "backward", "update", "host"), 0.0)
    by_source = dict.fromkeys(("hit", "interpolation", "fallback"), 0.0)
    errors: Counter[str] = Counter()
    products_s = 0.0
    for x, times in Counter(step).items():
        estimate = operator_table.estimate(x) or _estimate_by_data_sheet(x, device, threads, co_runners)
        source, operator_s, error = estimate
        seconds[x.phase] += times * operator_s
        products_s += times * operator_s * (x.phase != "update" and x.name in ("mm", "bmm", "addmm", "baddbmm"))
        by_source[source] += times * operator_s
        errors[x.name] += times * operator_s * error  # type: ignore[assignment]
    seconds["host"] = estimate_overhead_s(
        operator_table.host,
        operators=sum(x.phase != "update" for x in step),
        views=_count_views(operations),
        calls=operations.calls,
    )
    by_source["interpolation"] += seconds["host"]
    total_s = math.fsum(seconds.values())
    if operator_table.host:
        errors["host"] = total_s * operator_table.host["step"].spread  # type: ignore[assignment]
    shares = {source: s / total_s if total_s else 0.0 for source, s in by_source.items()}
    return OperatorEstimate(seconds, shares, math.hypot(*errors.values()), products_s)


@functools.lru_cache(maxsize=8)
def _build_lookup(table: tuple[OperatorTime, ...], threads: int, co_runners: int) -> OperatorTable:
    return OperatorTable(x for x in table if (x.threads, x.co_runners) == (threads, co_runners))


def _estimate_by_data_sheet(
    x: TracedOperator, device: Device | None, threads: int, co_runners: int
) -> tuple[str, float, float]:
    if device is None:
        raise BadInput(
            f"the table has no operator measured with threads={threads} and co_runners={co_runners}, and there is no "
            "device to fall back on. Measure with these (`measure(threads=…, co_runners=…)`), or give a device."
        )
    return "fallback", data_sheet.estimate_operator_s(x, device), FALLBACK_ERROR


def _list_training_operators(operations: StepTrace, optimizer: torch.optim.Optimizer | None) -> list[TracedOperator]:
    """List a traced step's operators as training runs them: gradients accumulate in a flat buffer, zeroed first."""
    # The training loop passes the initial gradient of 1 to autograd, so it is not created.
    step = [anonymize(x) for x in operations if not (x.name == "ones_like" and x.results == ((),))]
    dtypes = Counter(x.dtype for x in operations if x.parameters) or Counter(["float32"])
    dtype = dtypes.most_common(1)[0][0]
    itemsize = getattr(torch, dtype).itemsize
    numels = [size_B // itemsize for size_B in operations.parameter_B.values()]
    if numels:
        step.append(make_clear_operator(sum(numels), itemsize, dtype))
        step += [make_accumulate_operator(n, itemsize, dtype) for n in numels]
    if optimizer is not None:
        step.append(make_optimizer_operator(optimizer, numels, dtype))
    return step


def _count_views(operations: StepTrace) -> int:
    """Count the view operators that a real training step runs, given its trace.

    A trace has one more for each parameter: there, the first gradient is not added to a vector.
    """
    return max(operations.views - len(operations.parameter_B), 0)


# -- overhead ----------------------------------------------------------------------------------------------------------
# Models a training step's framework overhead: the time spent outside operators, in autograd, the dispatcher and
# Python.
#
#     T − Σ tᵢ = a + b·operators + c·views + d·calls of modules
#
# T is the median uninstrumented step, tᵢ are the operators' medians in the table. The fit is by least squares over all
# steps, relative to T, with non-negative coefficients. Its rows in the table have the phase ``host``.


def fit_overhead(steps: Sequence[StepSample], *, threads: int, co_runners: int) -> tuple[OperatorTime, ...]:
    """Fit the framework overhead per step, operator, view and module call, and return one table row for each.
    ``spread`` is the mean relative error of a whole step.
    """
    table = np.array(steps, dtype=float)
    step_s = table[:, 0]
    counts = np.column_stack([np.ones(len(table)), table[:, 2:]])
    coefficients = fit_nonnegative(counts, step_s - table[:, 1], step_s)
    error = float(np.mean(np.abs(table[:, 1] + counts @ coefficients - step_s) / step_s))
    return tuple(
        OperatorTime(
            name=name, phase="host", operands=(), results=(), options="", dtype="",
            threads=threads, co_runners=co_runners, seconds=float(c), spread=error,
        )
        for name, c in zip(OVERHEAD_TERMS, coefficients, strict=True)
    )  # fmt: skip


def estimate_overhead_s(rows: Mapping[str, OperatorTime], *, operators: int, views: int, calls: int) -> float:
    """Estimate a step's framework overhead from its numbers of operators, views and module calls; 0 if not measured."""
    counts = dict(zip(OVERHEAD_TERMS, (1, operators, views, calls), strict=True))
    return sum(row.seconds * counts[name] for name, row in rows.items())


# -- optimizer step ----------------------------------------------------------------------------------------------------
# Represents an optimizer step as one entry in the table of operator times: its name gives the update rule, and its
# operands are the parameters.
#
# Plain SGD updates all parameters as one vector, so its time depends on the number of elements. Adam and the like
# update one parameter after the other with a dozen calls each, so theirs depends on the number of parameters as well.


def get_update_kind(optimizer: torch.optim.Optimizer) -> str:
    """Return the name of an optimizer's update rule, such as ``sgd``, ``sgd+momentum`` or ``adam``."""
    group = optimizer.param_groups[0]
    name = type(optimizer).__name__.lower()
    if name == "sgd":
        name += "+momentum" if group.get("momentum") else ""
        name += "+decay" if group.get("weight_decay") else ""
    return name


def count_state_tensors(optimizer: torch.optim.Optimizer) -> int:
    """Return how many parameter-sized state tensors the optimizer keeps."""
    return _STATE_TENSORS.get(get_update_kind(optimizer).removesuffix("+decay"), 2)


def make_optimizer_operator(
    optimizer: torch.optim.Optimizer, numels: Sequence[int], dtype: str = "float32"
) -> TracedOperator:
    """Describe an optimizer step as a single operator; ``numels`` lists each parameter's number of elements."""
    size_B = sum(numels) * getattr(torch, dtype).itemsize
    update = operations.make_update_operator({"": size_B}, state=count_state_tensors(optimizer), dtype=dtype)
    return replace(
        update, name=f"update:{get_update_kind(optimizer)}", operands=tuple((n,) for n in numels), results=()
    )
