"""Run a simulation: check its options, determine its costs, run it, and summarize it like a real run."""

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import torch

from manyhands._internal.host import process_memory
from manyhands._internal.number_checks import is_int_at_least, is_positive
from manyhands._internal.timing import use_torch_threads
from manyhands.communication.transports import SIMULATED
from manyhands.errors import BadInput, InvalidPlan, Problem
from manyhands.parallel.interfaces import Measurement, Spread, StepParts
from manyhands.planning.cluster import Cluster
from manyhands.planning.simulation import with_gradients
from manyhands.planning.simulation.costs.buckets import count_exchanged_B, list_bucket_costs
from manyhands.planning.simulation.costs.compute import ComputeCost
from manyhands.planning.simulation.costs.exchange import ExchangeCosts
from manyhands.planning.simulation.faults.failures import (
    Failures,
    FailureTimeline,
    check_restarts,
    compute_expected_timeline,
    has_too_many_events,
    parse_failures,
    sample_timeline,
)
from manyhands.planning.simulation.faults.stragglers import Delays, Stragglers, parse_stragglers
from manyhands.planning.simulation.replica import FlatBufferSpec, describe_flat_buffers
from manyhands.planning.simulation.result import SimulationOutcome, VirtualTrace
from manyhands.planning.simulation.sized import large
from manyhands.planning.simulation.sized import run as sized_run
from manyhands.planning.simulation.unequal_workers import describe_unequal_workers, measure_device_slowdown
from manyhands.tasks.data import Splits
from manyhands.tasks.optim import optimizers
from manyhands.training.plan import ResolvedPlan
from manyhands.training.plan.engines import AUTO
from manyhands.training.plan.partitioning import build_cut
from manyhands.training.summary import get_versions
from manyhands.training.task import Task, format_spec


@dataclass(frozen=True)
class SimulationOptions:
    """The options of a simulation beside task, plan and cluster.

    ``compute_s`` and ``update_s`` are the seconds of a worker's step on an equal share of the batch, rounded up.
    None means measured here; if only ``compute_s`` is given, an update takes no time.
    """

    stragglers: tuple[Stragglers, ...] = ()
    failures: Failures | None = None
    compute_s: float | None = None
    update_s: float | None = None
    sizes: bool = False
    evaluate: str | int = "epoch"
    traced: bool = False
    exact: bool = False
    watcher: with_gradients.EvaluationWatcher | None = None

    def check(self) -> None:
        """Raise `InvalidPlan` for impossible values."""
        problems = [
            Problem(f"{name}={value!r}", "it is a number of seconds, 0 or more.", f"E.g. {name}=0.01.")
            for name, value in (("compute_s", self.compute_s), ("update_s", self.update_s))
            if not (value is None or value == 0 or is_positive(value))
        ]
        if self.update_s is not None and self.compute_s is None:
            problems.append(
                Problem(
                    f"update_s={self.update_s!r} without compute_s",
                    "the parts of a step are either all measured or all given.",
                    "Give compute_s, too, or neither.",
                )
            )
        if self.evaluate not in ("epoch", "never") and not is_int_at_least(self.evaluate, 1):
            problems.append(
                Problem(
                    f"evaluate={self.evaluate!r} in a simulation",
                    "it is epoch, never, or a number of steps between evaluations.",
                    "E.g. evaluate=100.",
                )
            )
        if problems:
            raise InvalidPlan(problems)


@dataclass(frozen=True)
class Simulation:
    """The result of `simulate`; ``summary`` and ``history`` are as in a real run, in virtual seconds.

    ``how`` says how it was simulated:

    - ``values``: with real gradients
    - ``folded``: without values, one rank stands for all
    - ``vectors``: without values, one rank with the clocks of all
    - ``ranks``: without values, each rank by itself
    - ``graph``: without values, the clocks of all move along the edges of the strategy's graph
    - ``miniature``: without values, a few ranks stand for many

    ``approximations`` says what was approximated in a large run; ``notes`` has these sentences, too.
    ``took_s``: real seconds of this process. ``state``: the final ``state_dict``, if there were values.
    """

    plan: ResolvedPlan
    cluster: str
    summary: Measurement
    history: list[dict[str, Any]]
    how: str
    took_s: float
    cost: ComputeCost
    failures: FailureTimeline | None = None
    notes: tuple[str, ...] = ()
    state: Mapping[str, Any] = field(default_factory=dict, repr=False)
    trace: VirtualTrace | None = field(default=None, repr=False)
    approximations: tuple[str, ...] = ()

    def as_dict(self) -> dict[str, Any]:
        """Return plain values, ready for JSON: the summary, and the simulation's own fields."""
        return {
            **self.summary.as_dict(),
            "cluster": self.cluster,
            "how": self.how,
            "took_s": self.took_s,
            "compute_s": self.cost.compute_s,
            "update_s": self.cost.update_s,
            "history": self.history,
            "failures": None if self.failures is None else self.failures.as_dict(),
            "notes": list(self.notes),
            "approximations": list(self.approximations),
        }


def run_simulation(
    task: Task, plan: ResolvedPlan, cluster: Cluster, options: SimulationOptions, model: torch.nn.Module, splits: Splits
) -> Simulation:
    """Simulate a run of ``plan``, which must be decided; ``model`` and ``splits`` are built from ``task``."""
    start = time.perf_counter()
    check_whole_replicas(plan)
    if plan.shares == AUTO and options.stragglers:
        raise BadInput(
            "shares=auto with stragglers: a simulation sets the shares once, by the speeds of a cluster's hosts. Give "
            "proportions, e.g. shares=2,1."
        )
    if options.failures is not None:
        check_restarts(options.failures, plan.workers)
    strategy = plan.strategy
    workers, shares_memory = plan.workers, cluster.count_nodes(plan.workers) == 1
    optimizer = optimizers.build(task.optimizer, model)
    buffer_specs = describe_flat_buffers(model, optimizer, numbers=not options.sizes)
    with use_torch_threads(plan.threads or 1):
        cost = _get_compute_cost(task, plan, model, splits, options, sum(p.numel for p in buffer_specs))
        if cluster.hosts and options.compute_s is None:
            cost = cost.scale_by(measure_device_slowdown(cluster, plan.threads))
        delays = Delays(options.stragglers, workers, task.seed)
        spans = VirtualTrace() if options.traced else None
        buckets = list_bucket_costs(task, plan, model, splits.train) if cluster.hosts else []

        def prices() -> ExchangeCosts:
            costs = large.build_exchange_costs(strategy, cluster, workers, cost)
            if buckets and costs.between_hosts is not None:
                costs.between_hosts.overlap_with_backward(buckets, cost.compute_s, count_exchanged_B(plan, model))
            return costs

        if options.sizes:
            sized = build_sized_run(
                task, plan, cluster, splits, buffer_specs, optimizer, cost, shares_memory=shares_memory
            )
            sized = replace(sized, delays=delays)
            if options.exact or options.traced or buckets or not large.is_large(sized):
                outcome = sized_run.run(sized, prices, spans)
            else:
                outcome = large.run(sized, cluster)
        else:
            unequal = describe_unequal_workers(plan, cluster, cost, min(task.batch_size, len(splits.train)))
            valued_run = with_gradients.GradientRun(
                task, plan, splits, cost, delays, shares_memory, options.evaluate, model, options.watcher, unequal
            )
            outcome = with_gradients.run(valued_run, prices(), spans)
    return complete_simulation(
        task, plan, cluster, options, model, splits, outcome, cost=cost, start=start, spans=spans
    )


def complete_simulation(
    task: Task,
    plan: ResolvedPlan,
    cluster: Cluster,
    options: SimulationOptions,
    model: torch.nn.Module,
    splits: Splits,
    outcome: SimulationOutcome,
    *,
    cost: ComputeCost,
    start: float,
    spans: VirtualTrace | None = None,
) -> Simulation:
    """Add the failures to the ``outcome`` of a simulation that began at ``start``, and summarize it."""
    workers = plan.workers
    failure_times = None
    if options.failures is not None:
        work_s = max(outcome.clocks.last)
        expected = not options.exact and has_too_many_events(work_s, options.failures, workers)
        if expected:
            failure_times = compute_expected_timeline(work_s, options.failures, workers)
            outcome.approximations.append("failures are too many to draw, so their totals are expected values")
        else:
            failure_times = sample_timeline(work_s, options.failures, workers, task.seed)
        for record in outcome.history:
            until = (
                compute_expected_timeline(record["train_s"], options.failures, workers) if expected else failure_times
            )
            record["wall_s"] = until.at(record["train_s"])
    summary = summarize_outcome(task, plan, splits, outcome, sum(p.numel() for p in model.parameters()), failure_times)
    if outcome.approximations:
        outcome.notes.append(f"approximated (exact=True or --exact avoids it): {'; '.join(outcome.approximations)}")
    took_s = time.perf_counter() - start
    return Simulation(
        plan,
        cluster.name,
        summary,
        outcome.history,
        outcome.how,
        took_s,
        cost,
        failure_times,
        tuple(outcome.notes),
        outcome.state,
        spans,
        tuple(outcome.approximations),
    )


def build_sized_run(
    task: Task,
    plan: ResolvedPlan,
    cluster: Cluster,
    splits: Splits,
    buffer_specs: list[FlatBufferSpec],
    optimizer: torch.optim.Optimizer,
    cost: ComputeCost,
    *,
    shares_memory: bool,
) -> sized_run.SizedRun:
    """Build the settings of a simulation that tracks only tensor sizes, not values; it has no stragglers."""
    return sized_run.SizedRun(
        plan.strategy,
        plan.workers,
        buffer_specs,
        optimizer,
        max(len(splits.train), task.batch_size),
        task.batch_size,
        task.length,
        cost,
        Delays((), plan.workers, task.seed),
        shares_memory,
        task.clip,
        describe_unequal_workers(plan, cluster, cost, task.batch_size),
    )


def check_whole_replicas(plan: ResolvedPlan) -> None:
    """Raise `BadInput` unless every worker holds a whole model."""
    if build_cut(plan).is_partitioned or plan.strategy.updates_during_passes:
        advice = (
            "another strategy, e.g. synchronous" if plan.strategy.updates_during_passes else f"mesh=data={plan.workers}"
        )
        raise BadInput(
            f"simulate with {plan.strategy} on {plan.mesh}, shard={plan.shard}: workers that hold parts of a model are "
            f"not simulated yet, only whole replicas. Use {advice}. `manyhands plan` shows what each "
            "part holds and sends."
        )


def _get_compute_cost(
    task: Task, plan: ResolvedPlan, model: torch.nn.Module, splits: Splits, options: SimulationOptions, elements: int
) -> ComputeCost:
    if options.compute_s is None:
        return with_gradients.measure_compute_cost(task, plan, splits, model)
    batch_size = task.batch_size if options.sizes else min(task.batch_size, len(splits.train))
    share = batch_size if plan.strategy.uses_whole_batch else -(-batch_size // plan.workers)
    return ComputeCost(options.compute_s, options.update_s or 0.0, share, elements)


def summarize_outcome(
    task: Task,
    plan: ResolvedPlan,
    splits: Splits,
    outcome: SimulationOutcome,
    parameters: int,
    failures: FailureTimeline | None,
) -> Measurement:
    """Summarize a simulated run, with the fields of a real one."""
    clocks, steps = outcome.clocks, max(outcome.steps, 1)
    trained_s = max(clocks.last)
    staleness, updates = clocks.staleness, clocks.staleness.total()
    last_record = outcome.history[-1] if outcome.history else {}
    return Measurement(
        strategy=str(plan.strategy),
        model=format_spec(task.model),
        data=splits.name,
        workers=plan.workers,
        transport=SIMULATED,
        device=plan.device,
        engine=plan.engine,
        parameters=parameters,
        global_batch=task.batch_size,
        steps=outcome.steps,
        epochs=outcome.epochs,
        seed=task.seed,
        train_loss=last_record.get("train_loss"),
        test_accuracy=last_record.get("test_accuracy"),
        samples_per_s=outcome.samples / trained_s if trained_s else 0.0,
        step_s=Spread.from_values(clocks.step_s),
        step_parts_s=StepParts(
            clocks.compute_s / steps,
            clocks.communicate_s / steps,
            clocks.wait_s[0] / steps,
            clocks.update_s / steps,
        ),
        sent_B_per_step=clocks.sent_B / steps,
        moved_B_per_step=None,
        peak_memory_B=process_memory.get_peak_B(),
        wall_s=trained_s if failures is None else failures.wall_s[-1],
        versions=get_versions(),
        wait_s_by_worker=[wait_s / steps for wait_s in clocks.wait_s],
        staleness_mean=sum(steps_late * n for steps_late, n in staleness.items()) / updates if updates else None,
        staleness_max=max(staleness) if updates else None,
        compression_ratio=clocks.compression.ratio,
        compression_error=clocks.compression.error,
        compression_kept=clocks.compression.kept,
        metrics=last_record.get("metrics", {}),
    )


def parse_options(
    stragglers: Sequence[Stragglers | str] | Stragglers | str | None, failures: Failures | str | None, **others: Any
) -> SimulationOptions:
    """Parse one straggler model or several, and a failure model; return them with the ``others`` as checked options."""
    descriptions = [stragglers] if isinstance(stragglers, str | Stragglers) else stragglers
    kinds = () if descriptions is None else tuple(map(parse_stragglers, descriptions))
    options = SimulationOptions(kinds, None if failures is None else parse_failures(failures), **others)
    options.check()
    return options
