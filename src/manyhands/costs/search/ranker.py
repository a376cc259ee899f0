"""Searches for the best plan: decides each plan, checks its memory, prices the cheap ones first, and ranks them.

    1  decide each plan as training would; a plan that cannot work is refused with training's own message
    2  refuse plans that do not fit into memory with a margin
    3  price the plans that need only a simulation of some milliseconds
    4  sort the costly ones (their own step must be measured, or their ranks run one by one) by the least time they
       could take if exchanges were free. Refuse those that could not be the fastest even then, and those beyond the
       `Pricer`'s budget. Rehearse the others on the model, then measure or simulate them

An error never ends a search: what training or measuring a plan would raise becomes the reason for refusing it.
"""

from __future__ import annotations

import contextlib
import dataclasses
import statistics
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Protocol

from manyhands.contract import Setting
from manyhands.costs.prediction import Prediction
from manyhands.costs.search.ranking import (
    SHOWN,
    Learning,
    Ranked,
    Ranking,
    Refused,
    Timed,
    Why,
    in_order,
    key,
    with_times,
)
from manyhands.errors import BadInput, InvalidPlan, ManyhandsError, Problem
from manyhands.number_checks import is_positive, is_whole
from manyhands.plan import Decided, Plan, Resolved
from manyhands.plan.description import strategy_from

#: Fraction of memory left free, for the error of the prediction and for other programs.
MARGIN = 0.10

#: strategy → workers → samples until the target, as measured by a study of this task.
Samples = Mapping[str, Mapping[int, float]]


class Pricer(Protocol):
    """Prices plans, which must be decided."""

    def begin(self, plans: Sequence[Decided]) -> None:
        """Prepare for ``plans``, all that the other methods will be called with."""

    def effort(self, plan: Decided) -> tuple[str, float]:
        """The effort of pricing ``plan``: a budget's name and the fraction of it that is used; 0 if next to nothing."""

    def least_s(self, plan: Decided) -> float:
        """A lower bound for the seconds of an epoch."""

    def price(self, plan: Decided) -> Prediction:
        """The predicted cost. Raises `BadInput` if there is no price."""

    def short(self, plan: Decided, margin: float) -> Problem | None:
        """The memory that is missing if a fraction ``margin`` stays free; None if the plan fits."""

    def needed_B(self, plan: Decided) -> int | None:
        """Bytes of memory, or None if unknown. May take a tenth of a second."""


def search(
    plans: Iterable[Plan],
    decide: Callable[[Plan], Resolved],
    pricer: Pricer,
    *,
    rehearse: Callable[[Resolved], Resolved] = lambda resolved: resolved,
    cluster: str = "",
    samples: Samples | None = None,
    price_per_worker_hour: float | None = None,
    notes: Sequence[str] = (),
    here: bool = True,
) -> Ranking:
    """Ranks ``plans``; the file's head lists the steps.

    ``rehearse`` tries a costly plan on the model before it is priced, and raises what is wrong with it.
    """
    began = time.perf_counter()
    plans, refused = list(plans), list[Refused]()
    decided: dict[Decided, Resolved] = {}  # several plans may be decided alike
    for plan in plans:
        with _refusing(plan, "cannot work", refused):
            resolved = decide(plan)
            decided.setdefault(resolved.plan, resolved)
    efforts: dict[Decided, tuple[str, float]] = {}
    for plan in decided:
        with _refusing(plan, "no price", refused):
            efforts[plan] = pricer.effort(plan)
    cheap = _fitting([plan for plan, (_, share) in efforts.items() if not share], pricer, refused)
    costly = [plan for plan, (_, share) in efforts.items() if share]
    measuring_began = time.perf_counter()
    pricer.begin([*cheap, *costly])
    measuring_s = time.perf_counter() - measuring_began
    priced: list[Ranked] = []

    def add_price(resolved: Resolved) -> None:
        with _refusing(resolved.plan, "no price", refused):
            learning, until = _learning_of(resolved, samples)
            priced.append(Ranked(resolved.plan, pricer.price(resolved.plan), learning, until))

    for plan in cheap:
        add_price(decided[plan])
    spent: dict[str, float] = {}
    for least_s, plan in sorted(((pricer.least_s(plan), plan) for plan in costly), key=lambda pair: pair[0]):
        budget, share = efforts[plan]
        best = min((entry for entry in priced if entry.learning != "unknown"), key=key, default=None)
        if best is not None and least_s > best.high_s:
            ratio = least_s / best.epoch_s
            reason = f"even if exchanges took no time, an epoch would take {ratio:.2f} times as long as the best."
            refused.append(Refused(plan, "slower", reason))
            continue
        if spent.get(budget, 0.0) + share > 1:
            reason = f"a search includes at most {budget}. Search fewer plans, or use predict for this one."
            refused.append(Refused(plan, "not looked at", reason))
            continue
        with _refusing(plan, "cannot work", refused):
            rehearsed = rehearse(decided[plan])
            if _fitting([rehearsed.plan], pricer, refused, others=cheap):
                spent[budget] = spent.get(budget, 0.0) + share
                add_price(rehearsed)
    ranked, apart = (_with_memory(part, pricer) for part in in_order(priced))
    by_target = any(entry.target_s is not None for entry in ranked)
    return Ranking(
        cluster,
        len(plans),
        ranked,
        apart,
        tuple(refused),
        "target" if by_target else "epoch",
        price_per_worker_hour,
        tuple(notes),
        time.perf_counter() - began,
        measuring_s,
        here,
    )


@contextlib.contextmanager
def _refusing(plan: Plan, why: Why, refused: list[Refused]) -> Iterator[None]:
    """A context whose error becomes the reason for refusing ``plan``. Only bad input means that it cannot work."""
    expected = BadInput if why == "cannot work" else ManyhandsError
    try:
        yield
    except expected as e:
        refused.append(Refused(plan, why, str(e)))


def _fitting(
    plans: Sequence[Decided], pricer: Pricer, refused: list[Refused], others: Sequence[Decided] = ()
) -> list[Decided]:
    """The plans that fit into memory. The others are added to ``refused``, each with an example of a plan that fits."""
    lacking: dict[Decided, Problem | None] = {}
    for plan in plans:
        with _refusing(plan, "no price", refused):
            lacking[plan] = pricer.short(plan, MARGIN)
    fitting = [plan for plan, problem in lacking.items() if problem is None]
    example = max((*fitting, *others), key=lambda plan: plan.workers, default=None)
    fits = "No plan of this search fits." if example is None else f"This plan fits, for example: {example}."
    refused += [Refused(plan, "memory", f"{problem} {fits}") for plan, problem in lacking.items() if problem]
    return fitting


def _with_memory(ranked: Sequence[Ranked], pricer: Pricer) -> tuple[Ranked, ...]:
    """``ranked``, with the memory of the plans that will be shown."""
    shown = [dataclasses.replace(entry, needed_B=pricer.needed_B(entry.plan)) for entry in ranked[:SHOWN]]
    return (*shown, *ranked[SHOWN:])


def _learning_of(resolved: Resolved, samples: Samples | None) -> tuple[Learning, float | None]:
    """How it is known what a plan learns from a sample, and its samples to the target, if known.

    Exact plans learn alike on any number of workers; for others a study counts only at its own number of workers.
    """
    strategy, setting = resolved.plan.strategy, resolved.setting
    exact = strategy.exact(setting)
    if samples:
        measured_samples = samples.get(str(strategy), {}).get(resolved.plan.workers)
        if measured_samples is not None:
            return "measured", measured_samples
        exact_samples = [
            samples_to_target
            for text, by_workers in samples.items()
            for workers, samples_to_target in by_workers.items()
            if exact and _exact(text, workers, setting)
        ]
        if exact_samples:
            return "measured", sum(exact_samples) / len(exact_samples)
    return ("exact" if exact else "unknown"), None


def _exact(text: str, workers: int, setting: Setting) -> bool:
    """Whether a study's run was equivalent to plain SGD; one worker always is."""
    strategy = strategy_from(text)
    return strategy.exact(dataclasses.replace(setting, workers=workers))


def measured(
    ranking: Ranking, run: Callable[[Mapping[Decided, float]], Mapping[Decided, Sequence[float]]], count: int
) -> Ranking:
    """Runs the first ``count`` plans for real, and reorders them by the measured times.

    ``run`` gets the plans with the predicted seconds of a step, and returns the measured ones of some runs of each.
    """
    began = time.perf_counter()
    first = {entry.plan: entry for entry in ranking.ranked[:count]}
    steps = run({plan: _mean_step_s(entry) for plan, entry in first.items()})
    times = {plan: _timed(step_times, first[plan]) for plan, step_times in steps.items() if step_times}
    ranked = with_times(ranking.ranked, times)
    missing = len(first) - len(times)
    notes = (f"{missing} of the first {count} plans could not be measured",) if missing else ()
    took_s = ranking.took_s + time.perf_counter() - began
    return dataclasses.replace(ranking, ranked=ranked, took_s=took_s, notes=(*ranking.notes, *notes))


def _mean_step_s(entry: Ranked) -> float:
    summary = entry.prediction.summary
    return summary.wall_s / summary.steps


def _timed(steps_s: Sequence[float], entry: Ranked) -> Timed:
    median_s = statistics.median(steps_s)
    spread = (max(steps_s) - min(steps_s)) / (2 * median_s)
    return Timed(median_s * entry.epoch_s / _mean_step_s(entry), spread, len(steps_s))


def check(*, measure: int, limit: int, price: float | None, here: bool, cluster: str, study: Samples | None) -> None:
    """Raise `InvalidPlan` for impossible options of a search."""
    problems = []

    def refuse(asked: str, rule: str, cure: str) -> None:
        problems.append(Problem(asked, rule, cure))

    if not is_whole(measure, 0):
        refuse(f"measure={measure!r}", "the number of plans to run is a whole number from 0.", "E.g. measure=3.")
    elif measure and not here:
        refuse(
            f"measure={measure} on cluster {cluster}",
            "plans are run on this machine.",
            "Leave out either cluster or measure.",
        )
    if not is_whole(limit, 1):
        refuse(f"limit={limit!r}", "the largest number of plans is a whole number from 1.", "E.g. limit=1000.")
    if price is not None and not is_positive(price):
        refuse(f"price_per_worker_hour={price!r}", "a price is a positive number.", "E.g. 0.05 (--price 0.05).")
    if study is not None and not study:
        refuse(
            "the study has no samples to a target",
            "it must have reached its target with this model, data, batch and optimizer.",
            "Leave study out; plans are then ranked by the time of an epoch.",
        )
    if problems:
        raise InvalidPlan(problems)
