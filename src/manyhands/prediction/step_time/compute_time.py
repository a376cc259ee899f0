"""How long a step of a plan computes, and the source of that figure.

    measured     the user's own step, in as many processes as there are workers, on this machine
    operators    the sum of its operators' times, from this machine's tables
    roofline     the device's specification

In a pipeline it is the longest path through the schedule; the time in which a rank is idle there is the bubble.
"""

from __future__ import annotations

import functools
import math
import statistics
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Literal

import numpy as np
import torch

from manyhands.cluster import Cluster
from manyhands.cluster.measured import Curve, OperatorTime
from manyhands.communication.transports.common.events import Operation
from manyhands.data import Dataset
from manyhands.errors import BadInput
from manyhands.models import losses
from manyhands.operators.operator import Operator
from manyhands.optim import optimizers
from manyhands.parallelism.pipeline.scheduling.schedule import Action, makespan
from manyhands.plan import Decided
from manyhands.plan.engines import AUTO, EAGER
from manyhands.plan.partitioning import cut_of
from manyhands.prediction import operator_tables
from manyhands.prediction.analytic import data_sheet, operations
from manyhands.prediction.auto.engine_choice import find_chain_gain
from manyhands.prediction.context import Given
from manyhands.prediction.operator_tables import optimizer_step
from manyhands.prediction.profiles.cache import Profile
from manyhands.prediction.profiles.pipeline_stage import END
from manyhands.prediction.profiles.step_profile import profile
from manyhands.simulation import timing
from manyhands.simulation.costs.compression import Coding
from manyhands.simulation.costs.compute import StepCost
from manyhands.simulation.costs.exchange import Prices
from manyhands.simulation.faults.stragglers import Delays, Recorded

#: The sources of a worker's computing time.
Source = Literal["measured", "operators", "roofline"]
SOURCES: tuple[Source, ...] = ("measured", "operators", "roofline")
#: Seconds that fetching of samples is measured.
FETCH_S = 0.02
#: Torch's time for forward and backward over the recorded step's, and the relative error of that for one model.
#: Nine families of models gain 1.2 to 4.3 on one x86-64 core with AVX-512.
RECORDED_GAIN, GAIN_ERROR = 2.5, 0.5


@dataclass(frozen=True)
class Computed:
    """How long a step computes, and the source of that figure."""

    cost: StepCost
    delays: Delays | Recorded
    #: ``grid``: interpolated between measured shares, see `search.costs`.
    source: Source | Literal["grid"]
    spread: float = 0.0
    measured: Profile | None = None
    notes: tuple[str, ...] = ()
    #: In a pipeline: the fraction of its longest path in which each rank is idle.
    bubble: tuple[float, ...] = ()
    #: Prices of its exchanges, if they were measured with it.
    curves: tuple[Curve, ...] = ()
    #: The part of ``cost.compute_s`` that is exchanges inside a partitioned model, see `add_cut_cost`.
    cut_s: float = 0.0


def computing(
    given: Given,
    plan: Decided,
    *,
    compute: Source | None,
    fresh: bool,
    asked: Callable[[], Sequence[Operation]] = tuple,
) -> Computed:
    """How long a step of ``plan`` computes, from the source ``compute``, or from the best one available.

    ``asked`` returns what a strategy exchanges if it does not work in lock-step, see `profile`.
    """
    if compute is None:
        compute = "measured" if given.on_cores else "roofline"
    if compute == "measured":
        measured = profile(given, plan, fresh=fresh, asked=asked)
        notes = () if given.here else ("computing is measured here; the cluster's cores are assumed to be as fast",)
        return replace(as_measured(plan, measured), notes=notes)
    if cut_of(plan).divides:
        raise BadInput(
            f"compute={compute} with {plan.mesh}, shard={plan.shard}: parts of a model can only be measured, on a "
            "machine that can run them. Predict whole replicas (mesh=data=…), or leave compute out."
        )
    calculated = _calculate(given, plan, compute)
    if compute != "operators" or not given.here:
        return calculated
    slower = operator_tables.slower(*_nearest_rows(given.cluster, plan))
    samples = int(calculated.cost.samples)
    return correct_for_now(calculated, slower, fetch_s(given.splits.train, samples, threads=plan.threads))


def correct_for_now(calculated: Computed, slower: float, rest_s: float) -> Computed:
    """``calculated`` from tables, corrected for a machine that is ``slower`` times as slow now; ``rest_s`` is added."""
    return replace(calculated, cost=replace(calculated.cost.times(slower), rest_s=rest_s))


def fetch_s(data: Dataset, samples: int, *, threads: int, seconds: float = FETCH_S) -> float:
    """Median seconds to fetch ``samples`` random samples of ``data``, in a process with ``threads`` threads.

    It can be measured even where the model is not run; it is 10 to 25 % of a small model's step.
    """
    generator = torch.Generator().manual_seed(0)
    draw = functools.partial(torch.randint, len(data), (samples,), generator=generator)
    with timing.threads(threads):
        return statistics.median(timing.repeated(data.rows, seconds, prepare=draw))


def as_measured(plan: Decided, measured: Profile) -> Computed:
    """The computing time from a measured profile of ``plan``."""
    # If the measured steps compressed, their coding time is already in ``rest_s``.
    coding = Coding() if measured.plain else Coding(0.0, 0.0)
    elements = max(round(measured.elements), 1)
    cost = StepCost(measured.compute_s, measured.update_s, measured.samples, elements, measured.rest_s, coding=coding)
    return Computed(
        cost, Recorded(measured.factors, plan.workers), "measured", measured.spread, measured, curves=measured.curves
    )


def add_cut_cost(computed: Computed, prices: Prices) -> Computed:
    """Add the cost of the exchanges inside a partitioned model, on the cluster of ``prices``."""
    if computed.measured is None:
        return computed
    prices.begin()
    cut_s = sum(prices(exchange) * times for exchange, times in computed.measured.cut_exchanges)
    return replace(computed, cost=replace(computed.cost, compute_s=computed.cost.compute_s + cut_s), cut_s=cut_s)


def _calculate(given: Given, plan: Decided, compute: Source) -> Computed:
    """The computing time of a traced step, at the largest share of a batch and at half of it."""
    task, cluster, model, splits = given.task, given.cluster, given.model, given.splits
    share = math.ceil(given.share(plan))
    loss, notes, points, spread = losses.build(task.loss), list[str](), [], 0.0
    optimizer = optimizers.build(task.optimizer, model)
    update_s = 0.0
    for samples in sorted({max(share // 2, 1), share}):
        step = operations.count(model, *splits.train.rows(torch.arange(samples)), loss)
        if step.untraced:
            notes = [step.untraced]
        if compute == "operators":
            table, threads, co_runners = _nearest_rows(cluster, plan)
            priced = operator_tables.price(
                step, table, threads=threads, co_runners=co_runners, device=cluster.device, optimizer=optimizer
            )
            points.append((float(samples), priced.compute_s))
            update_s, spread = priced.seconds["update"], priced.error_s / priced.total_s
        else:
            points.append((float(samples), data_sheet.step_s(step, cluster.device)))
            update = operations.update(step.parameter_B, state=optimizer_step.states(optimizer))
            update_s = data_sheet.operator_s(update, cluster.device)
    if plan.engine == "native" and compute == "operators":
        gain = RECORDED_GAIN * find_chain_gain(task, plan, model, splits)
        points = [(samples, seconds / gain) for samples, seconds in points]
        spread = math.hypot(spread, GAIN_ERROR)
        notes.append(
            f"compute=operators assumes that engine=native is {gain:.1f} times as fast as eager; "
            "compute=measured times it"
        )
    elif plan.engine not in (AUTO, EAGER):
        notes.append(f"compute={compute} prices engine=eager, not engine={plan.engine}; use compute=measured")
    elif any(isinstance(module, Operator) for module in model.modules()):
        notes.append(f"compute={compute} prices torch's algorithms, not those of mh.operators; use compute=measured")
    elements = sum(p.numel() for p in model.parameters() if p.requires_grad)
    cost = StepCost(points[-1][1], update_s, share, elements, points=tuple(points) if len(points) > 1 else ())
    return Computed(cost, Delays((), plan.workers, task.seed), compute, spread, notes=tuple(notes))


def _nearest_rows(cluster: Cluster, plan: Decided) -> tuple[Sequence[OperatorTime], int, int]:
    """The table of operators, and the threads and co-runners of its rows that are nearest to those of ``plan``."""
    table = () if cluster.measured is None else cluster.measured.operators
    if not table:
        raise BadInput(
            f"compute=operators on {cluster.name}: it has no table of operators. `manyhands calibrate` measures one "
            "for this machine; compute=roofline needs none."
        )
    wanted = (plan.threads, min(plan.workers, cluster.devices_per_node))
    measured = {(row.threads, row.co_runners) for row in table}
    return table, *min(measured, key=lambda at: (abs(at[0] - wanted[0]), abs(at[1] - wanted[1])))


def through_stages(plan: Decided, computed: Computed, prices: Prices) -> Computed:
    """Replaces a rank's computing time by the longest path through the pipeline, and adds the bubble."""
    measured = computed.measured
    assert measured is not None
    order = cut_of(plan).schedule
    assert order is not None
    seconds = {(kind, stage): action_s for kind, stage, action_s in measured.actions}
    sizes_B = dict(measured.hops)
    last = {actions[-1] for actions in order.rows}
    # A stage may itself be cut and exchange in its actions. That time is spread in proportion to computing.
    stretch = 1 + computed.cut_s / measured.compute_s
    prices.begin()

    def cost(action: Action) -> float:
        own_s = stretch * seconds[action.kind, action.stage]
        return own_s + seconds.get((END, action.stage), 0.0) if action in last else own_s

    def hop_s(before: Action, after: Action) -> float:
        ranks = order.stage_rank(before.stage), order.stage_rank(after.stage)
        size_B = sizes_B.get(min(before.stage, after.stage), 0)
        return prices(Operation("send", size_B, 2, ranks, ranks[0], ranks[1], False, "cut"))

    span_s = makespan(order, cost, hop_s)
    busy = [sum(cost(a) for a in actions) / span_s for actions in order.rows]
    # Differences between stages are already in the path, so each rank varies about its own median.
    steady = measured.factors / np.median(measured.factors, axis=0)
    whole_path = replace(measured, compute_s=span_s, factors=steady)
    path_cost = replace(computed.cost, compute_s=span_s)
    bubble = tuple(1 - busy_share for busy_share in busy)
    return replace(computed, cost=path_cost, measured=whole_path, bubble=bubble, cut_s=0.0)
