"""Estimates the time and memory of a search's candidate plans with a cost model, and validates the search's options.

1. Reject plans that do not fit into memory with a margin.
2. Estimate the plans that need only a simulation of a few milliseconds.
3. Sort the expensive ones (their own step must be measured, or their ranks simulated one by one) by their time
   without communication. Reject those that could not be the fastest even then, and those beyond the budget of the
   `ModeledPlanCosts`. Check the others in a dry run on the model, then measure or simulate them.

An error never ends a search: whatever training or measuring a plan would raise becomes the reason for rejecting it.
"""

import contextlib
import dataclasses
import time
from collections.abc import Callable, Iterator, Sequence

from manyhands._internal.number_checks import is_int_at_least, is_positive
from manyhands.errors import BadInput, InvalidPlan, ManyhandsError, Problem
from manyhands.planning.prediction.search.costs import ModeledPlanCosts
from manyhands.planning.prediction.search.findings import SamplesToTarget, SearchState
from manyhands.planning.prediction.search.ranking import MAX_SHOWN_PLANS, Ranked, Ranking
from manyhands.training.plan import PlanResolution, ResolvedPlan

#: Fraction of memory left free, for the error of the prediction and for other programs.
MEMORY_MARGIN = 0.10
#: Cheap plans are estimated for this long even if the time is up, or what was measured for them would be wasted.
MIN_ESTIMATION_S = 2.0


def estimate_plans(
    findings: SearchState,
    cost_model: ModeledPlanCosts,
    dry_run: Callable[[PlanResolution], PlanResolution] = lambda resolved: resolved,
) -> Iterator[None]:
    """Estimate the cost of a search's waiting plans, cheap estimates first, yielding wherever the search may stop.

    ``dry_run`` tries an expensive plan on the model first, and raises if the plan cannot work.
    """
    efforts: dict[ResolvedPlan, tuple[str, float]] = {}
    for plan in list(findings.waiting):
        with findings.reject_on_error(plan, "no price"):
            efforts[plan] = cost_model.effort(plan)
    cheap = filter_by_memory([plan for plan, (_, share) in efforts.items() if not share], cost_model, findings)
    costly = [plan for plan, (_, share) in efforts.items() if share]
    cost_model.begin([*cheap, *costly])
    began = time.monotonic()
    for plan in cheap:
        with findings.reject_on_error(plan, "no price"):
            findings.add(cost_model.price(plan))
        if time.monotonic() > began + MIN_ESTIMATION_S:
            yield
    yield
    least: dict[ResolvedPlan, float] = {}
    for plan in costly:
        with findings.reject_on_error(plan, "no price"):
            least[plan] = cost_model.least_s(plan)
    spent: dict[str, float] = {}
    best = findings.ranked[:1]
    for plan, least_s in sorted(least.items(), key=lambda pair: pair[1]):
        budget, share = efforts[plan]
        if best and least_s > best[0].high_s:
            ratio = least_s / best[0].epoch_s
            reason = f"even if exchanges took no time, an epoch would take {ratio:.2f} times as long as the best."
            findings.reject(plan, "slower", reason)
        elif spent.get(budget, 0.0) + share > 1:
            reason = f"a search includes at most {budget}. Search fewer plans, or use predict for this one."
            findings.reject(plan, "not looked at", reason)
        elif (ready := prepare_plan(plan, findings, cost_model, dry_run)) is not None:
            spent[budget] = spent.get(budget, 0.0) + share
            with findings.reject_on_error(ready, "no price"):
                findings.add(cost_model.price(ready))
            best = findings.ranked[:1]
            yield


def prepare_plan(
    plan: ResolvedPlan,
    findings: SearchState,
    cost_model: ModeledPlanCosts,
    dry_run: Callable[[PlanResolution], PlanResolution],
) -> ResolvedPlan | None:
    """Check a waiting plan in a dry run and return it resolved; None if it cannot work or does not fit into memory."""
    try:
        verified = dry_run(findings.waiting[plan])
    except BadInput as e:
        findings.reject(plan, "cannot work", str(e))
        return None
    findings.replace(plan, verified)
    return next(iter(filter_by_memory([verified.plan], cost_model, findings)), None)


def filter_by_memory(
    plans: Sequence[ResolvedPlan], cost_model: ModeledPlanCosts, findings: SearchState
) -> list[ResolvedPlan]:
    """Return the plans that fit into memory, and reject the others, naming an example of a plan that fits."""
    shortfalls: dict[ResolvedPlan, Problem | None] = {}
    for plan in plans:
        with findings.reject_on_error(plan, "no price"):
            shortfalls[plan] = cost_model.short(plan, MEMORY_MARGIN)
    fit = [plan for plan, problem in shortfalls.items() if problem is None]
    example = max((*fit, *(entry.plan for entry in findings.entries)), key=lambda plan: plan.workers, default=None)
    fits = "No plan of this search fits so far." if example is None else f"This plan fits, for example: {example}."
    for plan, problem in shortfalls.items():
        if problem:
            findings.reject(plan, "memory", f"{problem} {fits}")
    return fit


def add_memory_estimates(ranking: Ranking, cost_model: ModeledPlanCosts) -> Ranking:
    """Return ``ranking`` with memory estimates for the plans that will be shown."""

    def add_to_entry(entry: Ranked) -> Ranked:
        with contextlib.suppress(ManyhandsError):
            entry = dataclasses.replace(entry, needed_B=cost_model.needed_B(entry.plan))
        return entry

    def add_to_shown(entries: Sequence[Ranked]) -> tuple[Ranked, ...]:
        return (*map(add_to_entry, entries[:MAX_SHOWN_PLANS]), *entries[MAX_SHOWN_PLANS:])

    return dataclasses.replace(ranking, ranked=add_to_shown(ranking.ranked), apart=add_to_shown(ranking.apart))


def check_search_options(
    *,
    measure: int,
    limit: int,
    price: float | None,
    here: bool,
    cluster: str,
    study: SamplesToTarget | None,
    seconds: float | None = None,
    target: str | None = None,
) -> None:
    """Raise `InvalidPlan` for impossible options of a search."""
    problems = []

    def add_problem(asked: str, rule: str, cure: str) -> None:
        problems.append(Problem(asked, rule, cure))

    if not is_int_at_least(measure, 0):
        add_problem(f"measure={measure!r}", "the number of plans to run is an integer from 0.", "E.g. measure=3.")
    elif measure and not here:
        add_problem(
            f"measure={measure} on cluster {cluster}",
            "plans are run on this machine.",
            "Leave out either cluster or measure.",
        )
    if not is_int_at_least(limit, 1):
        add_problem(f"limit={limit!r}", "the largest number of plans is an integer from 1.", "E.g. limit=1000.")
    if seconds is not None and not is_positive(seconds):
        add_problem(
            f"seconds={seconds!r}", "the time for a search is a positive number.", "E.g. seconds=20 (--time-limit 20)."
        )
    if price is not None and not is_positive(price):
        add_problem(f"price_per_worker_hour={price!r}", "a price is a positive number.", "E.g. 0.05 (--price 0.05).")
    if study is not None and not study:
        add_problem(
            "the study has no samples to a target",
            "it must have reached its target with this model, data, batch and optimizer.",
            "Leave study out; plans are then ranked by the time of an epoch.",
        )
    if study is not None and target is not None:
        add_problem(
            f"target={target!r} with a study",
            "the samples to a target are either simulated or taken from the study.",
            "Leave one out; a study's target is set by target_accuracy (--target-accuracy).",
        )
    if problems:
        raise InvalidPlan(problems)
