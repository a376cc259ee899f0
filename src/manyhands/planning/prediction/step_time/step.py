"""Predicts a plan's step time on a cluster, with an error bar, from a profile of its step or from short real runs.

    error = √(Σ (fraction of the step × error of that fraction's source)²)

Computing time comes from the first source available (`prediction.profiles`):

- the user's own step, measured here
- this machine's tables of operators
- the roofline of a device's specification

Communication time does, too (`simulation.costs.exchange`):

- the plan's own exchanges, measured with the profile
- the calibrated curves of the plan's transport
- α + βn of the cluster's links, or of those that were measured between its hosts
"""

import dataclasses
import math
import statistics
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from manyhands._internal.statistics import compute_t_quantile
from manyhands.errors import BadInput
from manyhands.parallel.interfaces import Measurement, StepParts
from manyhands.planning.cluster import Cluster
from manyhands.planning.prediction.context import PredictionContext
from manyhands.planning.prediction.large.layout import is_on_meta
from manyhands.planning.prediction.memory.capacity import (
    diagnose_memory,
    find_memory_problem,
    list_gpu_memory_notes,
    predict_gpu_peak_B,
)
from manyhands.planning.prediction.memory.footprint import predict_memory
from manyhands.planning.prediction.memory.parts import PlanMemory
from manyhands.planning.prediction.profiles.profile import Source, StepProfile
from manyhands.planning.prediction.profiles.sources import get_step_profile
from manyhands.planning.prediction.step_time.step_cost import CostEstimate, compute_step_cost, list_requested_operations
from manyhands.planning.simulation.result import VirtualTrace
from manyhands.training.plan import ResolvedPlan
from manyhands.training.plan.shares import parse_proportions

#: Relative errors by the source of an estimate, from ``make validate``. ``formula``: how far α-β formulas
#: were from measured curves. ``roofline``: the error on published tables, without a fitted constant.
ERRORS_BY_SOURCE = {
    **{"measured": 0.03, "grid": 0.05, "operators": 0.08, "roofline": 0.6},
    **{"curve": 0.10, "extrapolated": 0.2, "formula": 0.35, "links": 0.1},
}
#: Steps that are simulated for a median; the whole run is extrapolated from them.
MAX_SIMULATED_STEPS = 200
#: Maximum number of processes started for a prediction.
MAX_PROFILED_WORKERS = 8
#: Student's t is taken for 95 % on both sides, with at most this many degrees of freedom. The bar is to cover 90 %,
#: but runs that follow each other are more similar than a later one.
MAX_DEGREES_OF_FREEDOM = 9
#: The error that remains if all runs agree: a machine's speed drifts, and a long run is warmer than a short one.
MIN_ERROR = 0.05
#: Beyond this error a single value would mislead, so the answer is a range.
BUSY_ERROR = 0.25


@dataclass(frozen=True)
class Prediction:
    """The predicted time, traffic and memory of a plan, as returned by `predict`. ``summary`` has the fields of a real
    run's summary, with loss and accuracy set to None.

    ``error`` is the relative error of the step; ``sources`` gives the share of the step that each source contributes.
    """

    plan: ResolvedPlan
    cluster: str
    summary: Measurement
    error: float
    sources: Mapping[str, float]
    #: Bytes that worker 0 sends in a step over each level of the cluster's links.
    link_B: Mapping[str, float]
    notes: tuple[str, ...] = ()
    took_s: float = 0.0
    #: Memory by worker, in parts; None if it was not requested.
    memory: PlanMemory | None = None
    #: How many short real runs it is extrapolated from; 0 if it is modelled.
    runs: int = 0
    #: Those runs differed too much for a single estimate: use `range_s`.
    busy: bool = False
    #: The workers on each host, if the cluster names its hosts.
    hosts: Mapping[str, int] = field(default_factory=dict)
    #: Under a launcher: whether its hosts pay, compared with one machine.
    advice: HostAdvice | None = None

    @property
    def range_s(self) -> tuple[float, float]:
        """The error bar: the shortest and the longest median step to expect."""
        return self.step_s / (1 + self.error), self.step_s * (1 + self.error)

    @property
    def step_s(self) -> float:
        """The predicted median time of a step, in seconds."""
        return self.summary.step_s.median

    def as_dict(self) -> dict[str, Any]:
        """Return the summary and the prediction's own fields as JSON-compatible values."""
        return {
            **({} if self.advice is None else {"advice": self.advice.as_dict()}),
            **self.summary.as_dict(),
            **({"hosts": dict(self.hosts)} if self.hosts else {}),
            "cluster": self.cluster,
            "error": self.error,
            "range_s": list(self.range_s),
            "runs": self.runs,
            "busy": self.busy,
            "sources": dict(self.sources),
            "link_B_per_step": dict(self.link_B),
            "memory": None if self.memory is None else self.memory.as_dict(),
            "took_s": self.took_s,
            "notes": list(self.notes),
        }


def predict_step(
    context: PredictionContext,
    plan: ResolvedPlan,
    *,
    compute: Source | None = None,
    fresh: bool = False,
    profile: StepProfile | None = None,
    steps: int = MAX_SIMULATED_STEPS,
    spans: VirtualTrace | None = None,
) -> Prediction:
    """Predict the time and traffic of one training step of a resolved plan.

    ``profile``: the step's profile, if already known; otherwise it comes from the source ``compute``. ``steps``: how
    many to simulate, or more if exchanges are rare. ``spans``: records who did what when, for strategies that run in
    virtual time.
    """
    start = time.perf_counter()
    _check_predictable(plan, is_measured=not is_on_meta(context.model))
    if profile is None:
        profile = get_step_profile(
            context, plan, compute=compute, fresh=fresh, asked=lambda: list_requested_operations(context, plan)
        )
    estimate = compute_step_cost(context, plan, profile, steps=steps, spans=spans)
    sources = _split_by_source(profile, estimate)
    error = math.sqrt(
        sum((fraction * ERRORS_BY_SOURCE[name]) ** 2 for name, fraction in sources.items())
        + profile.spread**2
        + _compute_exchange_spread(estimate, sources) ** 2
    )
    level = None if plan.workers == 1 else "within" if context.here else context.cluster.get_link_level(plan.workers)
    return Prediction(
        plan=plan,
        cluster=context.cluster.name,
        summary=estimate.summary,
        error=error,
        sources=sources,
        link_B={} if level is None else {level: estimate.summary.sent_B_per_step},
        notes=(*profile.notes, *estimate.notes),
        took_s=time.perf_counter() - start,
        hosts=dict(Counter(context.cluster.list_worker_hosts(plan.workers))) if context.cluster.hosts else {},
    )


def predict_plan_memory(context: PredictionContext, plan: ResolvedPlan) -> PlanMemory:
    """Predict the memory that each worker of ``plan`` needs; with proportions, as if all had the largest share."""
    task = context.task
    if weights := parse_proportions(plan.shares):
        task = replace(task, batch_size=math.ceil(task.batch_size * len(weights) * max(weights) / sum(weights)))
    return predict_memory(task, plan, model=context.model, splits=context.splits, data_dir=context.data_dir)


def with_memory(context: PredictionContext, prediction: Prediction, memory: PlanMemory | None = None) -> Prediction:
    """Return ``prediction`` with each worker's memory, and with a note if it does not fit.

    ``peak_memory_B`` is the largest resident set of a worker, or on a device with its own memory what is stored there.
    """
    start = time.perf_counter()
    plan = prediction.plan
    task = context.task
    cluster = context.cluster
    memory = memory or predict_plan_memory(context, plan)
    peak_B = memory.resident_B if cluster.device.kind == "cpu" else memory.tensors_B
    notes = prediction.notes + list_gpu_memory_notes(context, plan, memory)
    if find_memory_problem(memory, cluster, plan.workers) is not None:
        problem = diagnose_memory(task, plan, context.model, context.splits, cluster, data_dir=context.data_dir)
        notes += () if problem is None else (f"out of memory: {problem}",)
    took_s = prediction.took_s + time.perf_counter() - start
    summary = replace(
        prediction.summary, peak_memory_B=peak_B, peak_gpu_memory_B=predict_gpu_peak_B(context, plan, memory)
    )
    return replace(prediction, memory=memory, summary=summary, notes=notes, took_s=took_s)


def _check_predictable(plan: ResolvedPlan, *, is_measured: bool) -> None:
    if not plan.strategy.follows_schedule:
        raise BadInput(
            f"predict with {plan.strategy} on {plan.mesh}: the order of its messages is known only when they "
            "arrive, so their time cannot be predicted. Predict pipedream or synchronous on this mesh. `manyhands "
            "plan` shows what each worker holds."
        )
    if is_measured and plan.mesh["pipeline"] > 1 and plan.workers > MAX_PROFILED_WORKERS:
        raise BadInput(
            f"predict with {plan.mesh}: the stages of a pipeline are measured at the same time, each in a process on "
            f"this machine, and {plan.workers} workers are more than {MAX_PROFILED_WORKERS}. Predict at most "
            f"{MAX_PROFILED_WORKERS}."
        )


def _compute_exchange_spread(estimate: CostEstimate, sources: Mapping[str, float]) -> float:
    """Compute the part of a step time's relative error that comes from uncertainty in the communication times."""
    exchange_s = sum(estimate.exchange_s.values())
    communication = sum(fraction for name, fraction in sources.items() if name in estimate.exchange_s)
    return communication * estimate.exchange_spread_s / exchange_s if exchange_s else 0.0


def _split_by_source(profile: StepProfile, estimate: CostEstimate) -> dict[str, float]:
    """Compute the fraction of the step time that comes from each kind of estimate (measured, roofline, formula …);
    waiting counts as computing.
    """
    parts: StepParts = estimate.summary.step_parts_s
    step_s = parts.compute + parts.communicate + parts.wait + parts.update + profile.rest_s
    if not step_s:
        return {profile.source: 1.0}
    communication = parts.communicate / step_s
    exchange_s = sum(estimate.exchange_s.values())
    fractions: dict[str, float] = {profile.source: 1.0 - communication}
    for name, seconds in estimate.exchange_s.items():
        if seconds:
            fractions[name] = communication * seconds / exchange_s
    return fractions


# -- host advice -------------------------------------------------------------------------------------------------------
# The advice on hosts that predictions and rankings carry. `hosts.advice` decides it.


@dataclass(frozen=True)
class HostAdvice:
    """The answer to whether several hosts pay; `str` gives it in one line.

    hosts          the workers on each advised host; one entry means: stay on that machine
    plan           the advised plan; None if there is none that works
    gain           how many times as fast as one machine the best plan on several hosts is, also if it is not advised;
                   None if one of the two is missing
    cluster        all hosts, with their speeds at this task and their links
    alone_step_s   the mean step of each host's best plan of its own
    """

    sentence: str
    hosts: Mapping[str, int]
    plan: ResolvedPlan | None
    gain: float | None
    cluster: Cluster
    alone_step_s: Mapping[str, float]

    def __str__(self) -> str:
        return self.sentence

    def as_dict(self) -> dict[str, Any]:
        """Return the advice and its measurements as JSON-compatible values."""
        return {
            "sentence": self.sentence,
            "hosts": dict(self.hosts),
            "plan": None if self.plan is None else self.plan.as_table(),
            "gain": self.gain,
            "alone_step_s": dict(self.alone_step_s),
            **self.cluster.describe_hosts(),
        }


# -- extrapolation -----------------------------------------------------------------------------------------------------
# Predicts a whole run from short real runs of the same plan.
#
#     step  = the median of the runs' median steps
#     error = exp √((t · s)² (1 + 1/n) + FLOOR²) − 1
#
# n: runs; s: the standard deviation of the logarithms of their steps; t: Student's quantile. That is the interval in
# which one more run falls. Steps within a run tell little about it: they share their memory layout, their cores and
# whatever else the machine was doing.
#
# Beyond ± 25 %, the command prints a range and reports a busy machine.


@dataclasses.dataclass(frozen=True)
class ShortRun:
    """The first steps of a real run. ``mean_s``: the mean step after the warm-up, which decides a long run's time."""

    summary: Measurement
    mean_s: float


def estimate_error(times_s: Sequence[float]) -> float:
    """Estimate by what fraction another run's step time may differ from the median of the given runs' step times;
    return `BUSY_ERROR` if there is only one run.
    """
    runs = len(times_s)
    if runs == 1:
        return BUSY_ERROR
    spread = statistics.stdev(map(math.log, times_s)) * math.sqrt(1 + 1 / runs)
    return math.expm1(math.hypot(compute_t_quantile(min(runs - 1, MAX_DEGREES_OF_FREEDOM)) * spread, MIN_ERROR))


def extrapolate_runs(
    context: PredictionContext, plan: ResolvedPlan, runs: Sequence[ShortRun], mean_s: float = 0.0
) -> Prediction:
    """Extrapolate short ``runs`` to the task's whole run; a nonzero ``mean_s`` overrides their mean step time."""
    ordered = sorted((run.summary for run in runs), key=lambda summary: summary.step_s.median)
    middle = ordered[len(runs) // 2]
    times_s = [summary.step_s.median for summary in ordered]
    mean_s = mean_s or statistics.median(run.mean_s for run in runs)
    error = estimate_error(times_s)
    steps = context.steps
    summary = dataclasses.replace(
        middle,
        steps=steps,
        epochs=steps / context.steps_per_epoch,
        wall_s=steps * mean_s,
        samples_per_s=context.step_samples / mean_s,
        step_s=dataclasses.replace(middle.step_s, median=statistics.median(times_s)),
        train_loss=None,
        test_accuracy=None,
        metrics={},
        peak_memory_B=0,
    )
    notes = []
    if error > BUSY_ERROR:
        notes.append(
            f"this machine is too busy or unsteady for one estimate: the slowest of {len(runs)} short runs took "
            f"{times_s[-1] / times_s[0]:.2f} times as long as the fastest, so go by the range"
        )
    period = plan.strategy.exchange.every or 1
    if plan.workers > 1 and middle.steps < period <= steps:
        notes.append(
            f"workers exchange every {period:,} steps, which the short runs did not reach; that cost is missing"
        )
    link_B = {"within": summary.sent_B_per_step} if plan.workers > 1 else {}
    return Prediction(
        plan,
        context.cluster.name,
        summary,
        error,
        {"run": 1.0},
        link_B,
        tuple(notes),
        runs=len(runs),
        busy=error > BUSY_ERROR,
    )
