"""Prices many plans from a few measured or calculated steps.

    crowd      (workers side by side, threads of each): they slow each other down through caches and memory
    share      samples of one pass: ⌈⌈B / replicas⌉ / micro-batches⌉

For each crowd, at most `KNOTS` shares are measured by one team of workers; `prediction.profiles.grid` interpolates
between them. They run a step of plain synchronous training, so a strategy's own arithmetic is not included. If a plan
needs a different step (a partitioned model, or a compressor or rule that reads values), that step itself is measured,
for at most `MEASURINGS` plans.
"""

from __future__ import annotations

import dataclasses
import functools
import math
import time
from collections.abc import Sequence

import torch

from manyhands._internal.host import cpus
from manyhands.communication import transport_named
from manyhands.communication.topology import Mesh
from manyhands.communication.transports import ALONE, between_processes
from manyhands.errors import BadInput, ManyhandsError
from manyhands.interfaces import Strategy
from manyhands.plan import Decided
from manyhands.plan.partitioning import cut_of
from manyhands.prediction import step_time
from manyhands.prediction.context import Given
from manyhands.prediction.profiles.grid import interpolate_profiles
from manyhands.prediction.profiles.profile import StepProfile
from manyhands.prediction.profiles.step_profile import co_runners, profiles
from manyhands.prediction.search.memory_filter import Room, plain
from manyhands.prediction.search.ranker import Pricer
from manyhands.prediction.step_time import ERRORS, Prediction, Source
from manyhands.prediction.step_time.compute_time import computing
from manyhands.simulation.costs.compute import StepCost
from manyhands.simulation.costs.exchange import Prices
from manyhands.simulation.replica import Sizes
from manyhands.simulation.result import Outcome
from manyhands.simulation.sized import run
from manyhands.simulation.sized.tensors import NoNumbers
from manyhands.task import Task

#: Most shares measured per crowd; a step's time is nearly linear in the batch between factors of two or four.
KNOTS = 4
#: Steps simulated of a plan, rounded up to whole periods of its exchanges; the second if its ranks run one by one.
STEPS, RANK_STEPS = 16, 12
#: Most steps per search of ranks that run one by one, e.g. with a server: 90 to 150 µs each.
EVENTS = 5_000
#: Most plans per search whose own step is measured, 1 to 1.5 s each.
MEASURINGS = 8

Crowd = tuple[int, int, str]


class Costs(Room, Pricer):
    """Prices plans for a task on a cluster; `Room` checks their memory."""

    def __init__(self, given: Given, *, compute: Source | None = None, fresh: bool = False) -> None:
        super().__init__(given)
        self._fresh = fresh
        self._compute: Source = compute or ("measured" if given.on_cores else "roofline")
        self._profiles: dict[Crowd, list[StepProfile]] = {}
        self._failures: dict[Crowd, ManyhandsError] = {}  # raised for each plan of the crowd
        self._how = functools.cache(_how)
        self.measuring_s = 0.0

    def begin(self, plans: Sequence[Decided]) -> None:
        """Measure the steps that the prices of ``plans`` need."""
        began = time.perf_counter()
        needed: dict[Crowd, dict[int, Decided]] = {}
        for plan in plans:
            needed.setdefault(self._crowd(plan), {}).setdefault(self._pass_samples(plan), plan)
        for crowd, shares in needed.items():
            chosen = spread_out(sorted(shares), KNOTS)
            whole = [plan for plan in shares.values() if not cut_of(plan).divides]  # only these may use a faster engine
            try:
                self._profiles[crowd] = self._profile_crowd(crowd, chosen, next(iter(whole or shares.values())))
            except ManyhandsError as e:
                self._failures[crowd] = e
        self.measuring_s += time.perf_counter() - began

    def effort(self, plan: Decided) -> tuple[str, float]:
        how = "numbers" if cut_of(plan).divides else self._how(plan.strategy, min(plan.workers, 2))
        if how == "numbers":
            if self._compute != "measured":
                if cut_of(plan).divides:
                    self._get_profile(self._given.task, plan)  # raises as `predict` does: parts can only be measured
                return "", 0.0
            _check_measurable(plan)
            return f"{MEASURINGS} plans whose own step is measured", 1 / MEASURINGS
        if how == "ranks":
            ranks = plan.workers * (1 + plan.strategy.server_ranks(in_memory=False))
            return f"{EVENTS:,} steps of workers simulated one by one", ranks * self._steps(plan, RANK_STEPS) / EVENTS
        return "", 0.0

    def least_s(self, plan: Decided) -> float:
        """A lower bound for an epoch: the work divided evenly among all workers, and no exchange."""
        cost = self._interpolate_profile(plan).cost
        return self._given.steps_per_epoch * float(cost.compute(self._given.share(plan))) * (1 - ERRORS["grid"])

    def price(self, plan: Decided) -> Prediction:
        how = "numbers" if cut_of(plan).divides else self._how(plan.strategy, min(plan.workers, 2))
        profile = None if how == "numbers" else self._interpolate_profile(plan)
        steps = self._steps(plan, RANK_STEPS if how == "ranks" else STEPS)
        task = self._given.task
        if (task.steps or (task.epochs or 1) * self._given.steps_per_epoch) < steps:  # a short run may never exchange
            task = dataclasses.replace(task, epochs=None, steps=steps)
        given = dataclasses.replace(self._given, task=task)
        return step_time.predicted(given, plan, compute=self._compute, fresh=self._fresh, profile=profile, steps=steps)

    def _steps(self, plan: Decided, fewest: int) -> int:
        """``fewest`` steps, rounded up to whole periods of the strategy's exchanges."""
        traffic = plan.strategy.traffic(64, plan.workers)
        period = max(part.every for part in (traffic, *traffic.also))
        return -(-fewest // period) * period

    def _crowd(self, plan: Decided) -> Crowd:
        """The plan's workers measured side by side, as if the model were not cut, their threads and device."""
        if self._compute == "roofline":
            return 1, 1, plan.device
        return co_runners(dataclasses.replace(plan, mesh=Mesh(data=plan.workers))), plan.threads, plan.device

    def _pass_samples(self, plan: Decided) -> int:
        """Samples of one pass; for a cut model an even share of the work, which `least_s` needs."""
        return max(math.ceil(self._given.share(plan) / _passes(plan)), 1)

    def _profile_crowd(self, crowd: Crowd, shares: Sequence[int], like: Decided) -> list[StepProfile]:
        """Measure or calculate the profiles of a crowd's plain step at ``shares``."""
        given, (side_by_side, threads, device) = self._given, crowd
        keeps_transport = device != "cpu" or transport_named(like.transport).races()
        transport = like.transport if keeps_transport else between_processes()
        transport = ALONE if side_by_side == 1 else transport
        alike = dataclasses.replace(plain(like, side_by_side, transport), threads=threads)
        batches = [min(share * side_by_side, len(given.splits.train)) for share in shares]
        if self._compute == "measured":
            profiles(given, alike, batches, fresh=self._fresh)
        return [self._get_profile(dataclasses.replace(given.task, batch_size=batch), alike) for batch in batches]

    def _get_profile(self, task: Task, plan: Decided) -> StepProfile:
        return computing(dataclasses.replace(self._given, task=task), plan, compute=self._compute, fresh=False)

    def _interpolate_profile(self, plan: Decided) -> StepProfile:
        """Interpolate the profile of ``plan`` between the known shares of its crowd."""
        crowd = self._crowd(plan)
        if crowd in self._failures:
            raise self._failures[crowd]
        return interpolate_profiles(self._profiles[crowd], self._pass_samples(plan), _passes(plan))


def _check_measurable(plan: Decided) -> None:
    """Raises `BadInput` if a pipeline has too many stages to measure side by side."""
    if co_runners(plan) > max(cpus.cores(), 2):
        raise BadInput(
            f"search with {plan.mesh}: the stages of a pipeline are measured at the same time, and {plan.workers} "
            f"workers are more than this machine has cores ({cpus.cores()}). Search at most workers={cpus.cores()} "
            "with pipelines (--workers)."
        )


def spread_out(values: Sequence[int], most: int) -> list[int]:
    """At most ``most`` of ascending ``values``: the ends, and others evenly spaced in the logarithm.

    >>> spread_out([1, 2, 4, 8, 16, 32, 64], 4)
    [1, 4, 16, 64]
    """
    if len(values) <= most:
        return list(values)
    ratio = values[-1] / values[0]
    targets = [values[0] * ratio ** (i / (most - 1)) for i in range(most)]
    return sorted({min(values, key=lambda v: abs(v - target)) for target in targets})


def _passes(plan: Decided) -> int:
    return 1 if cut_of(plan).divides else plan.micro_batches


def _how(strategy: Strategy, workers: int) -> str:
    """How a strategy's ranks are simulated: ``folded``, ``vectors`` or ``ranks``; ``numbers`` if it reads values."""
    piece = Sizes("any", 0, 64, torch.float32, ((0, 64),))
    sized_run = run.few_steps(strategy, workers, piece, 2, StepCost(1.0, 0.1, 1, 64))
    try:
        outcome: Outcome = run.run(sized_run, lambda: Prices(None, workers))
    except BadInput as e:
        if isinstance(e.__cause__, NoNumbers):
            return "numbers"
        raise
    return outcome.how
