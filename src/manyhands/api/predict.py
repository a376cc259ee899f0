"""Predict a plan's step time, memory and traffic: from short runs if it can run here, else from a performance model."""

from __future__ import annotations

import dataclasses
import os
import time
from typing import TYPE_CHECKING

from manyhands.api.common.device_guard import run_with_modules_on_cpu
from manyhands.api.common.resolve_plan import PlanResolver, load_prediction_cluster
from manyhands.errors import UnknownName
from manyhands.plan import Plan
from manyhands.plan.shares import check_equal_shares
from manyhands.task import Task

if TYPE_CHECKING:
    from manyhands.cluster import Cluster
    from manyhands.prediction.step_time import Prediction, Source


@run_with_modules_on_cpu
def predict(
    task: Task,
    plan: Plan | None = None,
    cluster: Cluster | str | os.PathLike[str] | None = None,
    *,
    compute: Source | None = None,
    memory: bool = True,
    fresh: bool = False,
    data_dir: str | os.PathLike[str] | None = None,
) -> Prediction:
    """Predict a plan's step time with its breakdown and an error bar, its memory use, and its traffic on ``cluster``.

        prediction = mh.predict(mh.Task(model="cnn", data="mnist"), mh.Plan(workers=2))
        prediction.summary.step_s.median, prediction.error

    A plan that can run on this machine is run five times for a moment, as `train` would run it; your model stays
    untrained. With ``cluster`` or ``compute``, or if it cannot run here, its step is modeled. A large model is
    built without its weights, and predicted by the roofline with any partition (`prediction.large`).

    cluster  name of a ready cluster, or a file; you need not own the machines. Default: this machine
    compute  source of a modeled step's computing time: ``measured`` times the task's own step here, ``operators`` uses
             this machine's tables, ``roofline`` the device's specification. Default: the best that is available
    memory   also predict memory, in parts; a note says by how much a plan does not fit, and what would fit
    fresh    measure a modeled step again; otherwise that is reused for a day. Short runs are never reused

    Raises `BadInput` before anything is measured, and what `train` raises if the first steps fail.
    """
    from manyhands.api.common import trial_run
    from manyhands.prediction import step_time
    from manyhands.prediction.context import PredictionContext
    from manyhands.prediction.memory.capacity import find_memory_problem
    from manyhands.prediction.memory.gpu import list_gpu_memory_notes
    from manyhands.prediction.step_time.extrapolation import extrapolate_runs

    check_equal_shares(plan)
    if compute is not None and compute not in step_time.SOURCES:
        raise UnknownName("source of the computing time", compute, step_time.SOURCES)
    target, local, notes = load_prediction_cluster(cluster)
    decision = PlanResolver(task, plan or Plan(), None if local else target, starts=False)
    runs_here = compute != "roofline" and (local or target.device.kind == "cpu" or compute is not None)
    decision.build_for_prediction(data_dir, runs_here=runs_here)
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
    notes = (*notes, *decision.notes, *estimate.notes)
    estimate = dataclasses.replace(estimate, notes=notes, took_s=time.perf_counter() - start)
    return estimate if memory_needed is None else step_time.with_memory(context, estimate, memory_needed)
