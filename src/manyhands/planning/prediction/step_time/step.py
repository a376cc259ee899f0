"""Predicts a plan's step time on a cluster, with an error bar, from a profile of its training step.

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

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from manyhands.errors import BadInput
from manyhands.parallel.interfaces import Measurement, StepParts
from manyhands.planning.prediction.context import PredictionContext
from manyhands.planning.prediction.large.layout import is_on_meta
from manyhands.planning.prediction.memory.capacity import diagnose_memory, find_memory_problem
from manyhands.planning.prediction.memory.footprint import predict_memory
from manyhands.planning.prediction.memory.gpu import list_gpu_memory_notes, predict_gpu_peak_B
from manyhands.planning.prediction.memory.parts import PlanMemory
from manyhands.planning.prediction.profiles.profile import Source, StepProfile
from manyhands.planning.prediction.profiles.sources import get_step_profile
from manyhands.planning.prediction.step_time.step_cost import CostEstimate, compute_step_cost, list_requested_operations
from manyhands.planning.simulation.spans import VirtualTrace
from manyhands.training.plan import ResolvedPlan
from manyhands.training.plan.shares import parse_proportions

if TYPE_CHECKING:
    from manyhands.planning.prediction.host_advice import HostAdvice

#: Relative errors by the source of an estimate, from validation (docs/results.md). ``formula``: how far α-β formulas
#: were from measured curves. ``roofline``: the error on published tables, without a fitted constant.
ERRORS_BY_SOURCE = {
    **{"measured": 0.03, "grid": 0.05, "operators": 0.08, "roofline": 0.6},
    **{"curve": 0.10, "extrapolated": 0.2, "formula": 0.35, "links": 0.1},
}
#: Steps that are simulated for a median; the whole run is extrapolated from them.
MAX_SIMULATED_STEPS = 200
#: Maximum number of processes started for a prediction.
MAX_PROFILED_WORKERS = 8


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
