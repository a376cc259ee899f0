"""Simulate training by running a strategy's real code in virtual time, on a modeled cluster."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from manyhands._internal.number_checks import MAX_WORKERS, MAX_WORKERS_IN_PROCESS, check_memory, format_integer
from manyhands.api.plans.host_plans import fit_plan_to_hosts, restore_host_choices
from manyhands.api.plans.resolve_plan import PlanResolver, log
from manyhands.api.tasks.device_guard import run_on_probe
from manyhands.api.tasks.metric_checks import format_target_warning, probe_metrics
from manyhands.communication.topology import Mesh
from manyhands.engine.native import stop_native_engine
from manyhands.errors import BadInput
from manyhands.launch import environment
from manyhands.tasks.data.stream import SampleStream
from manyhands.training.logging.trace import check_replaceable
from manyhands.training.plan import Plan
from manyhands.training.plan.partitioning import build_cut
from manyhands.training.task import Task

if TYPE_CHECKING:
    from manyhands.planning.cluster import Cluster
    from manyhands.planning.simulation.faults.failures import Failures
    from manyhands.planning.simulation.faults.stragglers import Stragglers
    from manyhands.planning.simulation.simulator import Simulation

#: The cluster if none is given: servers of 16 cores, as many as the plan needs.
DEFAULT_CLUSTER = "ethernet_10g"
_USE_SIZES = f"Use sizes=True (--sizes) for times and traffic of up to {MAX_WORKERS:,} workers."


@run_on_probe
def simulate(
    task: Task,
    plan: Plan | None = None,
    cluster: Cluster | str | os.PathLike[str] = DEFAULT_CLUSTER,
    *,
    stragglers: Sequence[Stragglers | str] | Stragglers | str | None = None,
    failures: Failures | str | None = None,
    compute_s: float | None = None,
    update_s: float | None = None,
    sizes: bool = False,
    evaluate: str | int = "epoch",
    trace: str | os.PathLike[str] | None = None,
    data_dir: str | os.PathLike[str] | None = None,
    exact: bool = False,
) -> Simulation:
    """Simulate training on a modeled cluster: run all workers in this process, and measure time on a virtual clock.

        result = mh.simulate(mh.Task(data="digits"), mh.Plan(strategy="ssp", workers=64), "ethernet_1g",
                             stragglers="lognormal(sigma=0.3)")
        result.summary.step_s.median, result.history[-1]["test_accuracy"]

    The strategy's own code runs, on real gradients. The result is deterministic: the same seed and the same given costs
    give the same result bit for bit. A live model is copied and keeps its weights; the trained ones are in ``state``.

    cluster     name of a ready cluster, a file or a `Cluster`. If it names hosts, they have all workers by default
    stragglers  what slows down workers' steps (`simulation.faults.stragglers`)
    failures    what interrupts workers (`simulation.faults.failures`)
    compute_s   time of a worker's gradients in a step; by default measured here for a quarter of a second
    update_s    time of a worker's optimizer in a step; likewise
    sizes       tensors have sizes but no values: for thousands of workers, and only for times and traffic. A large
                model is then built without weights, may be partitioned, and computes at the device's peak rates
    trace       a file for Perfetto that shows what each worker did when
    exact       with ``sizes``: simulate every step of every worker, however long that takes (as with ``trace``).
                Otherwise large runs are approximated, and the result's ``approximations`` say how

    Raises `BadInput` before anything is computed, and what training raises.
    """
    from manyhands.planning.cluster import Cluster, load
    from manyhands.planning.prediction.large.layout import is_on_meta
    from manyhands.planning.simulation import simulator

    options = simulator.parse_options(
        stragglers,
        failures,
        compute_s=compute_s,
        update_s=update_s,
        sizes=sizes,
        evaluate=evaluate,
        traced=trace is not None,
        exact=exact,
    )
    if trace is not None:
        check_replaceable(Path(trace))
    target = cluster if isinstance(cluster, Cluster) else load(cluster)
    plan = fit_plan_to_hosts(plan or Plan(), target)
    if not sizes:
        _check_worker_count(plan)
    decision = PlanResolver(task, plan, target)
    if sizes:
        is_timed = compute_s is None and target.device.kind == "cpu" and not build_cut(decision.plan).is_partitioned
        decision.build_for_prediction(data_dir, runs_here=is_timed)
    else:
        decision.build(data_dir)
        _check_replica_memory(decision)
    task, splits = decision.task, decision.splits
    if isinstance(splits.train, SampleStream) and not sizes:
        raise BadInput(
            f"simulate with data {splits.name}, a stream: virtual workers read samples by number. Use a data set with "
            "numbered samples, or sizes=True (--sizes) if times and traffic are enough."
        )
    decision.resolved = restore_host_choices(decision.resolved, plan, target, decision.model, engine=False)
    decision.complete(simulated=not is_on_meta(decision.model))
    needs_metrics = not sizes and (task.metrics is not None or task.target_accuracy is not None)
    ema_note = "" if task.ema is None else "ema: a simulation keeps no average of the weights"
    for note in (
        *decision.notes,
        ema_note,
        format_target_warning(task, probe_metrics(task, decision.model, splits)) if needs_metrics else "",
    ):
        if note:
            log.warning("%s", note)
    if sizes and (task.seconds is not None or task.target_accuracy is not None):
        raise BadInput(
            "sizes with seconds or target_accuracy: a run without values needs a fixed length. Give steps or epochs."
        )
    try:
        if is_on_meta(decision.model):
            from manyhands.planning.prediction.context import PredictionContext
            from manyhands.planning.prediction.large.simulation import simulate_meta_model

            context = PredictionContext(task, target, decision.model, splits, here=False)
            simulation = simulate_meta_model(context, decision.plan, options)
        else:
            simulation = simulator.run_simulation(task, decision.plan, target, options, decision.model, splits)
    finally:
        stop_native_engine(decision.model)
    if trace is not None:
        assert simulation.trace is not None
        simulation.trace.write(Path(trace))
    return simulation


def _check_worker_count(plan: Plan) -> None:
    workers = plan.mesh.size if plan.workers is None and isinstance(plan.mesh, Mesh) else plan.workers
    if isinstance(workers, int) and workers > MAX_WORKERS_IN_PROCESS:
        raise BadInput(
            f"simulate with workers={format_integer(workers)}: with values every worker computes in this process, and "
            f"the limit is {MAX_WORKERS_IN_PROCESS:,}. {_USE_SIZES}"
        )


def _check_replica_memory(decision: PlanResolver) -> None:
    workers = decision.plan.workers
    size_B = workers * sum(p.numel() * p.element_size() for p in decision.model.parameters())
    what = f"simulate with values: the parameters of {workers:,} workers"
    check_memory(what, size_B, _USE_SIZES, memory_B=environment.get_memory_B())
