"""Orders plans by cost, and determines how certain the order is and how many workers pay off. All functions are pure.

    bars overlap   t_j (1 − e_j) ≤ t_1 (1 + e_1), t_1 the first of the order: the two may change places
    price          workers × hours of an epoch × price of a worker-hour

Plans that learn from a sample as one process does (`Strategy.exact`) are ranked by the time of an epoch. How many
samples other plans need is unknown unless it was simulated or a study has measured it, so they are listed apart.

If any plan has run, the first is one that has; and it has one worker unless more are clearly faster.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Literal

from manyhands.parallel.interfaces import StepParts
from manyhands.planning.prediction.step_time import Prediction
from manyhands.planning.simulation.scaling import Sweep, compute_gain
from manyhands.training.plan import Plan, ResolvedPlan

if TYPE_CHECKING:
    from manyhands.planning.prediction.step_time.step import HostAdvice

#: How many plans are printed.
MAX_SHOWN_PLANS = 10
#: Several workers are chosen if they beat one by this much, and by half of their error bar.
MIN_PARALLEL_GAIN = 0.02

#: How a plan's convergence is known: it is exactly that of one process, measured by a study, or simulated.
#: ``missed``: in a simulation it did not reach the target, or far later than the best plan.
ConvergenceSource = Literal["exact", "measured", "simulated", "missed", "unknown"]
#: Why a plan is not ranked.
RejectionKind = Literal["cannot work", "failed", "memory", "no price", "slower", "not looked at"]


@dataclass(frozen=True)
class MeasuredEpoch:
    """A plan's measured time: the median seconds of an epoch over some runs, and its relative error."""

    epoch_s: float
    spread: float
    runs: int


@dataclass(frozen=True)
class Ranked:
    """An entry of a ranking: a runnable plan and its predicted cost. If ``timed`` is set, the whole prediction comes
    from real trial runs.
    """

    plan: ResolvedPlan
    prediction: Prediction
    learning: ConvergenceSource = "exact"
    samples_to_target: float | None = None
    needed_B: int | None = None  # of memory
    timed: MeasuredEpoch | None = None
    modelled_s: float | None = None  # the epoch as it was modelled before the plan was run

    @property
    def epoch_s(self) -> float:
        """The plan's predicted seconds per epoch."""
        summary = self.prediction.summary
        return summary.wall_s / summary.epochs

    @property
    def target_s(self) -> float | None:
        """The predicted seconds of training until the target metric is reached; None if unknown."""
        if self.samples_to_target is None:
            return None
        return self.samples_to_target / self.prediction.summary.samples_per_s

    @property
    def high_s(self) -> float:
        """The upper end of the error bar of `epoch_s`."""
        return self.epoch_s * (1 + self.prediction.error)

    def as_dict(self) -> dict[str, Any]:
        """Return the entry as JSON-compatible values."""
        summary = self.prediction.summary
        return {
            "plan": self.plan.as_table(),
            "epoch_s": self.epoch_s,
            "error": self.prediction.error,
            "target_s": self.target_s,
            "samples_to_target": self.samples_to_target,
            "learning": self.learning,
            "bound": find_bottleneck(summary.step_parts_s)[0],
            "needed_B": self.needed_B,
            "measured_epoch_s": None if self.timed is None else self.timed.epoch_s,
            "measured_spread": None if self.timed is None else self.timed.spread,
            "prediction": self.prediction.as_dict(),
        }


@dataclass(frozen=True)
class RejectedPlan:
    """A plan that is not ranked, and the reason."""

    plan: Plan
    why: RejectionKind
    reason: str


@dataclass(frozen=True)
class WorkerCountPoint:
    """The fastest plan for one number of workers."""

    workers: int
    epoch_s: float
    gain: float | None  # over the previous number of workers; None for the first
    plan: ResolvedPlan
    price: float | None = None

    @property
    def time_s(self) -> float:
        """The seconds per epoch, by which a `Sweep` compares worker counts."""
        return self.epoch_s


@dataclass(frozen=True)
class WorkerCountSweep(Sweep[WorkerCountPoint]):
    """Epoch time against the number of workers, for one kind of parallelism."""

    def as_dict(self) -> dict[str, Any]:
        """Return the sweep as JSON-compatible values."""
        points = [
            {"workers": p.workers, "threads": p.plan.threads, "epoch_s": p.epoch_s, "gain": p.gain, "price": p.price}
            for p in self.points
        ]
        named = {"knee": self.knee, "fastest": self.fastest, "cheapest": self.cheapest}
        return {"points": points, **{name: point.workers for name, point in named.items()}}


@dataclass(frozen=True)
class Ranking:
    """The result of `search`: ``ranked`` holds plans in order, ``apart`` those whose convergence is unknown.

    ``by``: whether the order is by time of an ``epoch`` or to the ``target``. ``choice`` is None if no plan can run.
    """

    cluster: str
    looked_at: int
    ranked: tuple[Ranked, ...]
    apart: tuple[Ranked, ...]
    refused: tuple[RejectedPlan, ...]
    by: Literal["epoch", "target"] = "epoch"
    price_per_worker_hour: float | None = None
    notes: tuple[str, ...] = ()
    took_s: float = 0.0
    measuring_s: float = 0.0  # part of ``took_s``: running plans, and measuring the steps that a model rests on
    here: bool = True  # the cluster is this machine, so that plans can be run
    target: str | None = None  # in words, if the samples to it were simulated
    interrupted: bool = False  # by Ctrl-C: this is the answer so far
    advice: HostAdvice | None = None  # under a launcher: whether its hosts pay, compared with one machine

    @property
    def choice(self) -> Ranked | None:
        """The top-ranked plan, or None if no plan is ranked."""
        return next(iter(self.ranked), None)

    @property
    def alone(self) -> Ranked | None:
        """The best plan with one worker."""
        return next((entry for entry in self.ranked if entry.plan.workers == 1), None)

    @property
    def speed_up(self) -> float | None:
        """The speed-up of the best plan over one worker; None if only one of the two was measured, or no plan has one
        worker.
        """
        if self.alone is None or (self.alone.timed is None) != (self.ranked[0].timed is None):
            return None
        return get_sort_key(self.alone)[0] / get_sort_key(self.ranked[0])[0]

    @property
    def ties(self) -> tuple[Ranked, ...]:
        """The other plans whose error bars overlap the best plan's; measured plans use the error of their runs."""
        return tuple(
            entry for entry in self.ranked[1:] if _get_error_bar(entry)[0] <= _get_error_bar(self.ranked[0])[1]
        )

    @property
    def worth(self) -> WorkerCountSweep | None:
        """Epoch time against the number of workers, for the best plan's kind of parallelism; None across hosts."""
        if self.choice is None or self.advice is not None:
            return None
        return sweep_worker_counts(self.choice, self.ranked, self.price_per_worker_hour)

    @property
    def regret(self) -> float | None:
        """How much slower the plan that the cost model ranked first ran than the fastest plan, as a fraction. Only
        plans both modeled and run count; None if there are fewer than two.
        """
        both = [
            (get_sort_key(e)[0] * e.modelled_s / e.epoch_s, get_sort_key(e)[0])
            for e in self.ranked
            if e.modelled_s is not None
        ]
        return min(both)[1] / min(measured_s for _, measured_s in both) - 1 if len(both) > 1 else None

    def as_dict(self) -> dict[str, Any]:
        """Return the ranking as JSON-compatible values; rejected plans are grouped by reason."""
        worth = self.worth
        return {
            **({} if self.advice is None else {"advice": self.advice.as_dict()}),
            "cluster": self.cluster,
            "by": self.by,
            "looked_at": self.looked_at,
            "choice": None if self.choice is None else self.choice.plan.as_table(),
            "speed_up": self.speed_up,
            "target": self.target,
            "interrupted": self.interrupted,
            "within_error_bars": len(self.ties),
            "ranked": [entry.as_dict() for entry in self.ranked[:MAX_SHOWN_PLANS]],
            "apart": [entry.as_dict() for entry in self.apart[:MAX_SHOWN_PLANS]],
            "refused": [
                {"why": first.why, "plans": len(same), "reason": first.reason, "for_example": first.plan.as_table()}
                for same in group_by_reason(self.refused)
                for first in same[:1]
            ],
            "worth": None if worth is None else worth.as_dict(),
            "regret": self.regret,
            "took_s": self.took_s,
            "measuring_s": self.measuring_s,
            "notes": list(self.notes),
        }


def get_sort_key(entry: Ranked) -> tuple[float, int]:
    """Return a plan's sort key: time, then cores, so that ties go to the plan with fewer cores."""
    cores = entry.plan.workers * max(entry.plan.threads, 1)
    return (entry.epoch_s if entry.target_s is None else entry.target_s, cores)


def sort_plans(plans: Iterable[Ranked]) -> tuple[tuple[Ranked, ...], tuple[Ranked, ...]]:
    """Sort plans by time, and split them into those whose convergence is known and the rest.

    If any plan has a number of samples to the target, only plans with such a number count as known.
    """
    every = sorted(plans, key=get_sort_key)
    by_target = any(entry.target_s is not None for entry in every)
    known = list[Ranked]()
    apart = list[Ranked]()
    for entry in every:
        (known if (entry.target_s is not None if by_target else entry.learning == "exact") else apart).append(entry)
    first = _pick_safest(known)
    known.sort(key=lambda entry: entry is not first)
    return tuple(known), tuple(apart)


def _pick_safest(ordered: Sequence[Ranked]) -> Ranked | None:
    """Return the best measured plan, or the best measured single-worker plan if that is nearly as fast."""
    timed = [entry for entry in ordered if entry.timed is not None]
    alone = next((entry for entry in timed if entry.plan.workers == 1), None)
    if alone is not None and get_sort_key(alone)[0] <= get_sort_key(timed[0])[0] * (
        1 + max(MIN_PARALLEL_GAIN, timed[0].prediction.error / 2)
    ):
        return alone
    return next(iter(timed), None)


def _get_error_bar(entry: Ranked) -> tuple[float, float]:
    """Return the lower and upper end of the error bar of the time that a plan is ranked by."""
    seconds = get_sort_key(entry)[0]
    error = entry.prediction.error
    return seconds * (1 - error), seconds * (1 + error)


def find_bottleneck(parts: StepParts) -> tuple[str, float]:
    """Return the largest part of a step (``computing``, ``communicating`` or ``waiting``) and its fraction."""
    parts_s = {
        "computing": parts.compute + parts.update,
        "communicating": parts.communicate,
        "waiting": parts.wait,
    }
    name = max(parts_s, key=lambda n: parts_s[n])
    step_s = sum(parts_s.values())
    return name, parts_s[name] / step_s if step_s else 1.0


def group_by_reason(refused: Iterable[RejectedPlan]) -> list[list[RejectedPlan]]:
    """Group rejected plans whose reasons differ only in numbers, largest group first."""
    groups: dict[tuple[str, str], list[RejectedPlan]] = {}
    for entry in refused:
        groups.setdefault((entry.why, re.sub(r"\d[\d.,e+-]*", "…", entry.reason)), []).append(entry)
    return sorted(groups.values(), key=len, reverse=True)


# -- how many workers are worth it -------------------------------------------------------------------------------------


def sweep_worker_counts(choice: Ranked, ranked: Sequence[Ranked], price: float | None = None) -> WorkerCountSweep:
    """Find the fastest plan for each number of workers, among single-worker plans and those with the same kind of
    parallelism as the chosen plan.
    """
    best: dict[int, Ranked] = {}
    for entry in ranked:
        workers = entry.plan.workers
        is_comparable = workers == 1 or _get_parallelism_key(entry.plan) == _get_parallelism_key(choice.plan)
        if is_comparable and (workers not in best or entry.epoch_s < best[workers].epoch_s):
            best[workers] = entry
    points: list[WorkerCountPoint] = []
    for workers, entry in sorted(best.items()):
        epoch_price = None if price is None else workers * entry.epoch_s / 3600 * price
        point = WorkerCountPoint(workers=workers, epoch_s=entry.epoch_s, gain=None, plan=entry.plan, price=epoch_price)
        points.append(replace(point, gain=compute_gain(points[-1], point)) if points else point)
    return WorkerCountSweep(tuple(points))


def _get_parallelism_key(plan: ResolvedPlan) -> tuple[str, str, bool]:
    """Return a plan's kind of parallelism: strategy, compressor, and whether the model is partitioned."""
    return plan.strategy.name, plan.strategy.compressor_spec, plan.mesh["data"] != plan.workers
