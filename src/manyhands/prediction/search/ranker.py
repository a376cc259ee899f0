"""Prices the plans of a search by a model, the cheap ones first; and checks a search's options.

    1  refuse plans that do not fit into memory with a margin
    2  price the plans that need only a simulation of some milliseconds
    3  sort the costly ones (their own step must be measured, or their ranks run one by one) by the least time they
       could take if exchanges were free. Refuse those that could not be the fastest even then, and those beyond the
       `Pricer`'s budget. Rehearse the others on the model, then measure or simulate them

An error never ends a search: what training or measuring a plan would raise becomes the reason for refusing it.
"""

from __future__ import annotations

import contextlib
import dataclasses
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Protocol

from manyhands._internal.number_checks import is_positive, is_whole
from manyhands.errors import BadInput, InvalidPlan, ManyhandsError, Problem
from manyhands.plan import Decided, Resolved
from manyhands.prediction.search.findings import Findings, Samples
from manyhands.prediction.search.ranking import SHOWN, Ranked, Ranking
from manyhands.prediction.step_time import Prediction

#: Fraction of memory left free, for the error of the prediction and for other programs.
MARGIN = 0.10
#: Cheap plans are priced for this long even if the time is up, or what was measured for them would be wasted.
UNBROKEN_S = 2.0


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


def price(
    findings: Findings, pricer: Pricer, rehearse: Callable[[Resolved], Resolved] = lambda resolved: resolved
) -> Iterator[None]:
    """Price the plans that wait, and yield wherever the search may end; the file's head lists the steps.

    ``rehearse`` tries a costly plan on the model before it is priced, and raises what is wrong with it.
    """
    efforts: dict[Decided, tuple[str, float]] = {}
    for plan in list(findings.waiting):
        with findings.refusing(plan, "no price"):
            efforts[plan] = pricer.effort(plan)
    cheap = fitting([plan for plan, (_, share) in efforts.items() if not share], pricer, findings)
    costly = [plan for plan, (_, share) in efforts.items() if share]
    pricer.begin([*cheap, *costly])
    began = time.monotonic()
    for plan in cheap:
        with findings.refusing(plan, "no price"):
            findings.add(pricer.price(plan))
        if time.monotonic() > began + UNBROKEN_S:
            yield
    yield
    least: dict[Decided, float] = {}
    for plan in costly:
        with findings.refusing(plan, "no price"):
            least[plan] = pricer.least_s(plan)
    spent: dict[str, float] = {}
    best = findings.ranked[:1]
    for plan, least_s in sorted(least.items(), key=lambda pair: pair[1]):
        budget, share = efforts[plan]
        if best and least_s > best[0].high_s:
            ratio = least_s / best[0].epoch_s
            reason = f"even if exchanges took no time, an epoch would take {ratio:.2f} times as long as the best."
            findings.refuse(plan, "slower", reason)
        elif spent.get(budget, 0.0) + share > 1:
            reason = f"a search includes at most {budget}. Search fewer plans, or use predict for this one."
            findings.refuse(plan, "not looked at", reason)
        elif (ready := prepared(plan, findings, pricer, rehearse)) is not None:
            spent[budget] = spent.get(budget, 0.0) + share
            with findings.refusing(ready, "no price"):
                findings.add(pricer.price(ready))
            best = findings.ranked[:1]
            yield


def prepared(
    plan: Decided, findings: Findings, pricer: Pricer, rehearse: Callable[[Resolved], Resolved]
) -> Decided | None:
    """A waiting plan as it is after its rehearsal; None if it is refused there, or does not fit into memory."""
    try:
        rehearsed = rehearse(findings.waiting[plan])
    except BadInput as e:
        findings.refuse(plan, "cannot work", str(e))
        return None
    findings.replace(plan, rehearsed)
    return next(iter(fitting([rehearsed.plan], pricer, findings)), None)


def fitting(plans: Sequence[Decided], pricer: Pricer, findings: Findings) -> list[Decided]:
    """The plans that fit into memory. The others are refused, each with an example of a plan that fits."""
    lacking: dict[Decided, Problem | None] = {}
    for plan in plans:
        with findings.refusing(plan, "no price"):
            lacking[plan] = pricer.short(plan, MARGIN)
    fit = [plan for plan, problem in lacking.items() if problem is None]
    example = max((*fit, *(entry.plan for entry in findings.entries)), key=lambda plan: plan.workers, default=None)
    fits = "No plan of this search fits so far." if example is None else f"This plan fits, for example: {example}."
    for plan, problem in lacking.items():
        if problem:
            findings.refuse(plan, "memory", f"{problem} {fits}")
    return fit


def with_memory(ranking: Ranking, pricer: Pricer) -> Ranking:
    """``ranking``, with the memory of the plans that will be shown."""

    def with_its_own(entry: Ranked) -> Ranked:
        with contextlib.suppress(ManyhandsError):
            entry = dataclasses.replace(entry, needed_B=pricer.needed_B(entry.plan))
        return entry

    def filled(entries: Sequence[Ranked]) -> tuple[Ranked, ...]:
        return (*map(with_its_own, entries[:SHOWN]), *entries[SHOWN:])

    return dataclasses.replace(ranking, ranked=filled(ranking.ranked), apart=filled(ranking.apart))


def check(
    *,
    measure: int,
    limit: int,
    price: float | None,
    here: bool,
    cluster: str,
    study: Samples | None,
    seconds: float | None = None,
    target: str | None = None,
) -> None:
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
    if seconds is not None and not is_positive(seconds):
        refuse(f"seconds={seconds!r}", "the time for a search is a positive number.", "E.g. seconds=20 (--seconds 20).")
    if price is not None and not is_positive(price):
        refuse(f"price_per_worker_hour={price!r}", "a price is a positive number.", "E.g. 0.05 (--price 0.05).")
    if study is not None and not study:
        refuse(
            "the study has no samples to a target",
            "it must have reached its target with this model, data, batch and optimizer.",
            "Leave study out; plans are then ranked by the time of an epoch.",
        )
    if study is not None and target is not None:
        refuse(
            f"target={target!r} with a study",
            "the samples to a target are either simulated or taken from the study.",
            "Leave one out; a study's target is set by target_accuracy (--target-accuracy).",
        )
    if problems:
        raise InvalidPlan(problems)
