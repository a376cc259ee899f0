"""Calculates the profile of a meta model's step: each traced operator at the device's roofline, and its exchanges.

Like the profile of a measured step, it describes what this package's training would do: nothing overlaps with the
collectives of a partition, and the strategy's exchange follows the backward pass. That exchange is taken to be an
all-reduce of as many bytes as the strategy declares.
"""

import dataclasses
import functools
import math
from collections import Counter

import numpy as np

from manyhands.communication.transports.common.events import CommOperation
from manyhands.planning.cluster import Device
from manyhands.planning.prediction.analytic import data_sheet
from manyhands.planning.prediction.analytic.operations import make_update_operator
from manyhands.planning.prediction.context import PredictionContext
from manyhands.planning.prediction.large.layers import LayerPass
from manyhands.planning.prediction.large.layout import PlanLayout, list_axis_ranks
from manyhands.planning.prediction.operator_tables.step_estimate import count_state_tensors
from manyhands.planning.prediction.profiles.profile import StepProfile
from manyhands.tasks.optim import optimizers
from manyhands.training.outline import build_outline
from manyhands.training.plan import ResolvedPlan

META_NOTE = "the model was built without weights; its operators are assumed to run at the device's peak rates"


def calculate_meta_profile(context: PredictionContext, plan: ResolvedPlan) -> StepProfile:
    """Calculate the step profile of a plan for the context's meta model."""
    task, mesh = context.task, plan.mesh
    layout = PlanLayout(task, plan, context.model, context.splits)
    device = context.cluster.device
    actions = _time_actions(layout, device)
    stage_s = [
        layout.micro_batches * (actions["F", stage] + actions["B", stage]) for stage in range(len(layout.stages))
    ]
    ranks = list_axis_ranks(mesh, "pipeline")
    parts = build_outline(task, plan, (), context.model, context.splits, held=layout.outline_ranks(ranks)).parts
    trained_B = max(part.gradients_B for part in parts)
    is_partitioned = layout.cut.is_partitioned
    # The simulation of whole replicas divides the update by itself.
    is_divided = is_partitioned and plan.strategy.parameters == "common" and not layout.is_sharded
    state = count_state_tensors(optimizers.build_probe(task.optimizer, lambda: context.model))
    update = make_update_operator({"": trained_B // (mesh["data"] if is_divided else 1)}, state=state)
    profile = StepProfile(
        compute_s=math.fsum(stage_s) / len(ranks),
        update_s=data_sheet.estimate_operator_s(update, device),
        rest_s=0.0,
        samples=layout.rows,
        elements=max(part.parameters * part.gradients_B // part.parameters_B for part in parts),
        source="roofline",
        plain=not is_partitioned,
        notes=(META_NOTE, *_list_notes(context, plan)),
    )
    if not is_partitioned:
        return profile
    by_stage = [layout.count_exchanges(stage) for stage in range(len(layout.stages))]
    own = sum((by_stage[stage] for stage in layout.get_rank_stages(0)), Counter[CommOperation]())
    return dataclasses.replace(
        profile,
        factors=np.ones((1, 1)),
        exchanges=(*own.items(), *list_strategy_exchanges(plan, max(part.sent_B for part in parts))),
        cut_exchanges=tuple((op, n / len(ranks)) for op, n in sum(by_stage, Counter[CommOperation]()).items()),
        # The schedule also has the micro-batches that are empty.
        actions=tuple((*key, s * layout.micro_batches / layout.cut.micro_batches) for key, s in actions.items()),
        hops=tuple((stage, layout.get_hop_B(stage)) for stage in range(len(layout.stages) - 1)),
    )


def _time_actions(layout: PlanLayout, device: Device) -> dict[tuple[str, int], float]:
    """Return the seconds of each kind of pipeline action of each stage, for an average micro-batch."""

    @functools.cache
    def estimate_s(record: LayerPass) -> float:
        return math.fsum(data_sheet.estimate_operator_s(operator, device) for operator in record.operators)

    fullness = layout.rows / (layout.samples * layout.micro_batches)
    actions: dict[tuple[str, int], float] = {}
    for stage, layers in enumerate(layout.stages):
        forward_s = fullness * sum(estimate_s(layer.forward) for layer in layers)
        backward_s = fullness * sum(estimate_s(layer.backward) for layer in layers)
        again_s = forward_s if layout.is_recomputed(stage) else 0.0
        seconds = {"F": forward_s, "B": again_s + backward_s, "I": again_s + backward_s / 2, "W": backward_s / 2}
        actions |= {(kind, stage): action_s for kind, action_s in seconds.items()}
    return actions


def list_strategy_exchanges(plan: ResolvedPlan, sent_B: float) -> list[tuple[CommOperation, float]]:
    """Return the all-reduce among replicas that sends ``sent_B`` bytes in an average step, and its frequency."""
    group = list_axis_ranks(plan.mesh, "data")
    if len(group) == 1 or not sent_B:
        return []
    every = plan.strategy.exchange.every or 1
    payload_B = round(sent_B * every * len(group) / (2 * (len(group) - 1)))
    return [(CommOperation("all_reduce", payload_B, len(group), group), 1 / every)]


def _list_notes(context: PredictionContext, plan: ResolvedPlan) -> list[str]:
    notes = []
    if (samples := len(context.splits.train)) < context.task.batch_size:
        notes.append(
            f"the data has {samples:,} samples, so a step has that many instead of {context.task.batch_size:,}"
        )
    group, per_node = list_axis_ranks(plan.mesh, "tensor"), context.cluster.devices_per_node
    if len(group) <= per_node <= group[-1] and not context.here:
        notes.append("the tensor axis crosses nodes; name it last in the mesh to keep it within one")
    return notes
