"""The state of a running search for the fastest plan, from which a ranking can be produced at any moment.

Each plan is waiting, rejected, or has a cost. The cost is modeled until the plan has run, and measured from then on.
"""

import contextlib
import dataclasses
from collections.abc import Callable, Iterable, Iterator, Mapping

from manyhands.errors import BadInput, ManyhandsError
from manyhands.parallel.interfaces import PlanContext
from manyhands.planning.prediction.search.ranking import (
    ConvergenceSource,
    MeasuredEpoch,
    Ranked,
    Ranking,
    RejectedPlan,
    RejectionKind,
    sort_plans,
)
from manyhands.planning.prediction.step_time import Prediction
from manyhands.training.plan import Plan, PlanResolution, ResolvedPlan
from manyhands.training.plan.description import parse_strategy

#: strategy → workers → samples until the target.
SamplesToTarget = Mapping[str, Mapping[int, float]]


class SearchState:
    """The candidate plans of a search and their costs. ``samples`` holds the training samples needed to reach the
    target metric, as measured by a study.
    """

    def __init__(self, samples: SamplesToTarget | None = None) -> None:
        self.waiting: dict[ResolvedPlan, PlanResolution] = {}
        self.refused: list[RejectedPlan] = []
        #: Counts the plans that were asked for, including those that resolve to the same plan.
        self.looked_at = 0
        self._samples = {strategy: dict(by_workers) for strategy, by_workers in (samples or {}).items()}
        self._known_as: ConvergenceSource = "measured" if samples else "simulated"
        self._missed: set[tuple[str, int]] = set()
        self._entries: dict[ResolvedPlan, Ranked] = {}
        self._settings: dict[ResolvedPlan, PlanContext] = {}

    def decide(self, plans: Iterable[Plan], decide: Callable[[Plan], PlanResolution]) -> None:
        """Resolve each candidate plan with the given callback and queue it; reject plans for which that raises
        `BadInput`.
        """
        for plan in plans:
            self.looked_at += 1
            with self.reject_on_error(plan, "cannot work"):
                resolved = decide(plan)
                self.waiting.setdefault(resolved.plan, resolved)

    def replace(self, plan: ResolvedPlan, *others: PlanResolution) -> None:
        """Replace the waiting ``plan`` with ``others``: a more fully resolved version, or several variants."""
        del self.waiting[plan]
        self.waiting |= {other.plan: other for other in others}
        self.looked_at += len(others) - 1

    def reject(self, plan: Plan, why: RejectionKind, reason: str) -> None:
        """Remove a plan from the search, and record the reason."""
        if isinstance(plan, ResolvedPlan):
            self.waiting.pop(plan, None)
            self._entries.pop(plan, None)
        self.refused.append(RejectedPlan(plan, why, reason))

    @contextlib.contextmanager
    def reject_on_error(self, plan: Plan, why: RejectionKind) -> Iterator[None]:
        """Reject ``plan`` if the block raises a `ManyhandsError`; for ``"cannot work"``, only if it is a `BadInput`."""
        expected = BadInput if why == "cannot work" else ManyhandsError
        try:
            yield
        except expected as e:
            self.reject(plan, why, str(e))

    def add(self, prediction: Prediction) -> None:
        """Record the cost of a waiting plan, or replace a plan's cost with a better estimate."""
        plan = prediction.plan
        if plan in self.waiting:
            self._settings[plan] = self.waiting.pop(plan).setting
        entry = Ranked(plan, prediction)
        before = self._entries.get(plan)
        if prediction.runs:
            modelled_s = None if before is None else before.epoch_s if before.timed is None else before.modelled_s
            timed = MeasuredEpoch(entry.epoch_s, prediction.error, prediction.runs)
            entry = dataclasses.replace(entry, timed=timed, modelled_s=modelled_s)
        self._entries[plan] = self._with_learning(entry)

    def record_samples_to_target(self, plan: ResolvedPlan, samples: float | None) -> None:
        """Record how many training samples the plan's strategy and worker count need to reach the target metric; None
        means that the target was missed.
        """
        if samples is None:
            self._missed.add((str(plan.strategy), plan.workers))
        else:
            self._samples.setdefault(str(plan.strategy), {})[plan.workers] = samples
        self._entries = {plan: self._with_learning(entry) for plan, entry in self._entries.items()}

    @property
    def entries(self) -> list[Ranked]:
        """All candidate plans whose time has been estimated or measured."""
        return list(self._entries.values())

    @property
    def ranked(self) -> tuple[Ranked, ...]:
        """The plans whose convergence is known, best first."""
        return sort_plans(self._entries.values())[0]

    def ranking(self, cluster: str, not_reached: str = "") -> Ranking:
        """Return the current ranking; ``not_reached`` is the reason reported for plans that are still waiting."""
        ranked, apart = sort_plans(self._entries.values())
        waiting = (RejectedPlan(plan, "not looked at", not_reached) for plan in self.waiting)
        by_target = any(entry.target_s is not None for entry in ranked)
        refused = (*self.refused, *waiting)
        return Ranking(cluster, self.looked_at, ranked, apart, refused, "target" if by_target else "epoch")

    def _with_learning(self, entry: Ranked) -> Ranked:
        """Return a ranking entry with the training samples it needs to reach the target, and the source of that number.

        Exact plans converge identically on any number of workers; for others only their own number of replicas counts.
        """
        plan = entry.plan
        setting = self._settings[entry.plan]
        exact = plan.strategy.exact(setting)
        replicas = plan.workers if plan.strategy.updates_during_passes else plan.mesh["data"]
        samples = self._samples.get(str(plan.strategy), {}).get(replicas) if self._samples else None
        if samples is None and exact:
            of_exact = [
                needed
                for text, by_workers in self._samples.items()
                for workers, needed in by_workers.items()
                if parse_strategy(text).exact(dataclasses.replace(setting, workers=workers))
            ]
            samples = sum(of_exact) / len(of_exact) if of_exact else None
        learning: ConvergenceSource = "exact" if exact else "unknown"
        if samples is not None:
            learning = self._known_as
        elif self._missed and (str(plan.strategy), replicas) in self._missed:
            learning = "missed"
        return dataclasses.replace(entry, learning=learning, samples_to_target=samples)
