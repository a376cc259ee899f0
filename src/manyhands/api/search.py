"""Rank many training plans and find how many workers pay off. The search gives a ranking early and then refines it."""

from __future__ import annotations

import dataclasses
import functools
import itertools
import math
import os
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from manyhands._internal.host import cpus
from manyhands.api.plans.host_plans import hide_lone_launcher, measures_hosts, restore_host_choices
from manyhands.api.plans.loader_processes import resolve_fetchers
from manyhands.api.plans.model_size import build_for_prediction, explain_slower_engine, make_too_large_error
from manyhands.api.plans.resolve_plan import PlanResolver, collect_plan_environment, load_prediction_cluster
from manyhands.api.tasks.device_guard import run_on_probe
from manyhands.api.tasks.metric_checks import add_best_metric, probe_metrics
from manyhands.api.tasks.recipes import apply_recipe
from manyhands.api.tasks.user_objects import adopt_loader_batch_size
from manyhands.communication import get_transport
from manyhands.communication.topology import Mesh
from manyhands.errors import BadInput, UnknownName
from manyhands.launch import environment
from manyhands.launch.groups import fork_server
from manyhands.launch.interruption import Terminated
from manyhands.parallel.interfaces import Strategy
from manyhands.tasks.data.stream import SampleStream
from manyhands.tasks.models import metric_functions, metrics
from manyhands.tasks.models.pretrained import get_notes
from manyhands.training.evaluation.best import BUILTIN_METRICS, is_higher_better
from manyhands.training.plan import Plan, PlanResolution, resolve
from manyhands.training.plan.engines import AUTO, EAGER
from manyhands.training.plan.placement import MIN_SAMPLES_PER_WORKER
from manyhands.training.sampling.sample_mixing import find_mixing
from manyhands.training.task import Task

if TYPE_CHECKING:
    from manyhands.planning.cluster import Cluster
    from manyhands.planning.prediction.context import PredictionContext
    from manyhands.planning.prediction.search.findings import SamplesToTarget
    from manyhands.planning.prediction.search.ranking import Ranking
    from manyhands.planning.prediction.step_time import Source
    from manyhands.planning.prediction.step_time.step import HostAdvice
    from manyhands.planning.simulation.scaling import MetricTarget

#: The default time of a search that runs plans or lets them learn. With the start of Python it stays under a minute.
DEFAULT_SEARCH_S = 50.0
#: A search checks at most this often whether its answer has changed; sorting a thousand plans takes milliseconds.
ANSWER_EVERY_S = 0.05
_HURRIED_NOTE = "the time was too short for all of the search; more seconds (--time-limit) may find a better plan"


@run_on_probe
@hide_lone_launcher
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
    study: SamplesToTarget | None = None,
    compute: Source | None = None,
    fresh: bool = False,
    data_dir: str | os.PathLike[str] | None = None,
    seconds: float | None = None,
    target: str | None = None,
    on_answer: Callable[[Ranking], None] | None = None,
    hosts: bool = False,
) -> Ranking:
    """Rank the plans for ``task`` on ``cluster`` (default: this machine), and find how many workers are worth it.

        ranking = mh.search(mh.Task(model="cnn", data="mnist"), target="accuracy=0.97")
        ranking.choice.plan, ranking.ties, ranking.worth.knee.workers

    Candidates are all combinations of the lists, each of which has a default (`prediction.search.space`). Plans that
    cannot work or do not fit into memory are in ``refused`` with the reason. The others are ranked by the time of an
    epoch. On this machine they are run for a moment, the fastest several times; with ``cluster`` or ``compute`` they
    are modeled. Your model stays untrained. Ctrl-C returns the answer so far, with ``interrupted`` set. A large model
    is built without its weights, and has other defaults (`prediction.large.search`).

    seconds    how long the search may take (default: 50, or no limit if plans are only modeled); it may end earlier
    target     rank by the time to a result on the test set: ``accuracy=0.97``, ``loss=0.3`` or a metric; by default the
               task's ``target_accuracy``. The samples that each strategy needs are simulated on your data
    on_answer  called with the first answer, and whenever another plan takes the lead
    plan       options that all plans have in common
    limit      the largest number of plans
    measure    run this many of the best plans three times at least
    study      samples to a target as measured by a study (`studies.analysis.target_samples.samples_to_target`)
    fresh      measure the steps of a model again; otherwise they are reused for a day. Runs are never reused
    hosts      under a launcher, measure its hosts and links; all ranks must call this. Each host's best plan of its
               own is run, and ``strategies`` and ``compressors`` are modeled on the best hosts for each, with shares
               by speed. One worker per host is tried too; nothing else varies across hosts. All ranks get the
               ``advice``, and rank 0 the ranked plans

    Raises `BadInput` before anything is measured; one plan that cannot work raises nothing.
    """
    from manyhands.api.trials.search_stages import SearchStages
    from manyhands.planning.prediction import step_time
    from manyhands.planning.prediction.auto import engine_choice
    from manyhands.planning.prediction.context import PredictionContext
    from manyhands.planning.prediction.large.layout import is_on_meta
    from manyhands.planning.prediction.large.search import MetaPlanCosts
    from manyhands.planning.prediction.large.step import META_NOTE
    from manyhands.planning.prediction.search import costs, ranker, space
    from manyhands.planning.prediction.search.findings import SearchState
    from manyhands.planning.prediction.search.target import parse_target

    start = time.monotonic()
    if compute is not None and compute not in step_time.SOURCES:
        raise UnknownName("source of the computing time", compute, step_time.SOURCES)
    if environment.detect_launcher() is not None and not measures_hosts(hosts, cluster):
        raise BadInput(
            "search under a launcher: one process considers any number of workers. Start it without a launcher, or "
            "measure the launcher's hosts: without a cluster, and in Python with hosts=True on all ranks."
        )
    machine, local, assumptions = load_prediction_cluster(cluster)
    ranker.check_search_options(
        measure=measure,
        limit=limit,
        price=price_per_worker_hour,
        here=local,
        cluster=machine.name,
        study=study,
        seconds=seconds,
        target=target,
    )
    goal = None if target is None else parse_target(target)
    lists = space.parse_search_lists(
        workers=workers,
        threads=threads,
        strategies=strategies,
        meshes=meshes,
        compressors=compressors,
        micro_batches=micro_batches,
        recompute=recompute,
    )
    base, by_runs = plan or Plan(), cluster is None and compute is None
    if measures_hosts(hosts, cluster):
        unusable = {"measure": measure, "compute": compute, "price_per_worker_hour": price_per_worker_hour}
        _check_host_options([*lists, *(name for name, value in unusable.items() if value)])
        deadline = start + (seconds or DEFAULT_SEARCH_S)
        ranking = _search_hosts(task, base, lists, goal, study=study, data_dir=data_dir, deadline=deadline)
        ranking = dataclasses.replace(ranking, took_s=time.monotonic() - start)
        if on_answer is not None and ranking.choice is not None:
            on_answer(ranking)
        return ranking
    plans = space.list_plans(
        lists, machine, here=local, cores=cpus.count_usable_cores(), most=task.batch_size, base=base, limit=limit
    )
    collect_plan_environment(task)  # rejects an invalid task
    forks = base.transport == AUTO or get_transport(base.transport).uses_fork_server()
    if by_runs and forks and any(each.workers != 1 for each in plans):
        fork_server.start()  # in parallel to what this process does first
    is_timed = compute != "roofline" and (local or machine.device.kind == "cpu" or compute is not None)
    runs_here = is_timed or measure > 0 or goal is not None or (study is None and task.target_accuracy is not None)
    model, splits = build_for_prediction(task, base, None if data_dir is None else Path(data_dir), runs_here=runs_here)
    is_large = is_on_meta(model)
    if is_large and (measure or goal is not None):
        raise make_too_large_error(task, model, "measure" if measure else f"target {goal}", "Leave it out.")
    by_runs = by_runs and not is_large
    task = adopt_loader_batch_size(task.with_default_loss(splits.loss), splits)
    task, recipe_notes = apply_recipe(task, model, splits)
    if base.engine not in (AUTO, EAGER):
        engine_choice.check_engine(task, base, model, splits)
    context = PredictionContext(task, machine, model, splits, local, None if data_dir is None else os.fspath(data_dir))
    notes = [*get_notes(model), *recipe_notes]
    context, goal = _choose_target(context, goal, notes, from_task=study is None and not is_large)
    findings, estimator = SearchState(study), costs.ModeledPlanCosts(context, compute=compute, fresh=fresh)
    if is_large:
        estimator = MetaPlanCosts(context, compute=compute)
        plans = estimator.list_plans(lists, base=base, cores=cpus.count_usable_cores(), limit=limit)
        notes.append(META_NOTE)
    if local:
        plans = _keep_faithful_plans(plans, context, lists, notes)
    findings.decide(plans, _make_resolver(context, notes, by_runs=by_runs, runs=by_runs or measure > 0))
    # A model's work has its own limits.
    seconds = seconds or (DEFAULT_SEARCH_S if by_runs or goal is not None else math.inf)
    stages = SearchStages(context, findings, estimator, start + seconds, any_engine=by_runs and base.engine == AUTO)

    def answer(not_reached: str) -> Ranking:
        ranking = findings.ranking(machine.name, not_reached)
        assumed = assumptions if any(entry.timed is None for entry in findings.entries) else ()
        return dataclasses.replace(
            ranking,
            price_per_worker_hour=price_per_worker_hour,
            notes=(*assumed, *notes, *stages.notes),
            took_s=time.monotonic() - start,
            measuring_s=stages.running_s + estimator.measuring_s,
            here=local,
            target=str(goal) if goal is not None and ranking.by == "target" else None,
        )

    work = itertools.chain(
        stages.search_by_runs(goal) if by_runs else stages.search_by_model(goal), stages.run_best(measure)
    )
    try:
        _run_and_report(work, lambda: answer("its turn has not come yet."), on_answer)
        if stages.ran_out_of_time:
            notes.append(_HURRIED_NOTE)
        return ranker.add_memory_estimates(
            answer("the search had no time left. Give it more seconds (--time-limit)."), estimator
        )
    except KeyboardInterrupt as e:
        if isinstance(e, Terminated) or not findings.entries:
            raise
        return dataclasses.replace(answer("the search was interrupted."), interrupted=True)


def _keep_faithful_plans(
    plans: list[Plan], context: PredictionContext, named: Collection[str], notes: list[str]
) -> list[Plan]:
    """Leave out plans with idle workers, and those that divide a batch whose samples the model or the loss mixes.

    What the ``named`` options ask for stays, with a note.
    """
    task = context.task
    cause = find_mixing(task, context.model, context.splits.train, samples=min(task.batch_size, MIN_SAMPLES_PER_WORKER))

    def is_kept(plan: Plan) -> bool:
        mesh = plan.mesh if isinstance(plan.mesh, Mesh) else Mesh(data=plan.workers or 1)
        if cause and (plan.micro_batches or 1) > 1 and "micro_batches" not in named:
            return False
        return "workers" in named or (mesh.size == mesh["tensor"] if cause else mesh["data"] <= task.batch_size)

    if cause:
        notes.append(f"{cause}, so plans that divide a batch learn differently. They are tried only if you name them")
    return list(filter(is_kept, plans)) or plans


def _check_host_options(names: Sequence[str]) -> None:
    if unusable := [name for name in names if name not in ("strategies", "compressors")]:
        raise BadInput(
            f"search with {' and '.join(unusable)} under a launcher: it compares strategies and compressors on the "
            "ranks that were started. Leave that out. Other plans can be given to predict, or to search --cluster with "
            "a file from calibrate."
        )


def _search_hosts(
    task: Task,
    base: Plan,
    lists: dict[str, Any],
    goal: MetricTarget | None,
    *,
    study: SamplesToTarget | None,
    data_dir: str | os.PathLike[str] | None,
    deadline: float,
) -> Ranking:
    """Rank one machine and plans on the launcher's hosts; other ranks than 0 get only the advice. Collective."""
    from manyhands.api.trials.host_survey import HostSurvey, join_hosts
    from manyhands.api.trials.search_stages import SearchStages
    from manyhands.planning.prediction.search import costs
    from manyhands.planning.prediction.search.ranking import Ranking, get_sort_key

    decision = PlanResolver(
        task, dataclasses.replace(base, strategy="synchronous", compress=None, mesh=None), starts=False
    )
    notes: list[str] = []
    rankings: list[Ranking] = []

    def decide() -> tuple[HostAdvice, None]:
        findings = survey.start_findings(study)
        survey.estimate_plans(findings, lists)
        stages = SearchStages(context, findings, costs.ModeledPlanCosts(context), deadline, any_engine=False)
        for _ in stages.search_by_model(goal):  # no plan is waiting, so this only simulates learning
            pass
        if stages.ran_out_of_time and goal is not None:
            notes.append(_HURRIED_NOTE)
        ranking = findings.ranking(context.cluster.name)
        target = str(goal) if goal is not None and ranking.by == "target" else None
        advice = survey.advise(
            ranking.ranked, ranking.apart, target or ("the target" if ranking.by == "target" else None)
        )
        ranked = tuple(sorted(ranking.ranked, key=lambda entry: (entry.plan != advice.plan, get_sort_key(entry))))
        rankings.append(dataclasses.replace(ranking, ranked=ranked, target=target, notes=(*notes, *stages.notes)))
        return advice, None

    with join_hosts("search", decision.plan, max(deadline - time.monotonic(), 0.0)) as comm:
        survey = HostSurvey(comm, decision, data_dir)
        notes += decision.notes
        context, goal = _choose_target(survey.context, goal, notes, from_task=study is None)
        survey.measure(search, for_search=True, deadline=deadline)
        context = dataclasses.replace(context, cluster=survey.context.cluster)
        advice, _ = survey.conclude(decide)
    ranking = rankings[0] if rankings else Ranking(context.cluster.name, 0, (), (), ())
    return dataclasses.replace(ranking, advice=advice, here=False, measuring_s=survey.measuring_s)


def _run_and_report(
    work: Iterable[None], answer: Callable[[], Ranking], report: Callable[[Ranking], None] | None
) -> None:
    """Drive the search generator ``work``; call ``report`` with the ranking when its best plan or criterion changes."""
    reported, checked_at = None, -math.inf
    for _ in work:
        if report is None or time.monotonic() < checked_at + ANSWER_EVERY_S:
            continue
        ranking, checked_at = answer(), time.monotonic()
        if ranking.choice is not None and (ranking.choice.plan, ranking.by) != reported:
            reported = ranking.choice.plan, ranking.by
            report(ranking)


def _make_resolver(
    context: PredictionContext, notes: list[str], *, by_runs: bool, runs: bool
) -> Callable[[Plan], PlanResolution]:
    """Return a function that resolves a plan as `train` would.

    ``by_runs``: leave the engine open, since runs will choose it. ``runs``: the plan may be run, so choose its
    fetchers.
    """
    from manyhands.planning.prediction.auto.engine_choice import choose_engine

    task = context.task
    facts_for = functools.cache(lambda nodes: collect_plan_environment(task, nodes=nodes))

    def decide(asked: Plan) -> PlanResolution:
        resolved = resolve(asked, facts_for(None if context.here else context.cluster.count_nodes(asked.workers or 1)))
        resolved = restore_host_choices(resolved, asked, context.cluster, context.model)
        is_open = not by_runs and resolved.plan.engine == AUTO
        if is_open and explain_slower_engine(task, resolved.plan, context.model, context.splits):
            resolved = dataclasses.replace(resolved, plan=dataclasses.replace(resolved.plan, engine=EAGER))
        if runs:
            resolved = resolve_fetchers(resolved, task, context.splits)
        if by_runs or resolved.plan.engine != AUTO:
            return resolved
        choice = choose_engine(context.model)
        if choice.note and choice.note not in notes:
            notes.append(choice.note)
        return dataclasses.replace(resolved, plan=dataclasses.replace(resolved.plan, engine=choice.engine))

    return decide


def _choose_target(
    context: PredictionContext, target: MetricTarget | None, notes: list[str], *, from_task: bool
) -> tuple[PredictionContext, MetricTarget | None]:
    """Check the given target as `_check_target` does; ``from_task``: without one, take the task's, if that works."""
    from manyhands.planning.prediction.search.target import parse_target

    if target is not None:
        return _check_target(context, target)
    if from_task and context.task.target_accuracy is not None:
        try:
            return _check_target(context, parse_target(f"accuracy={context.task.target_accuracy}"))
        except BadInput as e:  # the task may be meant for `train`, where this is no error either
            notes.append(f"plans are ranked by the time of an epoch. {e}")
    return context, None


def _check_target(context: PredictionContext, target: MetricTarget) -> tuple[PredictionContext, MetricTarget]:
    """Add the target's metric to the task and set its direction; raise `BadInput` if it cannot be simulated."""
    task, metric, asked = add_best_metric(context.task, target.figure), target.figure, f"target {target}"
    if isinstance(context.splits.train, SampleStream):
        raise BadInput(
            f"{asked} with data {context.splits.name}, a stream: learning is simulated on numbered samples. Use a data "
            "set that has them, or leave the target out."
        )
    probe = probe_metrics(task, context.model, context.splits)
    values = {"test_loss": 0.0, "test_accuracy": None if probe.no_accuracy_reason else 0.0, **(probe.metrics or {})}
    if probe.no_evaluation_reason or values.get(metric, 0.0) is None:
        reason = probe.no_evaluation_reason or probe.no_accuracy_reason or "its first samples gave none"
        advice = "Give data=(train, test)" if probe.no_evaluation_reason else "Use e.g. target loss=0.3"
        raise BadInput(f"{asked}: it is measured on the test set, and {reason}. {advice}, or leave the target out.")
    if metric not in BUILTIN_METRICS and probe.metrics is not None and metric not in probe.metrics:
        names = dict.fromkeys(("accuracy", "loss", *probe.metrics, *metric_functions))
        raise UnknownName("metric for a target", metric, names, also="Add others with metrics= (--metrics).")
    higher = is_higher_better(metric, metrics.build(task.metrics))
    return dataclasses.replace(context, task=task), dataclasses.replace(target, higher=higher)
