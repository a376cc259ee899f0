"""Resolve every option of a plan without starting it (`manyhands plan`)."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from manyhands._internal.number_checks import MAX_WORKERS_ONE_BY_ONE
from manyhands.api.plans.resolve_plan import PlanResolver
from manyhands.api.tasks.device_guard import run_on_probe
from manyhands.errors import BadInput
from manyhands.training.plan import Plan
from manyhands.training.task import Task

if TYPE_CHECKING:
    from manyhands.training.outline import Outline


@run_on_probe
def outline_plan(task: Task, plan: Plan | None = None, *, data_dir: str | os.PathLike[str] | None = None) -> Outline:
    """Resolve every ``auto`` option of a plan, and return the plan with each worker's memory use and traffic.

    Nothing is started, except that ``compress=auto`` tries the transport for a moment with real workers. A large
    model is built without its weights.

    mh.api.outlined(mh.Task(model="cnn"), mh.Plan(mesh="pipeline=2")).parts[0].cut_B
    """
    from manyhands.planning.prediction.large.layout import PlanLayout, is_on_meta
    from manyhands.training.outline import build_outline

    decision = PlanResolver(task, plan or Plan(), starts=False)
    if decision.plan.workers > MAX_WORKERS_ONE_BY_ONE:
        raise BadInput(
            f"an outline of {decision.plan.workers:,} workers: it lists each of them, and the limit is "
            f"{MAX_WORKERS_ONE_BY_ONE:,}. Use a shorter data axis; replicas are identical."
        )
    decision.build_for_prediction(data_dir, runs_here=False)
    decision.complete()
    task, plan, model, splits = decision.task, decision.plan, decision.model, decision.splits
    held = PlanLayout(task, plan, model, splits).outline_ranks(range(plan.workers)) if is_on_meta(model) else None
    return build_outline(task, plan, decision.notes, model, splits, held=held)
