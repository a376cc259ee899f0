"""Chooses the engine for ``engine=auto``, and checks an engine that was requested.

The choice follows a rule: native for every float32 model that the user has not compiled, otherwise eager. Nothing is
timed and the model is not called, so the same command always learns the same bits. ``compiled`` is never chosen.
Plans (`plan.engines`) decide for a GPU. They and the sizes of model and run (`api.plans.model_size`) may have settled
on eager.
"""

from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from manyhands._internal.probe import preserve_generators, probe
from manyhands.engine import engines
from manyhands.engine.blocks import has_compiled_module
from manyhands.engine.chain.lowering import estimate_chain_gain
from manyhands.engine.chain.torch_functions import UnsupportedModel
from manyhands.engine.kernels.bindings import library
from manyhands.engine.native import NativeEngine, lower_step
from manyhands.errors import BadInput, ManyhandsError
from manyhands.tasks.data import Splits
from manyhands.tasks.models import losses
from manyhands.training.plan import Plan, ResolvedPlan
from manyhands.training.plan.engines import EAGER
from manyhands.training.task import Task, format_spec

#: The start of a note that says why ``auto`` does not use the native engine.
EAGER_NOTE = "engine=auto uses eager, since"
NO_LIBRARY_NOTE = f"{EAGER_NOTE} there is no native library"
LARGE_MODEL_NOTE = (
    f"{EAGER_NOTE} the native engine's first steps take long for a published model of this size, "
    "and this run is too short to win that back"
)
SMALL_SHARDS_NOTE = f"{EAGER_NOTE} the ranks' sums divide a small model's steps into parts that are too short to gain"


@dataclass(frozen=True)
class EngineChoice:
    """The chosen engine, and a note for the user if the native library is missing."""

    engine: str = EAGER
    note: str = ""


def find_engine_problem(engine: str, task: Task, model: nn.Module, splits: Splits, device: str = "cpu") -> str:
    """Return why ``engine`` cannot run the task's model and loss, or ``""`` if it can."""
    with probe((model, task.loss)) as (model, loss_spec), torch.enable_grad():
        inputs, target = _fetch_samples(splits)
        try:
            loss = losses.build(loss_spec)
            reason: str = engines.load(engine)().find_obstacle_on_device(device, model, loss, inputs, target)
        except ManyhandsError:
            raise
        except Exception as e:
            return f"it fails on two samples of the data ({type(e).__name__}: {e})"
    return reason.rstrip(".")


def check_engine(task: Task, plan: Plan, model: nn.Module, splits: Splits) -> None:
    """Raise `BadInput` if the plan's engine does not support the model."""
    why = find_engine_problem(plan.engine, task, model, splits, plan.device)
    if why:
        raise BadInput(
            f"engine={plan.engine} with model {format_spec(task.model)}: {why}. Use engine=auto or eager "
            "(--engine eager), which computes every model."
        )


def choose_engine(model: nn.Module) -> EngineChoice:
    """Choose the native engine if it is available and supports the model and nothing is compiled, else eager."""
    if library.load() is None:
        return EngineChoice(note=f"{NO_LIBRARY_NOTE}: {library.explain_missing()}")
    return EngineChoice(
        EAGER if NativeEngine().find_obstacle(model, None) or has_compiled_module(model) else NativeEngine.name
    )


def find_chain_gain(task: Task, plan: ResolvedPlan, model: nn.Module, splits: Splits) -> float:
    """Estimate the native engine's speed-up from running the model as a chain of layers instead of replaying a recorded
    step. Return 1 if the model is not such a chain or would not be faster.
    """
    if (plan.shard or 0) > 1 or plan.mesh["tensor"] > 1:
        return 1.0
    with preserve_generators():
        try:
            lowered, _ = lower_step(model, losses.build(task.loss), _fetch_samples(splits)[0])
        except UnsupportedModel:
            return 1.0
    return max(estimate_chain_gain(lowered.layers, count_pass_samples(task, plan, splits), plan.threads or 1), 1.0)


def count_pass_samples(task: Task, plan: ResolvedPlan, splits: Splits) -> int:
    """Return the most samples that a worker computes in one forward pass."""
    batch_size = min(task.batch_size, len(splits.train))
    replicas = 1 if plan.strategy.uses_whole_batch else plan.mesh["data"]
    return -(-batch_size // (replicas * plan.micro_batches))


def _fetch_samples(splits: Splits) -> tuple[Any, Any]:
    """Return inputs and target of the first two training samples."""
    return splits.train.rows(torch.arange(min(2, len(splits.train))))
