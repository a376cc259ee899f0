"""Obtains a training step's profile by measuring it, from calibrated operator times, or from a roofline model.

measured     the user's own step, in as many processes as there are workers, on this machine
operators    the sum of its operators' times, from this machine's tables
roofline     the device's specification
"""

import functools
import math
import statistics
from collections.abc import Callable, Sequence
from dataclasses import replace

import torch

from manyhands._internal import timing
from manyhands.communication.transports.common.events import CommOperation
from manyhands.engine.kernels.bindings import library
from manyhands.engine.native import runs_in_blocks
from manyhands.engine.operators.operator import Operator
from manyhands.errors import BadInput
from manyhands.planning.cluster import Cluster
from manyhands.planning.cluster.measured import OperatorTime
from manyhands.planning.prediction import operator_tables
from manyhands.planning.prediction.analytic import data_sheet, operations
from manyhands.planning.prediction.context import PredictionContext
from manyhands.planning.prediction.large.layout import is_on_meta
from manyhands.planning.prediction.large.step import calculate_meta_profile
from manyhands.planning.prediction.operator_tables import step_estimate
from manyhands.planning.prediction.profiles.measured_step import measure_profile
from manyhands.planning.prediction.profiles.profile import Source, StepProfile
from manyhands.planning.simulation.unequal_workers import measure_device_slowdown
from manyhands.tasks.data import Dataset
from manyhands.tasks.models import losses
from manyhands.tasks.optim import optimizers
from manyhands.training.plan import ResolvedPlan
from manyhands.training.plan.engines import AUTO, EAGER
from manyhands.training.plan.partitioning import build_cut
from manyhands.training.task import format_spec

#: Seconds that fetching of samples is measured.
FETCH_MEASUREMENT_S = 0.02
#: Torch's time for forward and backward over the recorded step's, and the relative error of that for one model.
#: Nine families of models gain 1.2 to 4.3 on one x86-64 core with AVX-512.
RECORDED_GAIN, GAIN_ERROR = 2.5, 0.5
#: The same for a model that runs block by block, with more Python and copies.
BLOCK_GAIN = 1.4


def get_step_profile(
    context: PredictionContext,
    plan: ResolvedPlan,
    *,
    compute: Source | None,
    fresh: bool,
    asked: Callable[[], Sequence[CommOperation]] = tuple,
) -> StepProfile:
    """Return the profile of a plan's training step, by the method that ``compute`` names or else the best one
    available.

    ``asked`` returns what a strategy exchanges if it does not work in lockstep, see `measure_profile`.
    """
    if is_on_meta(context.model):
        if compute not in (None, "roofline"):
            raise BadInput(
                f"compute={compute} with model {format_spec(context.task.model)}: it is too large for this machine, so "
                "it has no weights here. Use compute=roofline, or leave compute out."
            )
        return calculate_meta_profile(context, plan)
    if compute is None:
        compute = "measured" if context.computes_on_cpu else "roofline"
    if compute == "measured":
        measured = measure_profile(context, plan, fresh=fresh, asked=asked)
        if context.cluster.hosts:
            slower = measure_device_slowdown(context.cluster, plan.threads)
            note = "computing is measured here, and scaled by the hosts' speeds at a matrix product"
            return replace(correct_for_host_speed(measured, slower, slower * measured.rest_s), notes=(note,))
        notes = () if context.here else ("computing is measured here; the cluster's cores are assumed to be as fast",)
        return replace(measured, notes=notes)
    if build_cut(plan).is_partitioned:
        raise BadInput(
            f"compute={compute} with {plan.mesh}, shard={plan.shard}: parts of a model can only be measured, on a "
            "machine that can run them. Predict whole replicas (mesh=data=…), or leave compute out."
        )
    calculated = _calculate_profile(context, plan, compute)
    if compute != "operators" or not context.here:
        return calculated
    slower = operator_tables.measure_slowdown(*_find_nearest_rows(context.cluster, plan))
    samples = int(calculated.samples)
    return correct_for_host_speed(
        calculated, slower, measure_fetch_s(context.splits.train, samples, threads=plan.threads)
    )


def correct_for_host_speed(calculated: StepProfile, slower: float, rest_s: float) -> StepProfile:
    """Scale a calculated step profile by the machine's current slowdown, and set its remaining time per step
    (``rest_s``).
    """
    cost = calculated.cost.scale_by(slower)
    actions = tuple((kind, stage, slower * seconds) for kind, stage, seconds in calculated.actions)
    return replace(
        calculated, compute_s=cost.compute_s, update_s=cost.update_s, points=cost.points, rest_s=rest_s, actions=actions
    )


def measure_fetch_s(data: Dataset, samples: int, *, threads: int, seconds: float = FETCH_MEASUREMENT_S) -> float:
    """Measure the median seconds to fetch a random batch of the given size from a dataset, with ``threads`` threads.

    It can be measured even where the model is not run; it is 10 to 25 % of a small model's step.
    """
    generator = torch.Generator().manual_seed(0)
    draw = functools.partial(torch.randint, len(data), (samples,), generator=generator)
    with timing.use_torch_threads(threads):
        return statistics.median(timing.time_repeatedly(data.rows, seconds, prepare=draw))


def _calculate_profile(context: PredictionContext, plan: ResolvedPlan, compute: Source) -> StepProfile:
    """Calculate a step profile from traced operators, at the largest per-worker batch size and at half of it."""
    task = context.task
    cluster = context.cluster
    model = context.model
    splits = context.splits
    share = math.ceil(context.samples_per_worker(plan))
    loss = losses.build(task.loss)
    notes = list[str]()
    points = []
    spread = 0.0
    optimizer = optimizers.build(task.optimizer, model)
    update_s = 0.0
    for samples in sorted({max(share // 2, 1), share}):
        step = operations.trace_step(model, *splits.train.rows(torch.arange(samples)), loss)
        if step.untraced:
            notes = [step.untraced]
        if compute == "operators":
            table, threads, co_runners = _find_nearest_rows(cluster, plan)
            estimate = operator_tables.estimate_step(
                step, table, threads=threads, co_runners=co_runners, device=cluster.device, optimizer=optimizer
            )
            points.append((float(samples), estimate.compute_s))
            update_s = estimate.seconds["update"]
            spread = estimate.error_s / estimate.total_s
        else:
            points.append((float(samples), data_sheet.estimate_step_s(step, cluster.device)))
            update = operations.make_update_operator(
                step.parameter_B, state=step_estimate.count_state_tensors(optimizer)
            )
            update_s = data_sheet.estimate_operator_s(update, cluster.device)
    if plan.engine == "native" and compute == "operators":
        gain = _estimate_engine_gain(context, product_share=estimate.products_s / estimate.compute_s)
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
    return StepProfile(
        compute_s=points[-1][1],
        update_s=update_s,
        rest_s=0.0,
        samples=share,
        elements=sum(p.numel() for p in model.parameters() if p.requires_grad),
        points=tuple(points),
        source=compute,
        spread=spread,
        plain=True,
        notes=tuple(notes),
    )


def _estimate_engine_gain(context: PredictionContext, *, product_share: float) -> float:
    """Estimate the native engine's speed-up. Products gain nothing where it calls the same library as torch."""
    gain = BLOCK_GAIN if runs_in_blocks(context.model) else RECORDED_GAIN
    unchanged = product_share if context.here and not library.has_faster_products() else 0.0
    return 1 / (unchanged + (1 - unchanged) / gain)


def _find_nearest_rows(cluster: Cluster, plan: ResolvedPlan) -> tuple[Sequence[OperatorTime], int, int]:
    """Return the cluster's table of operator times, with the calibrated numbers of threads and concurrent processes
    that are nearest to the plan's.
    """
    table = () if cluster.measured is None else cluster.measured.operators
    if not table:
        raise BadInput(
            f"compute=operators on {cluster.name}: it has no table of operators. `manyhands calibrate` measures one "
            "for this machine; compute=roofline needs none."
        )
    wanted = (plan.threads, min(plan.workers, cluster.devices_per_node))
    measured = {(row.threads, row.co_runners) for row in table}
    return table, *min(measured, key=lambda at: (abs(at[0] - wanted[0]), abs(at[1] - wanted[1])))
