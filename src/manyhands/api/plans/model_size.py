"""Keep models that are too large from filling this machine's memory.

Predictions build them on the meta device (`prediction.large`), and training rejects those that its workers cannot hold.
"""

import contextlib
import dataclasses
import functools
import math
from pathlib import Path
from typing import Any

from torch import nn
from torch.nn.parameter import is_lazy

from manyhands._internal import number_checks
from manyhands._internal.model_names import parse_pretrained
from manyhands.api.tasks import user_objects
from manyhands.api.tasks.user_objects import build_model_and_data, build_within_limits, count_parameters_B
from manyhands.communication import get_transport
from manyhands.communication.topology import Mesh
from manyhands.engine.kernels.bindings import library
from manyhands.errors import BadInput
from manyhands.launch import environment
from manyhands.tasks.data import Dataset, Splits
from manyhands.tasks.data.stream import SampleStream
from manyhands.tasks.models.factory import copy_to_meta
from manyhands.tasks.models.pretrained import is_pretrained
from manyhands.training.partitioning import fit_partitioning
from manyhands.training.plan import Plan, PlanResolution, ResolvedPlan
from manyhands.training.plan.partitioning import build_cut
from manyhands.training.task import Task, format_spec

#: Parameters, gradients and Adam's two moments: a model is run for a prediction only if this many copies fit.
TRAINING_COPIES = 4
#: Recording the blocks of a large model for all its sizes takes as long as 15 to 50 of torch's passes. A replay saves
#: up to half of one, and a third of that if its products are torch's.
MIN_RECORDED_PASSES = 128


def build_for_prediction(task: Task, plan: Plan, data_dir: Path | None, *, runs_here: bool) -> tuple[nn.Module, Splits]:
    """Build model and data as `build_model_and_data` does, but a large model on the meta device.

    If its steps would be run on this machine (``runs_here``), a model is large if they do not fit; otherwise from
    `DRY_RUN_FROM_B`. A model that fits is built in full after all if it, or the plan, needs values.
    """
    from manyhands.planning.prediction.large.layers import LayerTracer
    from manyhands.planning.prediction.large.layout import is_on_meta, supports_plan

    fitting_B = _get_memory_B() // TRAINING_COPIES
    from_B = fitting_B if runs_here else min(user_objects.DRY_RUN_FROM_B, fitting_B)
    model, splits = build_model_and_data(task, data_dir, functools.partial(_build_large_on_meta, from_B=from_B))
    if not is_on_meta(model) or count_parameters_B(model) >= fitting_B:
        return model, splits
    try:
        LayerTracer(task.with_default_loss(splits.loss), model, splits.train).get_shard()
    except BadInput:
        return build_model_and_data(task, data_dir)
    return (model, splits) if supports_plan(plan) else build_model_and_data(task, data_dir)


def _build_large_on_meta(spec: Any, *, inputs: tuple[int, ...] | None, classes: int | None, from_B: int) -> nn.Module:
    """Build a model, on the meta device if its parameters take ``from_B`` bytes or more."""
    if isinstance(spec, nn.Module):
        model = spec
    elif parse_pretrained(spec) is not None:
        model = user_objects.build_without_values(spec, inputs=inputs, classes=classes)
        return (
            model if count_parameters_B(model) >= from_B else build_within_limits(spec, inputs=inputs, classes=classes)
        )
    else:
        built = None
        with contextlib.suppress(user_objects.LargeModelError):
            built = build_within_limits(spec, inputs=inputs, classes=classes, stop_at_B=from_B)
        if built is None:
            model = user_objects.build_without_values(spec, inputs=inputs, classes=classes)
            is_sized = not any(map(is_lazy, model.parameters()))
            return model if is_sized else build_within_limits(spec, inputs=inputs, classes=classes)
        model = built
    is_large = count_parameters_B(model) >= from_B and not any(map(is_lazy, model.parameters()))
    return copy_to_meta(model) if is_large or any(p.is_meta for p in model.parameters()) else model


def fit_without_tensor_axis(decided: PlanResolution, model: nn.Module, task: Task, train: Dataset) -> PlanResolution:
    """Fit a plan's pipeline or shards to a meta model; `prediction.large` tries the tensor axis on a few layers."""
    plan = decided.plan
    mesh = Mesh((axis, plan.mesh[axis]) for axis in plan.mesh if axis != "tensor")
    reduced = dataclasses.replace(decided, plan=dataclasses.replace(plan, mesh=mesh, workers=mesh.size, tensor=None))
    fitted = fit_partitioning(reduced, model, task, train)
    return dataclasses.replace(fitted, plan=dataclasses.replace(plan, pipeline=fitted.plan.pipeline))


def explain_slower_engine(task: Task, plan: ResolvedPlan, model: nn.Module, splits: Splits) -> str:
    """Return the note on why ``engine=auto`` is eager for a job that the native engine would slow down, or nothing."""
    from manyhands.planning.prediction.auto.engine_choice import LARGE_MODEL_NOTE, SMALL_SHARDS_NOTE

    is_large = count_parameters_B(model) >= user_objects.DRY_RUN_FROM_B
    if plan.mesh["tensor"] > 1 and not is_large and not library.has_faster_products():
        return SMALL_SHARDS_NOTE
    if not (is_large and is_pretrained(model)) or build_cut(plan).is_partitioned:
        return ""
    epoch_steps = 1 if isinstance(splits.train, SampleStream) else math.ceil(len(splits.train) / task.batch_size)
    passes = (task.steps or (task.epochs or 1) * epoch_steps) * plan.micro_batches
    return LARGE_MODEL_NOTE if passes < MIN_RECORDED_PASSES * (1 if library.has_faster_products() else 3) else ""


def make_too_large_error(task: Task, model: nn.Module, asked: str, advice: str) -> BadInput:
    """Return the error for a request that would have to run a model that was built on the meta device."""
    return BadInput(
        f"{asked} with model {format_spec(task.model)}: that runs the model, and with "
        f"{count_parameters_B(model) / 1e9:.3g} GB of parameters it is too large for this machine. {advice}"
    )


def estimate_replica_B(model: nn.Module) -> int:
    """Estimate the memory of a model's parameters, with gradients and Adam's state for those that are trained."""
    sized = [p for p in model.parameters() if not isinstance(p, nn.UninitializedParameter)]
    return sum(p.nbytes * (TRAINING_COPIES if p.requires_grad else 1) for p in sized)


def check_workers_fit(task: Task, plan: ResolvedPlan, model: nn.Module) -> None:
    """Raise `BadInput` if parameters, gradients and optimizer state alone exceed the memory of the workers' host.

    What workers could share or divide is counted once, so no plan that fits is rejected.
    """
    from manyhands.training.outline import count_optimizer_slots

    parameters_B = count_parameters_B(model)
    if parameters_B < user_objects.DRY_RUN_FROM_B or plan.device != "cpu":
        return
    trained_B = sum(p.nbytes for p in model.parameters() if p.requires_grad)
    has_sparse_gradients = any(getattr(module, "sparse", False) is True for module in model.modules())
    gradients = 0 if has_sparse_gradients else 1 if (plan.shard or 0) > 1 else plan.mesh["data"]
    total_B = parameters_B + trained_B * (gradients + count_optimizer_slots(task, model))
    launcher = environment.detect_launcher()
    on_host = plan.workers if launcher is None else launcher.local_size or 1
    in_process = 1 if get_transport(plan.transport).has_process_per_worker() else plan.workers
    for workers, room_B, owner in (
        (on_host, environment.get_memory_B() or number_checks.MAX_INTEGER, "this machine"),
        (in_process, number_checks.read_process_memory_B(), "a process"),
    ):
        if (needed_B := total_B * workers // plan.workers) > room_B:
            raise BadInput(
                f"model {format_spec(task.model)} on {plan.mesh} does not fit into memory: parameters, gradients and "
                f"optimizer state take {needed_B / 1e9:.3g} GB or more, and {owner} has {room_B / 1e9:.3g} GB. Use a "
                "smaller model, or find a partition and machines for it with `manyhands search --cluster`."
            )


def _get_memory_B() -> int:
    return min(number_checks.read_process_memory_B(), environment.get_memory_B() or number_checks.MAX_INTEGER)
