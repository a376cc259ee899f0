"""The stages of a search for the fastest plan; each refines the ranking and gets a share of the remaining time.

    plain        run the first plan of each number of workers and threads, with each engine; race the fastest
    variations   run the other plans once, with the engine that won; model those that cannot run or find no time
    learning     with a target: simulate how many samples each training algorithm needs
    race         run again whatever may still be the fastest (`prediction.search.race`)

For another cluster, or with ``compute``, the first two stages are replaced by a model of every plan. A stage yields
after each unit of work. No unit is interrupted, so a search may take a few steps of one plan longer than its time.
"""

import dataclasses
import itertools
import math
import time
from collections.abc import Iterator, Sequence

from manyhands.api.plans.model_size import explain_slower_engine
from manyhands.api.tasks.user_objects import count_parameters_B
from manyhands.api.trials import trial_run
from manyhands.communication.transports import SINGLE_WORKER
from manyhands.errors import ManyhandsError
from manyhands.launch import environment
from manyhands.planning.prediction.auto import engine_choice
from manyhands.planning.prediction.context import PredictionContext
from manyhands.planning.prediction.search import race, ranker
from manyhands.planning.prediction.search.costs import ModeledPlanCosts, to_plain_plan
from manyhands.planning.prediction.search.findings import SearchState
from manyhands.planning.prediction.search.ranking import Ranked, get_sort_key
from manyhands.planning.prediction.search.target import LearningRun
from manyhands.planning.prediction.step_time.step import ShortRun, extrapolate_runs
from manyhands.planning.simulation.scaling import MetricTarget
from manyhands.tasks.data.loaders import random_state
from manyhands.tasks.models import metric_functions
from manyhands.training.evaluation.best import BUILTIN_METRICS, get_metric_value
from manyhands.training.partitioning import fit_partitioning
from manyhands.training.plan import PlanResolution, ResolvedPlan
from manyhands.training.plan.engines import EAGER, find_engine_problems
from manyhands.training.plan.partitioning import build_cut

#: The seconds of steps in a plan's first run, which only has to show whether it is far behind, and in later ones.
FIRST_RUN_S, RUN_S = 0.06, 0.12
#: The engines that are tried beside eager; ``compiled`` would take tens of seconds for each plan.
ENGINES = ("native", "graph")
#: Modeling the plans of one worker and thread count takes about this many seconds plus this many of their steps.
MODELING_S, MODELING_STEPS = 2.0, 40
#: The simulation of a plan's learning stops once the plan has taken this many times as long as the best.
MAX_SLOWDOWN = 2.0
#: Parameter-sized vectors that a simulated worker may hold, including gradients, optimizer and strategy state.
PARAMETER_COPIES_PER_WORKER = 8

SearchWork = Iterator[None]


class SearchStages:
    """Runs the stages of a search for the fastest plan, filling ``findings`` until a `time.monotonic` deadline.

    ``any_engine``: the user has not named an engine, so the search chooses one.
    """

    def __init__(
        self,
        context: PredictionContext,
        findings: SearchState,
        costs: ModeledPlanCosts,
        deadline: float,
        *,
        any_engine: bool,
    ) -> None:
        self._given, self._findings, self._costs, self._deadline = context, findings, costs, deadline
        self._any_engine = any_engine
        self._runs: dict[ResolvedPlan, list[ShortRun]] = {}
        self._refusals: dict[tuple[str, str], str] = {}  # by engine and device
        self._chosen: set[ResolvedPlan] = set()  # plans that have been given their engine
        self._laps: list[race.PlanRun] = []
        self._rounds, self._last_run_s = itertools.count(), 0.0
        self.notes: list[str] = []
        #: The time spent in runs, and whether a stage had no time for all of its work.
        self.running_s, self.ran_out_of_time = 0.0, False

    def search_by_runs(self, target: MetricTarget | None) -> SearchWork:
        """Rank the candidate plans by timing short training runs on this machine; yield after each unit of work."""
        yield from self._run_within_budget(0.5, plain_plans := self._run_base_plans())
        if not any(entry.plan.workers == 1 for entry in self._findings.entries):  # all advice is relative to that
            yield from self._run_within_budget(1.0, itertools.islice(plain_plans, 1))
        yield from self._run_within_budget(0.3, self._race(race.MIN_RUNS))
        share = 0.5 if target is None else 0.25
        yield from self._run_within_budget(share, self._run_variations(by_target=target is not None))
        if self._has_time_to_model(share):
            yield from self._run_within_budget(share, self._model_plans())
        if target is not None:
            yield from self._simulate_learning(target, 0.75)
        yield from self._run_within_budget(1.0, itertools.chain(plain_plans, self._race(race.ENOUGH_RUNS)))
        hurried = self.ran_out_of_time  # what is still open is close, so the answer is good whenever the time ends
        yield from self._run_within_budget(1.0, self._race(race.MAX_RUNS))
        self.ran_out_of_time = hurried

    def search_by_model(self, target: MetricTarget | None) -> SearchWork:
        """Rank the candidate plans with the performance model, for any cluster; yield after each work unit."""
        yield from self._run_within_budget(1.0 if target is None else 0.5, self._model_plans())
        if target is not None:
            yield from self._simulate_learning(target, 1.0)

    def run_best(self, count: int) -> SearchWork:
        """Time the ``count`` best-ranked plans in turn, until each has had `race.MIN_RUNS` short training runs."""
        best = [entry.plan for entry in self._findings.ranked[:count]]

        def rounds() -> SearchWork:
            for runs in range(race.MIN_RUNS):
                left = (entry for entry in self._findings.ranked if entry.plan in best)  # a run may fail
                yield from self._run_round([entry.plan for entry in left if entry.prediction.runs == runs])

        if best:
            yield from self._run_within_budget(1.0, rounds())

    def _compute_stage_deadline(self, share: float) -> float:
        now = time.monotonic()
        return now + share * (self._deadline - now)

    def _run_within_budget(self, share: float, work: SearchWork) -> SearchWork:
        """Advance the generator ``work`` for a fraction of the remaining time, and at least until a first result."""
        end = self._compute_stage_deadline(share)
        while time.monotonic() + self._last_run_s < end or not self._findings.entries:
            try:
                yield next(work)
            except StopIteration:
                return
        self.ran_out_of_time = True

    # -- runs ----------------------------------------------------------------------------------------------------------

    def _run_base_plans(self) -> SearchWork:
        first_by_layout: dict[tuple[int, int], ResolvedPlan] = {}
        for plan in self._list_runnable():
            first_by_layout.setdefault(_get_workers_and_threads(plan), plan)
        # The two ends come first: as many workers as there are cores, and one process with all of them.
        max_workers = max((workers for workers, _ in first_by_layout), default=1)
        layouts = sorted(first_by_layout, key=lambda c: (-c[0] * c[1], c[0] not in (1, max_workers), -c[0]))
        variants = [
            self._queue_per_engine(plan, self._list_engines(plan)) for plan in map(first_by_layout.get, layouts) if plan
        ]
        for plans in itertools.zip_longest(*variants):
            for plan in filter(None, plans):
                if plan in self._findings.waiting:  # a later stage may have taken it while this one paused
                    yield from self._run_first_trial(plan)

    def _run_variations(self, *, by_target: bool) -> SearchWork:
        def priority(plan: ResolvedPlan) -> tuple[bool, float]:
            unranked = not by_target and not plan.strategy.exact(self._findings.waiting[plan].setting)
            fastest = self._find_fastest(plan)
            return unranked, math.inf if fastest is None else fastest.epoch_s

        for plan in sorted(self._list_runnable(), key=priority):
            yield from self._run_first_trial(self._assign_best_engine(plan))

    def _race(self, max_runs: int) -> SearchWork:
        while plans := race.choose_next_round(
            [entry for entry in self._findings.ranked if trial_run.can_run_locally(self._given, entry.plan)], max_runs
        ):
            yield from self._run_round(plans)

    def _run_round(self, plans: Sequence[ResolvedPlan], seconds: float = RUN_S) -> SearchWork:
        number = next(self._rounds)
        for plan in plans:
            self._run(plan, number, seconds)
            yield

    def _run_first_trial(self, plan: ResolvedPlan) -> SearchWork:
        if (ready := ranker.prepare_plan(plan, self._findings, self._costs, self._dry_run)) is not None:
            yield from self._run_round([ready], FIRST_RUN_S)

    def _run(self, plan: ResolvedPlan, round_number: int, seconds: float) -> None:
        """Run a plan briefly, and update the estimates of all plans that have run."""
        start = time.monotonic()
        with self._findings.reject_on_error(plan, "failed"):
            run = trial_run.run_trial(self._given, plan, seconds)
            self._runs.setdefault(plan, []).append(run)
            self._laps.append(race.PlanRun(plan, round_number, run.mean_s))
        self._last_run_s = time.monotonic() - start
        self.running_s += self._last_run_s
        rejected = {each.plan for each in self._findings.refused}
        for each, (step_s, error_bar) in race.fit_step_times(self._laps).items():
            if each not in rejected:
                measured = extrapolate_runs(self._given, each, self._runs[each], step_s)
                self._findings.add(dataclasses.replace(measured, error=error_bar))

    def _list_runnable(self) -> list[ResolvedPlan]:
        return [plan for plan in self._findings.waiting if trial_run.can_run_locally(self._given, plan)]

    def _dry_run(self, resolved: PlanResolution) -> PlanResolution:
        return fit_partitioning(resolved, self._given.model, self._given.task, self._given.splits.train)

    def _find_fastest(self, like: ResolvedPlan) -> Ranked | None:
        """Return the fastest timed plan with the same worker and thread counts as the plan ``like``, or None."""
        matching = (
            entry
            for entry in self._findings.entries
            if entry.timed and _get_workers_and_threads(entry.plan) == _get_workers_and_threads(like)
        )
        return min(matching, key=lambda entry: entry.epoch_s, default=None)

    # -- engines -------------------------------------------------------------------------------------------------------

    def _list_engines(self, plan: ResolvedPlan) -> list[str]:
        """List the engines that support ``plan``, the likely fastest first."""
        if not self._any_engine:
            return [plan.engine]
        if explain_slower_engine(self._given.task, plan, self._given.model, self._given.splits):
            return [EAGER]
        context = self._given
        possible = [name for name in ENGINES if not find_engine_problems(name, plan, plan.mesh, plan.device)]
        for name in possible:
            if (name, plan.device) not in self._refusals:
                refusal = engine_choice.find_engine_problem(
                    name, context.task, context.model, context.splits, plan.device
                )
                self._refusals[name, plan.device] = refusal
        return [*(name for name in possible if not self._refusals[name, plan.device]), EAGER]

    def _queue_per_engine(self, plan: ResolvedPlan, engines: Sequence[str]) -> list[ResolvedPlan]:
        """Queue one copy of the plan per engine."""
        resolved = self._findings.waiting[plan]
        variants = [dataclasses.replace(resolved, plan=dataclasses.replace(plan, engine=engine)) for engine in engines]
        self._findings.replace(plan, *variants)
        self._chosen.update(variant.plan for variant in variants)
        return [variant.plan for variant in variants]

    def _assign_best_engine(self, plan: ResolvedPlan) -> ResolvedPlan:
        if plan in self._chosen:
            return plan
        engines, fastest = self._list_engines(plan), self._find_fastest(plan)
        best = fastest.plan.engine if fastest is not None and fastest.plan.engine in engines else engines[0]
        return self._queue_per_engine(plan, [best])[0]

    # -- models --------------------------------------------------------------------------------------------------------

    def _has_time_to_model(self, share: float) -> bool:
        """Return whether plans are still queued and there is time to estimate them with the performance model."""
        layouts = set(map(_get_workers_and_threads, self._findings.waiting))
        step_s = max((runs[-1].mean_s for runs in self._runs.values()), default=0.0)
        needed_s = len(layouts) * (MODELING_S + MODELING_STEPS * step_s)
        return bool(layouts) and (not self._runs or time.monotonic() + needed_s < self._compute_stage_deadline(share))

    def _model_plans(self) -> SearchWork:
        for plan in list(self._findings.waiting):
            self._assign_best_engine(plan)
        yield from ranker.estimate_plans(self._findings, self._costs, self._dry_run)

    # -- learning ------------------------------------------------------------------------------------------------------

    def _simulate_learning(self, target: MetricTarget, share: float) -> SearchWork:
        """Simulate training to find how many samples each plan needs to reach the target metric.

        One simulation covers all plans that equal single-worker training; the others follow, fastest epoch first.
        """
        end, findings = self._compute_stage_deadline(share), self._findings
        missed = None
        if (exact := next(iter(findings.ranked), None)) is not None:
            alone = dataclasses.replace(exact, plan=to_plain_plan(exact.plan, 1, SINGLE_WORKER))
            curve = LearningRun(target, end)
            try:
                samples = self._simulate_curve(curve, alone)
            except ManyhandsError as e:
                self.notes.append(f"plans are ranked by the time of an epoch, since learning failed: {e}")
                return
            if samples is None:
                self._note_miss(target, curve)
                return
            findings.record_samples_to_target(alone.plan, samples)
            if len(curve.history) == 1:
                self._note_too_easy(target, curve)
            yield
        while unknown := [e for e in findings.entries if e.learning == "unknown" and self._can_simulate(e.plan)]:
            entry, best = min(unknown, key=get_sort_key), findings.ranked[:1]
            limit_s = MAX_SLOWDOWN * get_sort_key(best[0])[0] if best else math.inf
            curve = LearningRun(target, end, limit_s * entry.prediction.summary.samples_per_s)
            with findings.reject_on_error(entry.plan, "failed"):
                samples = self._simulate_curve(curve, entry)
                if samples is None:
                    missed = curve
                if curve.out_of_time:
                    self.ran_out_of_time = True
                    break
                findings.record_samples_to_target(entry.plan, samples)
            yield
        if missed is not None and not findings.ranked:
            self._note_miss(target, missed)

    def _note_miss(self, target: MetricTarget, curve: LearningRun) -> None:
        length = "epochs" if self._given.task.steps is None else "steps"
        lacking = "seconds" if curve.out_of_time else length
        self.notes.append(
            f"{target} is not reached ({curve.outcome}), so times are those of an epoch. Give more {lacking} "
            f"(--{lacking}), or an easier target"
        )

    def _note_too_easy(self, target: MetricTarget, curve: LearningRun) -> None:
        """Note that the target was reached at once, e.g. because a user's error metric counts as better when higher."""
        value, better = get_metric_value(curve.history[0], target.figure), "higher" if target.higher else "lower"
        note = f"{target} is reached after one step ({value:.4g}; {better} counts as better). Give a harder target"
        if target.higher and target.figure not in (*BUILTIN_METRICS, *metric_functions):
            note += ", or set higher_is_better = False on the metric if lower is better"
        self.notes.append(note)

    def _can_simulate(self, plan: ResolvedPlan) -> bool:
        """Return whether every worker holds the whole model, and this process can hold all workers."""
        needed_B = PARAMETER_COPIES_PER_WORKER * plan.workers * count_parameters_B(self._given.model)
        whole = not build_cut(plan).is_partitioned and not plan.strategy.updates_during_passes
        return whole and needed_B <= (environment.get_memory_B() or math.inf) / 2

    def _simulate_curve(self, curve: LearningRun, entry: Ranked) -> float | None:
        """Simulate training with one plan; return the samples needed to reach the target, or None if it is not reached.

        The random generators are restored afterwards. The model needs no restoring: workers get copies.
        """
        with random_state.preserve():
            return curve.simulate(self._given, entry)


def _get_workers_and_threads(plan: ResolvedPlan) -> tuple[int, int]:
    return plan.workers, plan.threads
