"""Search: rank many plans, and find how many workers are worth it."""

from __future__ import annotations

import dataclasses
import functools
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from manyhands.communication import futex
from manyhands.contract import Strategy
from manyhands.errors import BadInput, ManyhandsError, UnknownName
from manyhands.plan import Decided, Plan, Resolved, resolve
from manyhands.plan.engines import AUTO, EAGER
from manyhands.plan.shares import check_equal
from manyhands.task import Task
from manyhands.training import environment
from manyhands.training.model_division import rehearsed
from manyhands.verbs.borrowing import borrowing
from manyhands.verbs.building import built, with_its_batches
from manyhands.verbs.deciding import facts, log, priced_machine, with_engine
from manyhands.verbs.train import train

if TYPE_CHECKING:
    from manyhands.cluster import Cluster
    from manyhands.costs.prediction import Source
    from manyhands.costs.search.ranker import Samples
    from manyhands.costs.search.ranking import Ranking

#: Seconds of training for each measured plan in a round, and the number of rounds over all plans.
BRIEF_S, ROUNDS = 0.7, 3


@borrowing
def search(
    task: Task,
    cluster: Cluster | str | os.PathLike[str] | None = None,
    *,
    workers: Sequence[int] | None = None,
    strategies: Sequence[str | Strategy] | None = None,
    compressors: Sequence[str] | None = None,
    threads: Sequence[int] | None = None,
    meshes: Sequence[str] | None = None,
    micro_batches: Sequence[int] | None = None,
    recompute: Sequence[bool] | None = None,
    plan: Plan | None = None,
    measure: int = 0,
    limit: int = 1000,
    price_per_worker_hour: float | None = None,
    study: Samples | None = None,
    compute: Source | None = None,
    fresh: bool = False,
    data_dir: str | os.PathLike[str] | None = None,
) -> Ranking:
    """Rank the plans for ``task`` on ``cluster`` (default: this machine), and find how many workers are worth it.

        ranking = mh.search(mh.Task(model="cnn", data="mnist"))
        ranking.choice.plan, ranking.ties, ranking.worth.knee.workers

    Candidates are all combinations of the lists, each of which has a default (`costs.search.space`). Plans that cannot
    work or do not fit into memory are in ``refused`` with the reason. The others are ranked by the predicted time of an
    epoch.

    plan     options that all plans have in common
    limit    the largest number of plans
    measure  run this many of the best plans for a few seconds each on this machine, and order them by the time measured
    study    samples that each strategy needs to reach the target (strategy → workers → samples,
             `studies.samples_to_target`); plans are then ranked by the time to the target
    fresh    measure steps of the task again, a quarter of a second each; otherwise measurements are reused for a day

    Raises `BadInput` before anything is measured; one plan that cannot work raises nothing.
    """
    from manyhands.costs import engine_choice, prediction
    from manyhands.costs.given import Given
    from manyhands.costs.search import costs, ranker, space

    check_equal(plan)
    if compute is not None and compute not in prediction.SOURCES:
        raise UnknownName("source of the computing time", compute, prediction.SOURCES)
    if environment.launched() is not None:
        raise BadInput(
            "search under a launcher: one process considers any number of workers. Start it without a launcher."
        )
    target, local, assumptions = priced_machine(cluster)
    notes = list(assumptions)
    ranker.check(
        measure=measure, limit=limit, price=price_per_worker_hour, here=local, cluster=target.name, study=study
    )
    lists = space.check(
        workers=workers,
        threads=threads,
        strategies=strategies,
        meshes=meshes,
        compressors=compressors,
        micro_batches=micro_batches,
        recompute=recompute,
    )
    base = plan or Plan()
    plans = space.asked(lists, target, here=local, cores=futex.cores(), most=task.batch_size, base=base, limit=limit)
    data_folder = None if data_dir is None else Path(data_dir)
    facts_for = functools.lru_cache(maxsize=None)(lambda nodes: facts(task, nodes=nodes))
    facts_for(None)  # refuses what is wrong with the task itself
    model, splits = built(task, data_folder)
    task = with_its_batches(task, splits)
    if base.engine not in (AUTO, EAGER):
        engine_choice.check(task, base, model, splits)

    engine_of_threads: dict[int, str] = {}

    def decide(asked: Plan) -> Resolved:
        resolved = resolve(asked, facts_for(None if local else target.nodes_for(asked.workers or 1)))
        if resolved.plan.engine == AUTO:  # a trial for each share of the batch would take longer than the search
            threads = resolved.plan.threads
            if threads not in engine_of_threads:
                trial = with_engine(task, resolved, model, splits)
                engine_of_threads[threads] = trial.plan.engine
                notes.extend(trial.notes[len(resolved.notes) :])
            plan = dataclasses.replace(resolved.plan, engine=engine_of_threads[threads])
            return dataclasses.replace(resolved, plan=plan)
        return resolved

    folder = None if data_folder is None else str(data_folder)
    pricer = costs.Costs(Given(task, target, model, splits, local, folder), compute=compute, fresh=fresh)
    ranking = ranker.search(
        plans,
        decide,
        pricer,
        rehearse=lambda resolved: rehearsed(resolved, model, task, splits.train),
        cluster=target.name,
        samples=study,
        price_per_worker_hour=price_per_worker_hour,
        notes=notes,
        here=local,
    )
    return ranker.measured(ranking, functools.partial(_run_briefly, task, folder), measure) if measure else ranking


def _run_briefly(task: Task, data_dir: str | None, plans: Mapping[Decided, float]) -> dict[Decided, list[float]]:
    """Train briefly by each plan, given its predicted step time; return its measured step times, one for each run."""
    measured_s: dict[Decided, list[float]] = {plan: [] for plan in plans}
    for _ in range(ROUNDS):
        for plan, step_s in plans.items():
            steps = max(20, min(round(BRIEF_S / step_s), 20_000))
            brief = dataclasses.replace(task, epochs=None, steps=steps, seconds=None, target_accuracy=None)
            try:
                summary = train(brief, plan, evaluate="never", progress=False, data_dir=data_dir).summary
            except ManyhandsError as e:
                log.warning("%s could not be measured: %s", plan, e)
                continue
            if summary is not None and summary.samples_per_s:
                measured_s[plan].append(task.batch_size / summary.samples_per_s)
    return {plan: times for plan, times in measured_s.items() if times}
