"""The stages of a search, each of which improves its answer and gets a share of the time that is left.

    plain        run the first plan of each number of workers and threads, with each engine; race the fastest
    variations   run the other plans once, with the engine that won; model those that cannot run or find no time
    learning     with a target: simulate how many samples each training algorithm needs
    race         run again whatever may still be the fastest (`prediction.search.race`)

For another cluster, or with ``compute``, the first two stages are replaced by a model of every plan. A stage yields
after each unit of work. No unit is interrupted, so a search may take a few steps of one plan longer than its time.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
import time
from collections.abc import Iterator, Sequence

from manyhands.api.common import trial_run
from manyhands.communication.transports import ALONE
from manyhands.data.loaders import random_state
from manyhands.errors import ManyhandsError
from manyhands.launch import environment
from manyhands.models import metric_functions
from manyhands.plan import Decided, Resolved
from manyhands.plan.engines import EAGER, problems_of
from manyhands.plan.partitioning import cut_of
from manyhands.prediction.auto import engine_choice
from manyhands.prediction.context import Given
from manyhands.prediction.search import race, ranker
from manyhands.prediction.search.findings import Findings
from manyhands.prediction.search.memory_filter import plain
from manyhands.prediction.search.ranking import Ranked, key
from manyhands.prediction.search.target import Curve
from manyhands.prediction.step_time.extrapolation import ShortRun, extrapolated
from manyhands.simulation.scaling.target import Target
from manyhands.training.evaluation.best import OWN, figure_in
from manyhands.training.partitioning import rehearsed

#: The seconds of steps in a plan's first run, which only has to show whether it is far behind, and in later ones.
FIRST_RUN_S, RUN_S = 0.06, 0.12
#: The engines that are tried beside eager; ``compiled`` would take tens of seconds for each plan.
ENGINES = ("native", "graph")
#: Modeling the plans of one worker and thread count takes about this many seconds plus this many of their steps.
MODELLING_S, MODELLING_STEPS = 2.0, 40
#: The simulation of a plan's learning stops once the plan has taken this many times as long as the best.
HOPELESS = 2.0
#: Parameter-sized vectors that a simulated worker may hold, including gradients, optimizer and strategy state.
COPIES = 8

Work = Iterator[None]


class Stages:
    """The stages of a search, which fill ``findings`` until ``deadline`` (a `time.monotonic` time).

    ``any_engine``: the user has not named an engine, so the search chooses one.
    """

    def __init__(
        self, context: Given, findings: Findings, pricer: ranker.Pricer, deadline: float, *, any_engine: bool
    ) -> None:
        self._given, self._findings, self._pricer, self._deadline = context, findings, pricer, deadline
        self._any_engine = any_engine
        self._runs: dict[Decided, list[ShortRun]] = {}
        self._refusals: dict[tuple[str, str], str] = {}  # by engine and device
        self._chosen: set[Decided] = set()  # plans that have been given their engine
        self._laps: list[race.Lap] = []
        self._rounds, self._last_run_s = itertools.count(), 0.0
        self.notes: list[str] = []
        #: The time spent in runs, and whether a stage had no time for all of its work.
        self.running_s, self.hurried = 0.0, False

    def by_runs(self, target: Target | None) -> Work:
        """Search by timing short runs on this machine."""
        yield from self._within(0.5, plain_plans := self._plain())
        if not any(entry.plan.workers == 1 for entry in self._findings.entries):  # all advice is relative to that
            yield from self._within(1.0, itertools.islice(plain_plans, 1))
        yield from self._within(0.3, self._race(race.FEWEST_RUNS))
        share = 0.5 if target is None else 0.25
        yield from self._within(share, self._variations(by_target=target is not None))
        if self._modelling_pays(share):
            yield from self._within(share, self._modelled())
        if target is not None:
            yield from self._learning(target, 0.75)
        yield from self._within(1.0, itertools.chain(plain_plans, self._race(race.ENOUGH_RUNS)))
        hurried = self.hurried  # what is still open is close, so the answer is good whenever the time ends
        yield from self._within(1.0, self._race(race.MOST_RUNS))
        self.hurried = hurried

    def by_model(self, target: Target | None) -> Work:
        """Search by modeling every plan, which works for any cluster."""
        yield from self._within(1.0 if target is None else 0.5, self._modelled())
        if target is not None:
            yield from self._learning(target, 1.0)

    def run_best(self, count: int) -> Work:
        """Run the best ``count`` plans in rounds until each has `race.FEWEST_RUNS` runs."""
        best = [entry.plan for entry in self._findings.ranked[:count]]

        def rounds() -> Work:
            for runs in range(race.FEWEST_RUNS):
                left = (entry for entry in self._findings.ranked if entry.plan in best)  # a run may fail
                yield from self._round([entry.plan for entry in left if entry.prediction.runs == runs])

        if best:
            yield from self._within(1.0, rounds())

    def _end_of(self, share: float) -> float:
        now = time.monotonic()
        return now + share * (self._deadline - now)

    def _within(self, share: float, work: Work) -> Work:
        """Do ``work`` for ``share`` of the time that is left, and in any case until there is an answer."""
        end = self._end_of(share)
        while time.monotonic() + self._last_run_s < end or not self._findings.entries:
            try:
                yield next(work)
            except StopIteration:
                return
        self.hurried = True

    # -- runs ----------------------------------------------------------------------------------------------------------

    def _plain(self) -> Work:
        first_by_layout: dict[tuple[int, int], Decided] = {}
        for plan in self._runnable():
            first_by_layout.setdefault(_crowd(plan), plan)
        # The two ends come first: as many workers as there are cores, and one process with all of them.
        max_workers = max((workers for workers, _ in first_by_layout), default=1)
        layouts = sorted(first_by_layout, key=lambda c: (-c[0] * c[1], c[0] not in (1, max_workers), -c[0]))
        variants = [self._with_engines(plan, self._engines(plan)) for plan in map(first_by_layout.get, layouts) if plan]
        for plans in itertools.zip_longest(*variants):
            for plan in filter(None, plans):
                if plan in self._findings.waiting:  # a later stage may have taken it while this one paused
                    yield from self._first_run(plan)

    def _variations(self, *, by_target: bool) -> Work:
        def priority(plan: Decided) -> tuple[bool, float]:
            unranked = not by_target and not plan.strategy.exact(self._findings.waiting[plan].setting)
            fastest = self._fastest(plan)
            return unranked, math.inf if fastest is None else fastest.epoch_s

        for plan in sorted(self._runnable(), key=priority):
            yield from self._first_run(self._with_best_engine(plan))

    def _race(self, max_runs: int) -> Work:
        while plans := race.next_round(
            [entry for entry in self._findings.ranked if trial_run.runs_here(self._given, entry.plan)], max_runs
        ):
            yield from self._round(plans)

    def _round(self, plans: Sequence[Decided], seconds: float = RUN_S) -> Work:
        number = next(self._rounds)
        for plan in plans:
            self._run(plan, number, seconds)
            yield

    def _first_run(self, plan: Decided) -> Work:
        if (ready := ranker.prepared(plan, self._findings, self._pricer, self._rehearsed)) is not None:
            yield from self._round([ready], FIRST_RUN_S)

    def _run(self, plan: Decided, round_number: int, seconds: float) -> None:
        """Run a plan briefly, and update the estimates of all plans that have run."""
        start = time.monotonic()
        with self._findings.refusing(plan, "failed"):
            run = trial_run.short_run(self._given, plan, seconds)
            self._runs.setdefault(plan, []).append(run)
            self._laps.append(race.Lap(plan, round_number, run.mean_s))
        self._last_run_s = time.monotonic() - start
        self.running_s += self._last_run_s
        rejected = {each.plan for each in self._findings.refused}
        for each, (step_s, error_bar) in race.standings(self._laps).items():
            if each not in rejected:
                measured = extrapolated(self._given, each, self._runs[each], step_s)
                self._findings.add(dataclasses.replace(measured, error=error_bar))

    def _runnable(self) -> list[Decided]:
        return [plan for plan in self._findings.waiting if trial_run.runs_here(self._given, plan)]

    def _rehearsed(self, resolved: Resolved) -> Resolved:
        return rehearsed(resolved, self._given.model, self._given.task, self._given.splits.train)

    def _fastest(self, like: Decided) -> Ranked | None:
        """Find the fastest plan that has run with the workers and threads of ``like``."""
        matching = (entry for entry in self._findings.entries if entry.timed and _crowd(entry.plan) == _crowd(like))
        return min(matching, key=lambda entry: entry.epoch_s, default=None)

    # -- engines -------------------------------------------------------------------------------------------------------

    def _engines(self, plan: Decided) -> list[str]:
        """List the engines that support ``plan``, the likely fastest first."""
        if not self._any_engine:
            return [plan.engine]
        context, possible = (
            self._given,
            [name for name in ENGINES if not problems_of(name, plan, plan.mesh, plan.device)],
        )
        possible = [name for name in possible if not engine_choice.skips_user_code(name, context.task, context.model)]
        for name in possible:
            if (name, plan.device) not in self._refusals:
                refusal = engine_choice.refusal(name, context.task, context.model, context.splits, plan.device)
                self._refusals[name, plan.device] = refusal
        return [*(name for name in possible if not self._refusals[name, plan.device]), EAGER]

    def _with_engines(self, plan: Decided, engines: Sequence[str]) -> list[Decided]:
        """Queue one copy of the plan per engine."""
        resolved = self._findings.waiting[plan]
        variants = [dataclasses.replace(resolved, plan=dataclasses.replace(plan, engine=engine)) for engine in engines]
        self._findings.replace(plan, *variants)
        self._chosen.update(variant.plan for variant in variants)
        return [variant.plan for variant in variants]

    def _with_best_engine(self, plan: Decided) -> Decided:
        if plan in self._chosen:
            return plan
        engines, fastest = self._engines(plan), self._fastest(plan)
        best = fastest.plan.engine if fastest is not None and fastest.plan.engine in engines else engines[0]
        return self._with_engines(plan, [best])[0]

    # -- models --------------------------------------------------------------------------------------------------------

    def _modelling_pays(self, share: float) -> bool:
        """Return whether plans are still queued and there is time to model them."""
        layouts = set(map(_crowd, self._findings.waiting))
        step_s = max((runs[-1].mean_s for runs in self._runs.values()), default=0.0)
        needed_s = len(layouts) * (MODELLING_S + MODELLING_STEPS * step_s)
        return bool(layouts) and (not self._runs or time.monotonic() + needed_s < self._end_of(share))

    def _modelled(self) -> Work:
        for plan in list(self._findings.waiting):
            self._with_best_engine(plan)
        yield from ranker.price(self._findings, self._pricer, self._rehearsed)

    # -- learning ------------------------------------------------------------------------------------------------------

    def _learning(self, target: Target, share: float) -> Work:
        """Simulate one exact plan for all of them, then each other algorithm, the fastest epochs first."""
        end, findings = self._end_of(share), self._findings
        missed = None
        if (exact := next(iter(findings.ranked), None)) is not None:
            alone = dataclasses.replace(exact, plan=plain(exact.plan, 1, ALONE))
            curve = Curve(target, end)
            try:
                samples = self._simulated(curve, alone)
            except ManyhandsError as e:
                self.notes.append(f"plans are ranked by the time of an epoch, since learning failed: {e}")
                return
            if samples is None:
                self._note_miss(target, curve)
                return
            findings.learn(alone.plan, samples)
            if len(curve.history) == 1:
                self._note_too_easy(target, curve)
            yield
        while unknown := [e for e in findings.entries if e.learning == "unknown" and self._can_simulate(e.plan)]:
            entry, best = min(unknown, key=key), findings.ranked[:1]
            limit_s = HOPELESS * key(best[0])[0] if best else math.inf
            curve = Curve(target, end, limit_s * entry.prediction.summary.samples_per_s)
            with findings.refusing(entry.plan, "failed"):
                samples = self._simulated(curve, entry)
                if samples is None:
                    missed = curve
                if curve.out_of_time:
                    self.hurried = True
                    break
                findings.learn(entry.plan, samples)
            yield
        if missed is not None and not findings.ranked:
            self._note_miss(target, missed)

    def _note_miss(self, target: Target, curve: Curve) -> None:
        length = "epochs" if self._given.task.steps is None else "steps"
        lacking = "seconds" if curve.out_of_time else length
        self.notes.append(
            f"{target} is not reached ({curve.outcome}), so times are those of an epoch. Give more {lacking} "
            f"(--{lacking}), or an easier target"
        )

    def _note_too_easy(self, target: Target, curve: Curve) -> None:
        """Note that the target was reached at once, e.g. because a user's error metric counts as better when higher."""
        value, better = figure_in(curve.history[0], target.figure), "higher" if target.higher else "lower"
        note = f"{target} is reached after one step ({value:.4g}; {better} counts as better). Give a harder target"
        if target.higher and target.figure not in (*OWN, *metric_functions):
            note += ", or set higher_is_better = False on the metric if lower is better"
        self.notes.append(note)

    def _can_simulate(self, plan: Decided) -> bool:
        """Return whether every worker holds the whole model, and this process can hold all workers."""
        needed_B = COPIES * plan.workers * sum(p.numel() * p.element_size() for p in self._given.model.parameters())
        whole = not cut_of(plan).divides and not plan.strategy.updates_within
        return whole and needed_B <= (environment.memory_B() or math.inf) / 2

    def _simulated(self, curve: Curve, entry: Ranked) -> float | None:
        """Simulate learning, then restore the random generators. The model needs no restoring: workers get copies."""
        generators = random_state.states()
        try:
            return curve.simulate(self._given, entry)
        finally:
            random_state.put_states(generators)


def _crowd(plan: Decided) -> tuple[int, int]:
    return plan.workers, plan.threads
