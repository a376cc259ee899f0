"""Computes a training step's time on a cluster: the compute times of a `StepProfile`, plus the cost of communication
from `simulation.costs.exchange`.

    step = compute + exposed communication + wait + update (+ bubble), of rank 0 in virtual time

The strategy's own code runs on replicas without values (`simulation.sized.run`). That is impossible for a partitioned
model and for a strategy that reads values (a robust rule, a compressor); then the profiled rank's steps and exchanges
are replayed for all ranks in lockstep. In a pipeline the computing time is the longest path through the schedule; the
time in which a rank is idle there is the bubble.

On a cluster with named hosts, each worker computes at its host's speed, and buckets leave during the backward pass.
"""

import itertools
import math
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np

from manyhands.communication import get_transport
from manyhands.communication.counting import UNMEASURED_PURPOSES, compute_reference_bytes
from manyhands.communication.transports.common.events import CommOperation
from manyhands.errors import BadInput
from manyhands.parallel.interfaces import Measurement, Partners, Spread, Strategy
from manyhands.parallel.partitions.pipeline.scheduling.schedule import PipelineAction, compute_makespan
from manyhands.planning.prediction.context import PredictionContext
from manyhands.planning.prediction.large.layout import list_axis_ranks
from manyhands.planning.prediction.large.step import list_strategy_exchanges
from manyhands.planning.prediction.profiles.pipeline_stage import END_ACTION
from manyhands.planning.prediction.profiles.profile import StepProfile
from manyhands.planning.simulation.costs.buckets import count_exchanged_B, list_bucket_costs
from manyhands.planning.simulation.costs.exchange import ExchangeCosts
from manyhands.planning.simulation.faults.stragglers import RecordedDelays
from manyhands.planning.simulation.replica import describe_flat_buffers
from manyhands.planning.simulation.result import SimulationOutcome, VirtualTrace
from manyhands.planning.simulation.simulator import build_sized_run, summarize_outcome
from manyhands.planning.simulation.sized import lockstep
from manyhands.planning.simulation.sized import run as sized_run
from manyhands.planning.simulation.unequal_workers import describe_unequal_workers
from manyhands.tasks.optim import optimizers
from manyhands.training.plan import ResolvedPlan
from manyhands.training.plan.partitioning import build_cut

#: Maximum ranks × steps to simulate for strategies whose ranks run one by one.
MAX_RANK_STEPS = 40_000
#: The same if fewer steps would hold no exchange. Rarer exchanges are left out, with a note.
MAX_RANK_STEPS_FOR_PERIOD = 200_000
#: Longer periods are replayed as this many steps, with a part of an exchange.
MAX_REPLAYED_PERIOD = 1000
#: The fewest periods to simulate of exchanges that continue in the background: the first and the last one differ.
MIN_STREAMED_PERIODS = 8
#: If fewer periods were timed, the strategy's declared traffic replaces the exchanges that happened to fall into them.
MIN_TIMED_PERIODS = 4
#: Steps simulated to find out what a strategy exchanges.
PROBE_STEPS = 20


@dataclass(frozen=True)
class CostEstimate:
    """The estimated cost of a step profile on one cluster."""

    #: The record of the task's whole run.
    summary: Measurement
    #: Seconds of all simulated exchanges, by the source of their cost, and the total error of those seconds.
    exchange_s: dict[str, float]
    exchange_spread_s: float
    #: What the estimate leaves out.
    notes: tuple[str, ...] = ()


def count_steps_to_simulate(strategy: Strategy, workers: int, at_least: int, run_steps: int = sys.maxsize) -> int:
    """Round ``at_least`` up to whole periods of the exchanges in a run of ``run_steps``; never more than those."""
    period = strategy.period(workers, run_steps)
    periods = max(-(-at_least // period), MIN_STREAMED_PERIODS if strategy.exchange.is_streamed else 1)
    return min(period * periods, run_steps)


def lengthen_run(context: PredictionContext, plan: ResolvedPlan, at_least: int) -> PredictionContext:
    """Lengthen the context's task to ``at_least`` steps, in whole periods: a short run may never exchange."""
    steps = count_steps_to_simulate(plan.strategy, plan.workers, at_least)
    return context if context.steps >= steps else replace(context, task=replace(context.task, epochs=None, steps=steps))


def compute_step_cost(
    context: PredictionContext,
    plan: ResolvedPlan,
    profile: StepProfile,
    *,
    steps: int,
    spans: VirtualTrace | None = None,
) -> CostEstimate:
    """Estimate a plan's run time on a cluster from its step profile, by simulating about ``steps`` steps.

    They are rounded up to whole periods of the strategy's exchanges, and a warm-up is simulated separately.
    ``spans`` records who did what when, unless the steps are replayed in lockstep.
    """
    if context.here:
        prices = ExchangeCosts(context.cluster, plan.workers, plan.transport, profile.curves)
    else:
        prices = ExchangeCosts(context.cluster, plan.workers, plan.transport if context.cluster.hosts else None)
    sent_share = 1.0
    if prices.between_hosts is not None:
        prices.between_hosts.pause_for(plan.strategy, profile.cost)
        if buckets := list_bucket_costs(context.task, plan, context.model, context.splits.train):
            whole_B = count_exchanged_B(plan, context.model)
            compute_s = profile.cost.compute(context.samples_per_worker(plan))
            prices.between_hosts.overlap_with_backward(buckets, float(compute_s), whole_B)
            sent_share = sum(bucket.size_B for bucket in buckets) / whole_B
    if profile.plain and plan.strategy.servers_apply_optimizer:  # otherwise the cost of a push includes it
        prices.serving_s_per_B = profile.cost.update(1) / _get_itemsize(context)

    bubble = None
    if build_cut(plan).is_partitioned:
        in_model_s = prices.sum_s(profile.cut_exchanges)
        if plan.mesh["pipeline"] > 1:
            profile, bubble = _find_critical_path(
                plan, profile, prices, in_model_s=in_model_s, slowdowns=context.cluster.list_slowdowns(plan.workers)
            )
            in_model_s = 0.0  # the path includes it
        outcome = _replay_in_lockstep(context, plan, profile, prices=prices, in_model_s=in_model_s)
    else:
        try:
            outcome = _simulate_strategy(context, plan, profile, prices=prices, steps=steps, spans=spans)
        except BadInput:
            if profile.plain:
                raise  # the profile's exchanges are not this strategy's, so they cannot be replayed
            outcome = _replay_in_lockstep(context, plan, profile, prices=prices, in_model_s=0.0)

    summary = _extend_to_whole_run(context, plan, outcome)
    summary = replace(summary, sent_B_per_step=summary.sent_B_per_step * sent_share)
    if bubble is not None:
        summary = replace(summary, bubble_by_worker=bubble)
    return CostEstimate(summary, prices.sources, prices.spread_s, tuple(outcome.notes))


def list_requested_operations(context: PredictionContext, plan: ResolvedPlan) -> list[CommOperation]:
    """List the communication operations of a few steps of a plan's strategy; empty if they depend on tensor values."""
    numel = sum(p.numel() for p in context.model.parameters() if p.requires_grad)
    profile = StepProfile(compute_s=1e-3, update_s=1e-4, rest_s=0.0, samples=1.0, elements=numel, plain=True)
    prices = _ExchangeRecorder(plan.workers)
    try:
        _simulate_strategy(replace(context, here=True), plan, profile, prices=prices, steps=PROBE_STEPS)
    except BadInput:
        return []
    return list(prices.operations)


class _ExchangeRecorder(ExchangeCosts):
    """A cost model that records which communication operations are requested, and charges no time for them."""

    def __init__(self, workers: int) -> None:
        super().__init__(None, workers)
        self.operations: dict[CommOperation, None] = {}

    def __call__(self, operation: CommOperation) -> float:
        self.operations[operation] = None
        return super().__call__(operation)


def _simulate_strategy(
    context: PredictionContext,
    plan: ResolvedPlan,
    profile: StepProfile,
    *,
    prices: ExchangeCosts,
    steps: int,
    spans: VirtualTrace | None = None,
) -> SimulationOutcome:
    """Run the strategy on replicas that have sizes but no values. Raise `BadInput` if it reads values."""
    task = context.task
    workers = plan.workers
    optimizer = optimizers.build(task.optimizer, context.model)
    if context.here:
        shares_memory = get_transport(plan.transport).shares_memory
    else:
        shares_memory = context.cluster.count_nodes(workers) == 1 and prices.between_hosts is None
    buffer_specs = describe_flat_buffers(context.model, optimizer)
    run = build_sized_run(
        task, plan, context.cluster, context.splits, buffer_specs, optimizer, profile.cost, shares_memory=shares_memory
    )
    if profile.factors.size:
        run = replace(run, delays=RecordedDelays(profile.factors, workers))
    steps = min(steps, max(MAX_RANK_STEPS // workers, 20))
    warmup, later_strategy = plan.strategy.split_warmup()
    if warmup >= context.steps or context.steps <= steps:
        return sized_run.run(run.truncate(min(steps, context.steps)), lambda: prices, spans)
    later_steps = count_steps_to_simulate(later_strategy, workers, steps, context.steps - warmup)
    ranks = 1 if later_strategy.exchange.partners is Partners.ALL and run.unequal is None else workers
    if later_steps * ranks > max(MAX_RANK_STEPS_FOR_PERIOD, 2 * steps * ranks):
        short = sized_run.run(run.truncate(steps), lambda: prices, spans)
        return replace(short, notes=[f"only the first {steps} steps are simulated, so rarer exchanges are left out"])
    later = sized_run.run(replace(run.truncate(later_steps), strategy=later_strategy), lambda: prices, spans)
    if not warmup:
        return later
    first = sized_run.run(run.truncate(min(steps, warmup)), lambda: prices, None)
    longer = first if 2 * warmup > context.steps else later  # which has the median step
    longer.clocks.set_totals(
        [(warmup / first.steps, first.clocks), ((context.steps - warmup) / later.steps, later.clocks)]
    )
    return replace(longer, steps=context.steps)


def _replay_in_lockstep(
    context: PredictionContext, plan: ResolvedPlan, profile: StepProfile, *, prices: ExchangeCosts, in_model_s: float
) -> SimulationOutcome:
    """Replay the measured steps on all workers, which wait for the slowest and then exchange.

    ``in_model_s``: the cost of a step's exchanges inside a partitioned model.
    """
    workers = plan.workers
    batch = context.task.batch_size
    profile = _declare_rare_exchanges(context, plan, profile)
    exchanges = [
        (op, times) for op, times in profile.exchanges if op.purpose != "cut" and op.purpose not in UNMEASURED_PURPOSES
    ]
    exchange_s = prices.sum_s(exchanges)
    exchanges_per_step = min(max((times for _, times in exchanges), default=0.0), 1.0)
    period = min(round(1 / exchanges_per_step), MAX_REPLAYED_PERIOD) if exchanges_per_step else 0

    measured_s = profile.factors * (profile.compute_s + profile.rest_s) + in_model_s + profile.update_s
    timed_steps, measured_ranks = measured_s.shape
    steps = timed_steps + -timed_steps % (period or 1)  # in whole periods
    steps_s = measured_s[:, np.arange(workers) % measured_ranks]
    if plan.mesh["pipeline"] == 1 and (unequal := describe_unequal_workers(plan, context.cluster, profile.cost, batch)):
        own_s = steps_s - in_model_s
        if unequal.weights:
            own_s += profile.cost.compute(np.array(unequal.split(batch))) - profile.compute_s
        steps_s = own_s * unequal.slowdowns + in_model_s

    counted = [(op, times) for op, times in profile.exchanges if op.purpose in ("step", "cut")]
    sent_B = sum(compute_reference_bytes(op.name, op.payload_B, op.size) * times for op, times in counted)
    sent_B += plan.micro_batches * profile.sent_here_B
    clocks = replace(
        lockstep.replay(
            itertools.islice(itertools.cycle(steps_s), steps), workers, period=period, exchange_s=exchange_s * period
        ),
        compute_s=float(profile.compute_s * steps),
        communicate_s=(exchange_s + in_model_s) * steps,
        update_s=profile.update_s * steps,
        sent_B=round(sent_B * steps),
    )
    return SimulationOutcome(clocks, steps=steps, samples=steps * batch, epochs=0.0, how="mirrored")


def _declare_rare_exchanges(context: PredictionContext, plan: ResolvedPlan, profile: StepProfile) -> StepProfile:
    """Return the profile with the strategy's declared exchanges, if too few steps were timed to count them."""
    strategy = plan.strategy.split_warmup()[1]
    period = strategy.period(plan.workers, context.steps)
    if (
        period == 1
        or strategy.exchange.partners is not Partners.ALL
        or not 0 < profile.steps < MIN_TIMED_PERIODS * period
    ):
        return profile
    kept = [(op, times) for op, times in profile.exchanges if op.purpose != "step"]
    if strategy.traffic_is_upper_bound and len(kept) < len(profile.exchanges):
        return profile  # only the timed payloads show how well the values compress
    shapes = [tuple(p.shape) for p in context.model.parameters() if p.requires_grad]
    whole_B = strategy.traffic_for_shapes(shapes, plan.mesh["data"], _get_itemsize(context)).sent_B_per_step
    sent_B = whole_B * profile.elements / sum(map(math.prod, shapes))  # of one worker's shard
    return replace(profile, exchanges=(*kept, *list_strategy_exchanges(plan, sent_B)))


def _get_itemsize(context: PredictionContext) -> int:
    return next((p.element_size() for p in context.model.parameters() if p.requires_grad), 4)


def _find_critical_path(
    plan: ResolvedPlan, profile: StepProfile, prices: ExchangeCosts, *, in_model_s: float, slowdowns: Sequence[float]
) -> tuple[StepProfile, list[float]]:
    """Return the profile with the pipeline's critical path as its compute time, and each rank's idle fraction."""
    schedule = build_cut(plan).schedule
    assert schedule is not None
    sizes_B = dict(profile.hops)
    ranks = list_axis_ranks(plan.mesh, "pipeline")
    seconds = {
        (kind, stage): action_s * slowdowns[ranks[schedule.stage_rank(stage)]]
        for kind, stage, action_s in profile.actions
    }
    last_actions = {actions[-1] for actions in schedule.rows}
    # A stage may itself be partitioned and exchange in its actions. That time is spread in proportion to computing.
    stretch = 1 + in_model_s / profile.compute_s

    def compute_action_s(action: PipelineAction) -> float:
        own_s = stretch * seconds[action.kind, action.stage]
        return own_s + seconds.get((END_ACTION, action.stage), 0.0) if action in last_actions else own_s

    def compute_hop_s(before: PipelineAction, after: PipelineAction) -> float:
        sender, receiver = (ranks[schedule.stage_rank(action.stage)] for action in (before, after))
        size_B = sizes_B.get(min(before.stage, after.stage), 0)
        send = CommOperation("send", size_B, 2, (sender, receiver), source=sender, destination=receiver, purpose="cut")
        return prices.sum_s([(send, 1)])

    path_s = compute_makespan(schedule, compute_action_s, compute_hop_s, queues=prices.between_hosts is not None)
    bubble = [1 - sum(map(compute_action_s, actions)) / path_s for actions in schedule.rows]
    # Differences between stages are already in the path, so each rank varies about its own median.
    factors = profile.factors / np.median(profile.factors, axis=0)
    return replace(profile, compute_s=path_s, factors=factors), bubble


def _extend_to_whole_run(context: PredictionContext, plan: ResolvedPlan, outcome: SimulationOutcome) -> Measurement:
    """Extrapolate the simulated steps, at their mean time, to a summary of the task's whole training run."""
    parameters = sum(p.numel() for p in context.model.parameters())
    simulated = summarize_outcome(context.task, plan, context.splits, outcome, parameters, None)
    mean_s = max(outcome.clocks.last) / max(outcome.steps, 1)
    return replace(
        simulated,
        transport=plan.transport,
        steps=context.steps,
        epochs=context.steps / context.steps_per_epoch,
        wall_s=mean_s * context.steps,
        samples_per_s=context.step_samples / mean_s if mean_s else 0.0,
        step_s=simulated.step_s if outcome.steps else Spread(0.0, 0.0, 0.0),
        peak_memory_B=0,
    )
