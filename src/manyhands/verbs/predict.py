"""Predict what a plan will cost, without running it."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from manyhands.errors import UnknownName
from manyhands.plan import Plan
from manyhands.task import Task
from manyhands.verbs.borrowing import borrowing
from manyhands.verbs.deciding import Decision, priced_machine

if TYPE_CHECKING:
    from manyhands.cluster import Cluster
    from manyhands.costs.prediction import Prediction, Source


@borrowing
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
    """Predict what ``plan`` costs on ``cluster``: step time in parts, memory and bytes, with an error bar.

        guess = mh.predict(mh.Task(model="cnn", data="mnist"), mh.Plan(workers=2))
        guess.summary.step_s.median, guess.error

    cluster  name of a ready cluster, or a file; you need not own the machines. Default: this machine, as `calibrate`
             measured it
    compute  source of the computing time: ``measured`` runs the task's own step here for a quarter of a second,
             ``operators`` uses this machine's tables, ``roofline`` the device's specification. Default: the best that
             is available
    memory   also predict memory, in parts; a note says by how much a plan does not fit, and what would fit
    fresh    measure the task's step again; otherwise a measurement is reused for a day

    Raises `BadInput` before anything is measured.
    """
    from manyhands.costs import prediction
    from manyhands.costs.given import Given

    if compute is not None and compute not in prediction.SOURCES:
        raise UnknownName("source of the computing time", compute, prediction.SOURCES)
    target, local, notes = priced_machine(cluster)
    decision = Decision(task, plan or Plan(), None if local else target)
    decision.build(data_dir)
    decision.complete()
    folder = None if data_dir is None else os.fspath(data_dir)
    given = Given(decision.task, target, decision.model, decision.splits, local, folder)
    notes = (*notes, *decision.notes)
    estimate = prediction.predicted(given, decision.plan, compute=compute, fresh=fresh, notes=notes)
    return prediction.with_memory(given, estimate) if memory else estimate
