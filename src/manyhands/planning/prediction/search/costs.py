"""Estimates the cost of many plans from a few measured or calculated steps.

    setup      (workers side by side, threads of each): they slow each other down through caches and memory
    share      samples of one pass: ⌈⌈B / replicas⌉ / micro-batches⌉

For each setup, at most `MAX_MEASURED_SHARES` shares are measured by one worker group; `profiles.profile`
interpolates between them. They run a step of plain synchronous training, so a strategy's own arithmetic is not
included. If a plan needs a different step (a partitioned model, or a compressor or rule that reads values), that step
itself is measured, for at most `MAX_PROFILED_PLANS` plans.
"""

import dataclasses
import functools
import math
import time
from collections.abc import Sequence

import torch

from manyhands._internal.host import cpus
from manyhands.communication import get_transport
from manyhands.communication.topology import Mesh
from manyhands.communication.transports import SINGLE_WORKER, choose_process_transport
from manyhands.errors import BadInput, ManyhandsError, Problem
from manyhands.launch import environment
from manyhands.parallel.interfaces import Strategy
from manyhands.parallel.strategies.synchronous import Synchronous
from manyhands.planning.cluster import Cluster, Quantity
from manyhands.planning.prediction import step_time
from manyhands.planning.prediction.context import PredictionContext
from manyhands.planning.prediction.memory.capacity import find_memory_problem, get_available_B
from manyhands.planning.prediction.memory.footprint import predict_memory
from manyhands.planning.prediction.memory.parts import PlanMemory
from manyhands.planning.prediction.profiles.measured_step import count_co_runners, measure_profiles
from manyhands.planning.prediction.profiles.profile import StepProfile, interpolate_profiles
from manyhands.planning.prediction.profiles.sources import get_step_profile
from manyhands.planning.prediction.step_time import ERRORS_BY_SOURCE, Prediction, Source
from manyhands.planning.prediction.step_time.step_cost import count_steps_to_simulate, lengthen_run
from manyhands.planning.simulation.costs.compute import ComputeCost
from manyhands.planning.simulation.costs.exchange import ExchangeCosts
from manyhands.planning.simulation.replica import FlatBufferSpec
from manyhands.planning.simulation.result import SimulationOutcome
from manyhands.planning.simulation.sized import run
from manyhands.planning.simulation.sized.tensors import MissingValuesError
from manyhands.training.plan import ResolvedPlan
from manyhands.training.plan.partitioning import build_cut
from manyhands.training.plan.shares import EQUAL_SHARES
from manyhands.training.task import Task

#: Vectors as long as the parameters that a strategy may keep, besides one per worker.
MAX_EXTRA_COPIES = 4
#: Maximum shares measured per setup; a step's time is nearly linear in the batch between factors of two or four.
MAX_MEASURED_SHARES = 4
#: Steps simulated of a plan, rounded up to whole periods of its exchanges; the second if its ranks run one by one.
SIMULATED_STEPS, SIMULATED_STEPS_PER_RANK = 16, 12
#: Maximum steps per search of ranks that run one by one, e.g. with a server: 90 to 150 µs each.
MAX_RANK_STEPS = 5_000
#: Maximum plans per search whose own step is measured, 1 to 1.5 s each.
MAX_PROFILED_PLANS = 8

ProfilingSetup = tuple[int, int, str]


# -- memory filter -----------------------------------------------------------------------------------------------------
# Checks whether plans fit into memory: by a cheap upper bound first, and by `memory.capacity` if that is inconclusive.
#
#     bound = what one worker holds with the whole batch + (4 + P) copies of its parameters
#
# A worker's share is at most the whole batch, and a strategy keeps at most one vector per worker and a few of its own.
# So a plan within the bound fits. A footprint takes 5 to 100 ms, too long for a thousand plans.


class MemoryFilter:
    """Checks plans for a task against the memory of a cluster, or of this machine as the system reports it."""

    def __init__(self, context: PredictionContext) -> None:
        self._context = context
        self._shares_memory = context.cluster.device.kind == "cpu"  # among the workers of a node
        self._cluster = _with_local_memory(context.cluster) if context.here else context.cluster
        self._footprints: dict[ResolvedPlan, PlanMemory] = {}
        self._parameters_B = sum(p.numel() * p.element_size() for p in context.model.parameters())

    def short(self, plan: ResolvedPlan, margin: float) -> Problem | None:
        """Return the memory shortfall if a fraction ``margin`` must stay free, or None if the plan fits."""
        alone = to_plain_plan(plan, 1, SINGLE_WORKER if self._context.here else plan.transport)
        vectors_B = (MAX_EXTRA_COPIES + plan.workers) * self._parameters_B
        if self._compute_bound_B(plan, self._get_footprint(alone), vectors_B) <= get_available_B(self._cluster) * (
            1 - margin
        ):
            return None
        return self._find_footprint_problem(plan, margin)

    def _find_footprint_problem(self, plan: ResolvedPlan, margin: float) -> Problem | None:
        return find_memory_problem(self._get_footprint(plan), self._cluster, plan.workers, margin)

    def needed_B(self, plan: ResolvedPlan) -> int:
        """Return the bytes that the largest worker needs: its resident set on CPU, its tensors on a GPU."""
        memory = self._get_footprint(plan)
        return memory.resident_B if self._shares_memory else memory.tensors_B

    def _compute_bound_B(self, plan: ResolvedPlan, alone: PlanMemory, vectors_B: int) -> int:
        if not self._shares_memory:
            return alone.tensors_B + vectors_B
        return min(plan.workers, self._cluster.devices_per_node) * (alone.resident_B + vectors_B)

    def _get_footprint(self, plan: ResolvedPlan) -> PlanMemory:
        key = dataclasses.replace(plan, threads=1)
        if key not in self._footprints:
            context = self._context
            self._footprints[key] = predict_memory(
                context.task, key, context.model, context.splits, data_dir=context.data_dir
            )
        return self._footprints[key]


def to_plain_plan(plan: ResolvedPlan, workers: int, transport: str) -> ResolvedPlan:
    """Return ``plan`` with ``workers`` full replicas that only average gradients, without micro-batches."""
    return dataclasses.replace(
        plan,
        strategy=Synchronous(update="replicated"),
        mesh=Mesh(data=workers),
        workers=workers,
        transport=transport,
        micro_batches=1,
        compress=None,
        tensor=None,
        pipeline=None,
        shard=None,
        recompute=False,
        shares=EQUAL_SHARES,
    )


def _with_local_memory(cluster: Cluster) -> Cluster:
    """Return ``cluster`` with this machine's memory, shared by any number of workers."""
    memory_B = environment.get_memory_B()
    node = dataclasses.replace(cluster.node, devices=Quantity(4096, "count", "any number of workers"))
    if memory_B is not None:
        node = dataclasses.replace(node, memory=Quantity(memory_B, "B", "the operating system"))
    return dataclasses.replace(cluster, node=node)


# -- costs -------------------------------------------------------------------------------------------------------------


class ModeledPlanCosts(MemoryFilter):
    """Estimates the cost of plans for a task on a cluster; `MemoryFilter` checks their memory."""

    def __init__(self, context: PredictionContext, *, compute: Source | None = None, fresh: bool = False) -> None:
        super().__init__(context)
        self._fresh = fresh
        self._compute: Source = compute or ("measured" if context.computes_on_cpu else "roofline")
        self._profiles: dict[ProfilingSetup, list[StepProfile]] = {}
        self._failures: dict[ProfilingSetup, ManyhandsError] = {}  # raised for each plan with this setup
        self._how = functools.cache(_find_simulation_mode)
        self.measuring_s = 0.0

    def begin(self, plans: Sequence[ResolvedPlan]) -> None:
        """Measure the steps that are needed to estimate the cost of ``plans``; only these can then be estimated."""
        start = time.perf_counter()
        needed: dict[ProfilingSetup, dict[int, ResolvedPlan]] = {}
        for plan in plans:
            needed.setdefault(self._get_setup(plan), {}).setdefault(self._count_pass_samples(plan), plan)
        for setup, shares in needed.items():
            chosen = select_log_spaced(sorted(shares), MAX_MEASURED_SHARES)
            # Only these may use a faster engine.
            whole = [plan for plan in shares.values() if not build_cut(plan).is_partitioned]
            try:
                self._profiles[setup] = self._profile_setup(setup, chosen, next(iter(whole or shares.values())))
            except ManyhandsError as e:
                self._failures[setup] = e
        self.measuring_s += time.perf_counter() - start

    def effort(self, plan: ResolvedPlan) -> tuple[str, float]:
        """Return how expensive it is to estimate a plan: the name of a search budget, and the fraction of that budget
        used (0 if negligible).
        """
        mode = "numbers" if build_cut(plan).is_partitioned else self._how(plan.strategy, min(plan.workers, 2))
        if mode == "numbers":
            if self._compute != "measured":
                if build_cut(plan).is_partitioned:
                    self._get_profile(self._context.task, plan)  # raises as `predict` does: parts can only be measured
                return "", 0.0
            _check_measurable(plan)
            return f"{MAX_PROFILED_PLANS} plans whose own step is measured", 1 / MAX_PROFILED_PLANS
        if mode == "ranks":
            ranks = plan.workers * (1 + plan.strategy.count_server_ranks(in_memory=False))
            steps = count_steps_to_simulate(plan.strategy, plan.workers, SIMULATED_STEPS_PER_RANK)
            return f"{MAX_RANK_STEPS:,} steps of workers simulated one by one", ranks * steps / MAX_RANK_STEPS
        return "", 0.0

    def least_s(self, plan: ResolvedPlan) -> float:
        """Return a lower bound for an epoch's time: work divided evenly among all workers, without communication."""
        cost = self._interpolate_profile(plan).cost
        return (
            self._context.steps_per_epoch
            * float(cost.compute(self._context.samples_per_worker(plan)))
            * (1 - ERRORS_BY_SOURCE["grid"])
        )

    def price(self, plan: ResolvedPlan) -> Prediction:
        """Predict the cost of ``plan``. Raise `BadInput` if it cannot be predicted."""
        mode = "numbers" if build_cut(plan).is_partitioned else self._how(plan.strategy, min(plan.workers, 2))
        profile = None if mode == "numbers" else self._interpolate_profile(plan)
        steps = SIMULATED_STEPS_PER_RANK if mode == "ranks" else SIMULATED_STEPS
        context = lengthen_run(self._context, plan, steps)
        return step_time.predict_step(
            context, plan, compute=self._compute, fresh=self._fresh, profile=profile, steps=steps
        )

    def _get_setup(self, plan: ResolvedPlan) -> ProfilingSetup:
        """Return the number of concurrent workers (as if the model were not partitioned), their threads and device."""
        if self._compute == "roofline":
            return 1, 1, plan.device
        return count_co_runners(dataclasses.replace(plan, mesh=Mesh(data=plan.workers))), plan.threads, plan.device

    def _count_pass_samples(self, plan: ResolvedPlan) -> int:
        """Return the samples per forward pass; for a partitioned model, an even share of the work, for `least_s`."""
        return max(math.ceil(self._context.samples_per_worker(plan) / _count_passes(plan)), 1)

    def _profile_setup(self, setup: ProfilingSetup, shares: Sequence[int], template: ResolvedPlan) -> list[StepProfile]:
        """Measure or calculate a plain synchronous step's profile at each per-worker batch size in ``shares``, for one
        setup of concurrent workers, threads and device.
        """
        context = self._context
        (side_by_side, threads, device) = setup
        keeps_transport = device != "cpu" or get_transport(template.transport).has_concurrent_threads()
        transport = template.transport if keeps_transport else choose_process_transport()
        transport = SINGLE_WORKER if side_by_side == 1 else transport
        plain_plan = dataclasses.replace(to_plain_plan(template, side_by_side, transport), threads=threads)
        batches = [min(share * side_by_side, len(context.splits.train)) for share in shares]
        if self._compute == "measured":
            measure_profiles(context, plain_plan, batches, fresh=self._fresh)
        return [self._get_profile(dataclasses.replace(context.task, batch_size=batch), plain_plan) for batch in batches]

    def _get_profile(self, task: Task, plan: ResolvedPlan) -> StepProfile:
        return get_step_profile(dataclasses.replace(self._context, task=task), plan, compute=self._compute, fresh=False)

    def _interpolate_profile(self, plan: ResolvedPlan) -> StepProfile:
        """Interpolate a plan's step profile between the batch sizes profiled with the same worker setup."""
        setup = self._get_setup(plan)
        if setup in self._failures:
            raise self._failures[setup]
        return interpolate_profiles(self._profiles[setup], self._count_pass_samples(plan), _count_passes(plan))


def _check_measurable(plan: ResolvedPlan) -> None:
    """Raise `BadInput` if a pipeline has too many stages to measure concurrently."""
    if count_co_runners(plan) > max(cpus.count_usable_cores(), 2):
        raise BadInput(
            f"search with {plan.mesh}: the stages of a pipeline are measured at the same time, and {plan.workers} "
            f"workers are more than this machine has cores ({cpus.count_usable_cores()}). Search at most "
            f"workers={cpus.count_usable_cores()} with pipelines (--workers)."
        )


def select_log_spaced(values: Sequence[int], most: int) -> list[int]:
    """Select at most ``most`` of the ascending ``values``: both ends, and others evenly spaced on a log scale.

    >>> select_log_spaced([1, 2, 4, 8, 16, 32, 64], 4)
    [1, 4, 16, 64]
    """
    if len(values) <= most:
        return list(values)
    ratio = values[-1] / values[0]
    targets = [values[0] * ratio ** (i / (most - 1)) for i in range(most)]
    return sorted({min(values, key=lambda v: abs(v - target)) for target in targets})


def _count_passes(plan: ResolvedPlan) -> int:
    return 1 if build_cut(plan).is_partitioned else plan.micro_batches


def _find_simulation_mode(strategy: Strategy, workers: int) -> str:
    """Return how a strategy can be simulated: ``folded`` or ``vectors`` (one rank stands for all), ``ranks`` (each rank
    separately), or ``numbers`` if it needs real tensor values.
    """
    piece = FlatBufferSpec("any", 0, 64, torch.float32, ((0, 64),))
    sized_run = run.build_probe_run(strategy, workers, piece, 2, ComputeCost(1.0, 0.1, 1, 64))
    try:
        outcome: SimulationOutcome = run.run(sized_run, lambda: ExchangeCosts(None, workers))
    except BadInput as e:
        if isinstance(e.__cause__, MissingValuesError):
            return "numbers"
        raise
    return outcome.how
