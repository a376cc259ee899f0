"""Simulate how the time and money needed to train a model change as the number of workers grows."""

from __future__ import annotations

import itertools
import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from manyhands._internal.number_checks import MAX_WORKERS, is_int_at_least, is_positive
from manyhands.api.plans.resolve_plan import PlanResolver
from manyhands.api.predict import predict
from manyhands.api.simulate import DEFAULT_CLUSTER, simulate
from manyhands.api.tasks.device_guard import run_on_probe
from manyhands.errors import BadInput
from manyhands.parallel.interfaces import Strategy
from manyhands.planning.simulation.scaling import (
    Scaling,
    ScalingCurve,
    ScalingPoint,
    compute_steps_to_result,
    list_doublings,
)
from manyhands.tasks.optim import optimizers
from manyhands.training.plan import Plan, ResolvedPlan, parse_strategy
from manyhands.training.plan.engines import EAGER
from manyhands.training.plan.shares import check_equal_shares
from manyhands.training.task import Task, format_spec

if TYPE_CHECKING:
    from manyhands.planning.cluster import Cluster
    from manyhands.planning.simulation.faults.failures import Failures
    from manyhands.planning.simulation.faults.stragglers import Stragglers
    from manyhands.planning.simulation.simulator import SimulationOptions
    from manyhands.planning.simulation.sized.run import SizedRun

#: The largest worker count in the default sweep.
DEFAULT_MAX_WORKERS = 2**17
#: How often the run that looks for a target accuracy is evaluated, if it takes its full length.
TARGET_EVALUATIONS = 100


@run_on_probe
def scale(
    task: Task,
    plan: Plan | None = None,
    cluster: Cluster | str | os.PathLike[str] = DEFAULT_CLUSTER,
    *,
    workers: Sequence[int] | None = None,
    strategies: Sequence[Strategy | str] | str | None = None,
    grow_batch: bool = False,
    critical_batch: float | None = None,
    price_per_worker_hour: float | None = None,
    stragglers: Sequence[Stragglers | str] | Stragglers | str | None = None,
    failures: Failures | str | None = None,
    compute_s: float | None = None,
    update_s: float | None = None,
    data_dir: str | os.PathLike[str] | None = None,
    progress: Callable[[str], None] | None = None,
) -> Scaling:
    """Estimate how long each number of workers takes to train as far as one worker does with ``task``.

    The runs are simulated with tensor sizes only, without values.

        result = mh.scale(mh.Task(data="digits", steps=10_000), grow_batch=True, critical_batch=4096)
        result.curves[0].knee.workers

    If the task has a target accuracy, one worker really trains to it first, to count the steps.

    workers         by default powers of two, as far as cluster, batch and steps allow
    strategies      by default the plan's
    grow_batch      every worker gets the task's batch; otherwise they divide it
    critical_batch  the global batch that needs twice the samples of a very small one (`simulation.scaling`)
    compute_s       time of one worker's gradients for the task's batch; by default from `predict` for the cluster
    progress        called with a line of text before each simulation

    The others are as in `simulate`; failures count with their expected time. A run that cannot work is listed with its
    reason; if none can, the first reason is raised as `BadInput`.
    """
    from manyhands.planning.cluster import Cluster, load
    from manyhands.planning.simulation.simulator import parse_options

    _check_arguments(task, workers, critical_batch=critical_batch, price=price_per_worker_hour, compute_s=compute_s)
    if critical_batch is not None and not grow_batch:
        raise BadInput(
            f"critical_batch={critical_batch:g} with a fixed global batch: it matters only if the batch grows with the "
            "workers. Use --batch-per-worker (grow_batch=True), or leave it out."
        )
    options = parse_options(stragglers, failures, compute_s=compute_s, update_s=update_s)
    plan = plan or Plan()
    chosen = [
        parse_strategy(s) for s in ([strategies] if isinstance(strategies, str) else strategies or [plan.strategy])
    ]
    target = cluster if isinstance(cluster, Cluster) else load(cluster)
    check_equal_shares(plan)
    if target.hosts:
        raise BadInput(
            f"scale on cluster {target.name}: it adds nodes that are all alike. Delete [hosts] from the file, or "
            "compare its hosts with search --cluster."
        )
    alone = PlanResolver(task, Plan(workers=1, precision=plan.precision, engine=EAGER), target)
    alone.build(data_dir)
    _check_plans(alone.task, plan, chosen, workers, target, grow_batch=grow_batch)
    first = _build_baseline_run(alone, target, options, data_dir)
    runs = _ScalingRuns(alone, first, target, options, grow_batch, critical_batch, price_per_worker_hour)
    curves, rejected = [], []
    for strategy in dict.fromkeys(chosen):
        sizes = []
        for count in runs.list_worker_counts() if workers is None else sorted(set(workers)):
            if progress is not None:
                progress(f"simulating {strategy} with workers={count}")
            try:
                sizes.append(runs.simulate_plan(replace(plan, strategy=strategy, workers=count, engine=EAGER)))
            except BadInput as error:
                rejected.append((str(strategy), count, str(error)))
        if sizes:
            curves.append(ScalingCurve(tuple(sizes), str(strategy)))
    if not curves:
        raise BadInput(rejected[0][2])
    title = f"{format_spec(task.model)} on {alone.splits.name}, on {target.name}"
    return Scaling(title, tuple(curves), tuple(runs.describe_assumptions()), tuple(rejected))


def _check_arguments(task: Task, workers: Sequence[int] | None, **positive: float | None) -> None:
    listed = (
        isinstance(workers, Sequence) and workers and all(is_int_at_least(n, 1) and n <= MAX_WORKERS for n in workers)
    )
    if workers is not None and not listed:
        raise BadInput(f"workers={workers!r}: it is a list of integers from 1 to {MAX_WORKERS:,}, e.g. 1,8,64.")
    for name, value in positive.items():
        if value is not None and not is_positive(value):
            raise BadInput(f"{name}={value!r}: it must be a number above 0. Give one, or leave it out.")
    if task.seconds is not None:
        raise BadInput("scale with seconds: the time is what it computes. Give steps, epochs or target_accuracy.")


def _check_plans(
    task: Task, plan: Plan, chosen: list[Strategy], workers: Sequence[int] | None, cluster: Cluster, *, grow_batch: bool
) -> None:
    """Raise the first error if no plan can run, before one worker is timed or trained."""
    from manyhands.planning.simulation.costs.exchange import ExchangeCosts
    from manyhands.planning.simulation.simulator import check_whole_replicas

    errors = []
    for strategy, count in itertools.product(chosen, sorted(workers or list_doublings(1, DEFAULT_MAX_WORKERS))):
        grown = replace(task, batch_size=task.batch_size * (count if grow_batch else 1))
        try:
            check_whole_replicas(
                PlanResolver(grown, replace(plan, strategy=strategy, workers=count, engine=EAGER), cluster).plan
            )
            ExchangeCosts(cluster, count)  # rejects a cluster that lacks a link
        except BadInput as error:
            errors.append(error)
        else:
            return
    raise errors[0]


def _build_baseline_run(
    alone: PlanResolver, cluster: Cluster, options: SimulationOptions, data_dir: str | os.PathLike[str] | None
) -> SizedRun:
    """Build the simulated single-worker run whose training progress the runs with more workers have to match."""
    from manyhands.planning.simulation.costs.compute import ComputeCost
    from manyhands.planning.simulation.replica import describe_flat_buffers
    from manyhands.planning.simulation.simulator import build_sized_run

    task, batch = alone.task, alone.task.batch_size
    optimizer = optimizers.build(task.optimizer, alone.model)
    buffer_specs = describe_flat_buffers(alone.model, optimizer)
    compute_s, update_s = options.compute_s, options.update_s or 0.0
    if compute_s is None:
        one_step = replace(task, epochs=None, steps=1, target_accuracy=None)
        parts = predict(one_step, alone.asked, cluster, data_dir=data_dir).summary.step_parts_s
        assert parts is not None
        compute_s, update_s, batch = parts.compute, parts.update, min(batch, len(alone.splits.train))
    cost = ComputeCost(compute_s, update_s, batch, sum(piece.numel for piece in buffer_specs))
    run = build_sized_run(task, alone.plan, cluster, alone.splits, buffer_specs, optimizer, cost, shares_memory=True)
    if task.target_accuracy is None:
        return run
    every = max(1, run.count_steps_and_samples()[0] // TARGET_EVALUATIONS)
    trained = simulate(task, alone.asked, cluster, compute_s=compute_s, evaluate=every, data_dir=data_dir).summary
    if (trained.test_accuracy or 0.0) < task.target_accuracy:
        raise BadInput(
            f"target_accuracy={task.target_accuracy}: one worker must reach it, but had "
            f"{trained.test_accuracy or 0:.3f} after {trained.steps:,} steps. Train for longer, or lower the target."
        )
    return run.truncate(trained.steps)


@dataclass(frozen=True)
class _ScalingRuns:
    """Simulates the runs of a sweep over worker counts, deriving each from the single-worker baseline run ``first``."""

    alone: PlanResolver
    first: SizedRun
    cluster: Cluster
    options: SimulationOptions
    grow_batch: bool
    critical_batch: float | None
    price: float | None

    def list_worker_counts(self) -> tuple[int, ...]:
        """List the default worker counts: powers of two, up to one sample per worker or the whole run in one batch."""
        useful = self.first.count_steps_and_samples()[0] if self.grow_batch else self.first.batch_size
        max_workers = min(useful, self.cluster.devices or DEFAULT_MAX_WORKERS, DEFAULT_MAX_WORKERS)
        return tuple(count for count in list_doublings(1, max_workers) if count.bit_count() == 1)

    def simulate_plan(self, plan: Plan) -> ScalingPoint:
        """Simulate one plan, and return the time and money it needs to match the single-worker baseline."""
        from manyhands.planning.simulation.faults.failures import compute_expected_timeline
        from manyhands.planning.simulation.faults.stragglers import Delays
        from manyhands.planning.simulation.sized import large

        first, workers, failures = self.first, plan.workers or 1, self.options.failures
        batch = first.batch_size * (workers if self.grow_batch else 1)
        steps = compute_steps_to_result(
            batch, first.batch_size, first.count_steps_and_samples()[0], self.critical_batch
        )
        run = replace(
            first.truncate(steps),
            strategy=self._resolve_plan(plan, batch).strategy,
            workers=workers,
            samples=batch if self.grow_batch else first.samples,
            batch_size=batch,
            delays=Delays(self.options.stragglers, workers, self.alone.task.seed),
            shares_memory=self.cluster.count_nodes(workers) == 1,
        )
        outcome = large.run(run, self.cluster)
        work_s = max(outcome.clocks.last) + large.estimate_final_average_s(run, self.cluster)
        time_s = work_s if failures is None else compute_expected_timeline(work_s, failures, workers).wall_s[-1]
        hours = workers * time_s / 3600
        return ScalingPoint(
            workers=workers,
            sites=self.cluster.count_sites(workers),
            global_batch=batch,
            steps=steps,
            step_s=work_s / steps,
            useful=work_s / time_s,
            time_s=time_s,
            worker_hours=hours,
            money=None if self.price is None else self.price * hours,
            approximations=tuple(outcome.approximations),
        )

    def _resolve_plan(self, plan: Plan, batch: int) -> ResolvedPlan:
        from manyhands.planning.simulation.simulator import check_whole_replicas

        decision = PlanResolver(replace(self.alone.task, batch_size=batch), plan, self.cluster)
        check_whole_replicas(decision.plan)
        decision.model, decision.splits = self.alone.model, self.alone.splits
        decision.complete(simulated=True)
        return decision.plan

    def describe_assumptions(self) -> Iterator[str]:
        """Yield the assumptions behind the estimates, one sentence each."""
        first, options, accuracy = self.first, self.options, self.alone.task.target_accuracy
        result = "what" if accuracy is None else f"an accuracy of {accuracy:g}, which"
        steps, samples = first.count_steps_and_samples()
        batch = f"{'' if self.grow_batch or samples == steps * first.batch_size else 'up to '}{first.batch_size:,}"
        yield f"The result is {result} one worker reaches in {steps:,} step{'s' * (steps > 1)} of {batch} samples."
        if self.critical_batch is not None:
            yield f"Larger batches need more samples, by a critical batch of {self.critical_batch:,.0f}."
        elif self.grow_batch:
            yield "Larger batches need no more samples. This is optimistic: give --critical-batch."
        yield "All strategies are given the same steps; stale, local or compressed updates may need more."
        source = "as predicted for the cluster's device" if options.compute_s is None else "as given"
        yield (
            f"A worker computes {first.cost.samples:,} samples in {first.cost.compute_s:.3g} s, {source}, and fewer in "
            f"proportion. It holds all {first.cost.elements:,} parameters; whether they fit is not checked."
        )
        if first.cost.update_s:
            yield f"An update of all parameters takes {first.cost.update_s:.3g} s."
        if options.stragglers:
            yield f"Workers are late by {', '.join(map(str, options.stragglers))}."
        if failures := options.failures:
            interval = f"after every {failures.every_s:g} s of work" if failures.every_s else "at the best interval"
            yield (
                f"A worker fails about every {failures.mtbf_s:,.0f} s. All then restart in {failures.restart_s:g} s "
                f"from the last checkpoint, which is written {interval} and takes {failures.checkpoint_s:g} s. Times "
                "are means; downtime is the share of checkpoints, restarts and lost work."
            )
        if self.price is not None:
            yield f"A worker costs {self.price:g} an hour; links and servers are free."
