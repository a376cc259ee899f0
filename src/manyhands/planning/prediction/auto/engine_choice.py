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

from manyhands._internal.probe import probe
from manyhands.engine import engines
from manyhands.engine.blocks import has_compiled_module
from manyhands.engine.kernels.bindings import library
from manyhands.engine.native import NativeEngine
from manyhands.errors import BadInput, ManyhandsError
from manyhands.tasks.data import Splits
from manyhands.tasks.models import losses
from manyhands.training.plan import Plan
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


def _fetch_samples(splits: Splits) -> tuple[Any, Any]:
    """Return inputs and target of the first two training samples."""
    return splits.train.rows(torch.arange(min(2, len(splits.train))))
