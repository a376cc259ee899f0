"""Predict a plan's step time, memory and traffic: from short runs if it can run here, else from a performance model."""

from __future__ import annotations

import dataclasses
import os
import time
from typing import TYPE_CHECKING

from manyhands.api.plans.host_plans import (
    fit_plan_to_hosts,
    hide_lone_launcher,
    is_launched,
    measures_hosts,
    restore_host_choices,
)
from manyhands.api.plans.resolve_plan import PlanResolver, load_prediction_cluster
from manyhands.api.tasks.device_guard import run_on_probe
from manyhands.errors import BadInput, UnknownName
from manyhands.training.plan import Plan
from manyhands.training.plan.shares import parse_proportions
from manyhands.training.task import Task, check_is_task

if TYPE_CHECKING:
    from manyhands.planning.cluster import Cluster
    from manyhands.planning.prediction.step_time import Prediction, Source
    from manyhands.planning.prediction.step_time.step import HostAdvice


@run_on_probe
@hide_lone_launcher
def predict(
    task: Task,
    plan: Plan | None = None,
    cluster: Cluster | str | os.PathLike[str] | None = None,
    *,
    compute: Source | None = None,
    memory: bool = True,
    fresh: bool = False,
    data_dir: str | os.PathLike[str] | None = None,
    hosts: bool = False,
) -> Prediction:
    """Predict a plan's step time with its breakdown and an error bar, its memory use, and its traffic on ``cluster``.

        prediction = mh.predict(mh.Task(model="cnn", data="mnist"), mh.Plan(workers=2))
        prediction.summary.step_s.median, prediction.error

    A plan that can run on this machine is run five times for a moment, as `train` would run it; your model stays
    untrained. With ``cluster`` or ``compute``, or if it cannot run here (too little memory, or more workers than both 8
    and the cores), its step is modeled. A large model is built without its weights, and predicted by the roofline with
    any partition (`prediction.large`).

    cluster  name of a ready cluster, or a file; you need not own the machines. Default: this machine
    compute  source of a modeled step's computing time: ``measured`` times the task's own step here, ``operators`` uses
             this machine's tables, ``roofline`` the device's specification. Default: the best that is available
    memory   also predict memory, in parts; a note says by how much a plan does not fit, and what would fit
    fresh    measure a modeled step again; otherwise that is reused for a day. Short runs are never reused
    hosts    under a launcher, measure its hosts and links. All ranks must call this, and get the plan's cost on them
             (``memory`` on rank 0 only). Its ``advice`` compares that with the best single host; if the plan names no
             strategy, compressor, partition or proportions, it also chooses hosts and shares as `search` does

    Raises `BadInput` before anything is measured, and what `train` raises if the first steps fail.
    """
    from manyhands.api.trials import trial_run
    from manyhands.planning.prediction import step_time
    from manyhands.planning.prediction.context import PredictionContext
    from manyhands.planning.prediction.memory.capacity import find_memory_problem, list_gpu_memory_notes
    from manyhands.planning.prediction.step_time.step import extrapolate_runs

    check_is_task(task, "predict")
    if compute is not None and compute not in step_time.SOURCES:
        raise UnknownName("source of the computing time", compute, step_time.SOURCES)
    plan = plan or Plan()
    if measures_hosts(hosts, cluster):
        if compute not in (None, "measured"):
            raise BadInput(
                f"compute={compute} under a launcher: the step is timed on every host. Leave compute out, or write a "
                "cluster file with calibrate and give it as cluster (--cluster)."
            )
        return _predict_on_hosts(task, plan, memory=memory, data_dir=data_dir)
    target, local, notes = load_prediction_cluster(cluster)
    decision = PlanResolver(task, fit_plan_to_hosts(plan, target), None if local else target, starts=False)
    runs_here = compute != "roofline" and (local or target.device.kind == "cpu" or compute is not None)
    decision.build_for_prediction(data_dir, runs_here=runs_here)
    decision.resolved = restore_host_choices(decision.resolved, plan, target, decision.model)
    decision.complete()
    folder = None if data_dir is None else os.fspath(data_dir)
    context = PredictionContext(decision.task, target, decision.model, decision.splits, local, folder)
    start, decided = time.perf_counter(), decision.plan
    memory_needed = step_time.predict_plan_memory(context, decided) if memory else None
    has_room = memory_needed is None or not (
        find_memory_problem(memory_needed, target, decided.workers)
        or list_gpu_memory_notes(context, decided, memory_needed)
    )
    if cluster is None and compute is None and has_room and trial_run.can_run_locally(context, decided):
        estimate = extrapolate_runs(context, decided, trial_run.run_trials(context, decided))
        notes = ()  # nothing is assumed
    else:
        estimate = step_time.predict_step(context, decided, compute=compute, fresh=fresh)
    if cluster is None and is_launched():
        notes += ("all ranks are assumed to be on this machine; with hosts=True they measure their hosts and links",)
    notes = (*notes, *decision.notes, *estimate.notes)
    estimate = dataclasses.replace(estimate, notes=notes, took_s=time.perf_counter() - start)
    return estimate if memory_needed is None else step_time.with_memory(context, estimate, memory_needed)


def _predict_on_hosts(task: Task, plan: Plan, *, memory: bool, data_dir: str | os.PathLike[str] | None) -> Prediction:
    """Predict the plan on the launcher's hosts, and compare it with one machine. Collective."""
    from manyhands.api.search import search
    from manyhands.api.trials.host_survey import HostSurvey, join_hosts
    from manyhands.planning.prediction import step_time
    from manyhands.planning.prediction.hosts.choice import to_local_transport
    from manyhands.planning.prediction.search.ranking import Ranked

    start = time.perf_counter()
    decision = PlanResolver(task, plan, starts=False)
    named = ("strategy", "compress", "mesh", "tensor", "pipeline", "shard")
    is_open = all(getattr(plan, name) == getattr(Plan(), name) for name in named) and not parse_proportions(plan.shares)

    def decide() -> tuple[HostAdvice, Prediction]:
        prediction = survey.predict_requested()
        prediction = dataclasses.replace(prediction, notes=(*decision.notes, *prediction.notes))
        findings = survey.start_findings()
        if is_open:
            survey.estimate_plans(findings, {})
            ranking = findings.ranking("")
            advice = survey.advise(ranking.ranked, ranking.apart)
        else:
            is_exact = prediction.plan.strategy.exact(decision.resolved.setting)
            steady = survey.predict_requested(in_whole_periods=True)
            advice = survey.advise([*findings.entries, Ranked(steady.plan, steady, "exact" if is_exact else "unknown")])
        if memory:
            needed = step_time.predict_plan_memory(survey.context, to_local_transport(prediction.plan))
            prediction = step_time.with_memory(survey.context, prediction, needed)
        return advice, prediction

    with join_hosts("predict", decision.plan) as comm:
        survey = HostSurvey(comm, decision, data_dir)
        survey.measure(search, for_search=is_open)
        advice, prediction = survey.conclude(decide)
    assert prediction is not None
    return dataclasses.replace(prediction, advice=advice, took_s=time.perf_counter() - start)
