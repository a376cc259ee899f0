"""Estimates the cost of many plans from a few measured or calculated steps.

    setup      (workers side by side, threads of each): they slow each other down through caches and memory
    share      samples of one pass: ⌈⌈B / replicas⌉ / micro-batches⌉

For each setup, at most `KNOTS` shares are measured by one worker group; `prediction.profiles.grid` interpolates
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

#: Maximum shares measured per setup; a step's time is nearly linear in the batch between factors of two or four.
KNOTS = 4
#: Steps simulated of a plan, rounded up to whole periods of its exchanges; the second if its ranks run one by one.
STEPS, RANK_STEPS = 16, 12
#: Maximum steps per search of ranks that run one by one, e.g. with a server: 90 to 150 µs each.
EVENTS = 5_000
#: Maximum plans per search whose own step is measured, 1 to 1.5 s each.
MEASURINGS = 8

Crowd = tuple[int, int, str]


class Costs(Room, Pricer):
    """Estimates the cost of plans for a task on a cluster; `Room` checks their memory."""

    def __init__(self, context: Given, *, compute: Source | None = None, fresh: bool = False) -> None:
        super().__init__(context)
        self._fresh = fresh
        self._compute: Source = compute or ("measured" if context.on_cores else "roofline")
        self._profiles: dict[Crowd, list[StepProfile]] = {}
        self._failures: dict[Crowd, ManyhandsError] = {}  # raised for each plan with this setup
        self._how = functools.cache(_how)
        self.measuring_s = 0.0

    def begin(self, plans: Sequence[Decided]) -> None:
        """Measure the steps that are needed to estimate the cost of ``plans``."""
        start = time.perf_counter()
        needed: dict[Crowd, dict[int, Decided]] = {}
        for plan in plans:
            needed.setdefault(self._crowd(plan), {}).setdefault(self._pass_samples(plan), plan)
        for setup, shares in needed.items():
            chosen = spread_out(sorted(shares), KNOTS)
            whole = [plan for plan in shares.values() if not cut_of(plan).divides]  # only these may use a faster engine
            try:
                self._profiles[setup] = self._profile_crowd(setup, chosen, next(iter(whole or shares.values())))
            except ManyhandsError as e:
                self._failures[setup] = e
        self.measuring_s += time.perf_counter() - start

    def effort(self, plan: Decided) -> tuple[str, float]:
        mode = "numbers" if cut_of(plan).divides else self._how(plan.strategy, min(plan.workers, 2))
        if mode == "numbers":
            if self._compute != "measured":
                if cut_of(plan).divides:
                    self._get_profile(self._context.task, plan)  # raises as `predict` does: parts can only be measured
                return "", 0.0
            _check_measurable(plan)
            return f"{MEASURINGS} plans whose own step is measured", 1 / MEASURINGS
        if mode == "ranks":
            ranks = plan.workers * (1 + plan.strategy.server_ranks(in_memory=False))
            return f"{EVENTS:,} steps of workers simulated one by one", ranks * self._steps(plan, RANK_STEPS) / EVENTS
        return "", 0.0

    def least_s(self, plan: Decided) -> float:
        """Return a lower bound for an epoch's time: work divided evenly among all workers, without communication."""
        cost = self._interpolate_profile(plan).cost
        return self._context.steps_per_epoch * float(cost.compute(self._context.share(plan))) * (1 - ERRORS["grid"])

    def price(self, plan: Decided) -> Prediction:
        mode = "numbers" if cut_of(plan).divides else self._how(plan.strategy, min(plan.workers, 2))
        profile = None if mode == "numbers" else self._interpolate_profile(plan)
        steps = self._steps(plan, RANK_STEPS if mode == "ranks" else STEPS)
        task = self._context.task
        if (task.steps or (task.epochs or 1) * self._context.steps_per_epoch) < steps:  # a short run may never exchange
            task = dataclasses.replace(task, epochs=None, steps=steps)
        context = dataclasses.replace(self._context, task=task)
        return step_time.predicted(
            context, plan, compute=self._compute, fresh=self._fresh, profile=profile, steps=steps
        )

    def _steps(self, plan: Decided, min_steps: int) -> int:
        """Round ``min_steps`` up to a multiple of the period of the strategy's exchanges."""
        traffic = plan.strategy.traffic(64, plan.workers)
        period = max(part.every for part in (traffic, *traffic.also))
        return -(-min_steps // period) * period

    def _crowd(self, plan: Decided) -> Crowd:
        """Return the number of concurrent workers (as if the model were not partitioned), their threads and device."""
        if self._compute == "roofline":
            return 1, 1, plan.device
        return co_runners(dataclasses.replace(plan, mesh=Mesh(data=plan.workers))), plan.threads, plan.device

    def _pass_samples(self, plan: Decided) -> int:
        """Return the samples per forward pass; for a partitioned model, an even share of the work, for `least_s`."""
        return max(math.ceil(self._context.share(plan) / _passes(plan)), 1)

    def _profile_crowd(self, setup: Crowd, shares: Sequence[int], template: Decided) -> list[StepProfile]:
        """Measure or calculate the profiles of a plain synchronous step with ``setup``, at each of ``shares``."""
        context = self._context
        (side_by_side, threads, device) = setup
        keeps_transport = device != "cpu" or transport_named(template.transport).races()
        transport = template.transport if keeps_transport else between_processes()
        transport = ALONE if side_by_side == 1 else transport
        plain_plan = dataclasses.replace(plain(template, side_by_side, transport), threads=threads)
        batches = [min(share * side_by_side, len(context.splits.train)) for share in shares]
        if self._compute == "measured":
            profiles(context, plain_plan, batches, fresh=self._fresh)
        return [self._get_profile(dataclasses.replace(context.task, batch_size=batch), plain_plan) for batch in batches]

    def _get_profile(self, task: Task, plan: Decided) -> StepProfile:
        return computing(dataclasses.replace(self._context, task=task), plan, compute=self._compute, fresh=False)

    def _interpolate_profile(self, plan: Decided) -> StepProfile:
        """Interpolate the profile of ``plan`` between the shares that are known for its worker setup."""
        setup = self._crowd(plan)
        if setup in self._failures:
            raise self._failures[setup]
        return interpolate_profiles(self._profiles[setup], self._pass_samples(plan), _passes(plan))


def _check_measurable(plan: Decided) -> None:
    """Raise `BadInput` if a pipeline has too many stages to measure concurrently."""
    if co_runners(plan) > max(cpus.cores(), 2):
        raise BadInput(
            f"search with {plan.mesh}: the stages of a pipeline are measured at the same time, and {plan.workers} "
            f"workers are more than this machine has cores ({cpus.cores()}). Search at most workers={cpus.cores()} "
            "with pipelines (--workers)."
        )


def spread_out(values: Sequence[int], most: int) -> list[int]:
    """Select at most ``most`` of the ascending ``values``: both ends, and others evenly spaced on a log scale.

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
    """Return how a strategy's ranks are simulated: ``folded``, ``vectors``, ``ranks``, or ``numbers`` if it reads
    values.
    """
    piece = Sizes("any", 0, 64, torch.float32, ((0, 64),))
    sized_run = run.few_steps(strategy, workers, piece, 2, StepCost(1.0, 0.1, 1, 64))
    try:
        outcome: Outcome = run.run(sized_run, lambda: Prices(None, workers))
    except BadInput as e:
        if isinstance(e.__cause__, NoNumbers):
            return "numbers"
        raise
    return outcome.how
