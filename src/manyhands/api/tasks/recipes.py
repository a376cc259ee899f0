"""Choose optimizer, batch and length for a user's file or a published model, if the task names no optimizer.

A task that names its length takes only the optimizer, and nothing if it also names a model to train from scratch. With
``recipe=True`` it takes all that it does not name.
A training on built-in data that names no length takes one, and for a transformer AdamW. It keeps its batch.
A resumed run keeps what it began with.
"""

import contextlib
import dataclasses
import math
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from torch import nn

from manyhands._internal.model_names import EXPORTED_SPEC
from manyhands.errors import InvalidPlan
from manyhands.tasks.data import Splits, datasets
from manyhands.tasks.data.loaders.data_loader import LoaderDataset
from manyhands.tasks.data.stream import SampleStream
from manyhands.tasks.models.pretrained import get_report, is_pretrained
from manyhands.tasks.optim.optimizers import with_lr
from manyhands.training.task import Task, UnnamedBatchSize, UnnamedModel, UnnamedOptimizer, format_spec


class Recipe(NamedTuple):
    """How one kind of task is trained. Little data gets more than ``epochs``, up to ``steps`` or `MAX_EPOCHS`."""

    optimizer: str
    batch_size: int
    epochs: int
    steps: int = 0


RECIPES = {
    "a table or arrays": Recipe("adamw(lr=0.003, weight_decay=0.1)", 32, epochs=10, steps=1000),
    "a linear model": Recipe("adamw(lr=0.03)", 32, epochs=10, steps=1000),
    "images or text from scratch": Recipe("adamw(lr=0.001)", 32, epochs=5, steps=1000),
    "a pretrained convolutional network": Recipe("adamw(lr=0.0005)", 16, epochs=3, steps=50),
    "a pretrained transformer with a classifier": Recipe("adamw(lr=0.0001)", 16, epochs=3, steps=50),
    "a pretrained language model": Recipe("adamw(lr=5e-05)", 8, epochs=3),
    "LoRA adapters": Recipe("adamw(lr=0.0005)", 8, epochs=3),
}
MAX_EPOCHS = 100
#: In these steps the built-in models learn the built-in data.
BUILT_IN_STEPS = 1000
LINEAR_MODEL = "logistic"
#: The batch of a table doubles, up to `MAX_TABLE_BATCH`, while an epoch has more steps than this.
MAX_TABLE_EPOCH_STEPS, MAX_TABLE_BATCH = 500, 1024
#: The learning rate falls linearly to this share, at which a run that is made longer continues.
FINAL_RATE = 0.05
_HINT = "--recipe (recipe=True) keeps the recipe for all that you do not name"
_RECIPE_FIELDS = ("optimizer", "batch_size", "epochs", "steps", "schedule")


def apply_recipe(
    task: Task, model: nn.Module, splits: Splits, check: Callable[[Task], object] = Task.check, *, trains: bool = False
) -> tuple[Task, list[str]]:
    """Return the task with its recipe, if it takes one, and a note on it.

    ``check`` raises `InvalidPlan` for a task that the plan cannot train, which then keeps its batch or its optimizer.
    A caller that only estimates a run on built-in data, and so never ``trains``, describes one epoch by default.
    """
    named = task.without_recipe()
    lr = task.optimizer.lr if isinstance(task.optimizer, UnnamedOptimizer) else None
    if lr is not None:
        named = dataclasses.replace(named, optimizer=with_lr(named.optimizer, lr))
    is_covered = splits.description is not None or (is_pretrained(model) and splits.name not in list(datasets))
    if task.leaves_length_open and not is_pretrained(model) and (task.recipe or (trains and task.recipe is None)):
        if not task.recipe and not isinstance(task.optimizer, UnnamedOptimizer):
            return named, _report_defaults(named, "the optimizer or its learning rate is named")
        return _complete_built_in(task, named, model, splits, check)
    if task.recipe and not is_covered:
        return named, [
            "no recipe: there are recipes only for your own files, published models, and the length on built-in data"
        ]
    if task.recipe is False or not is_covered:
        return named, []
    if not task.recipe and not isinstance(task.optimizer, UnnamedOptimizer):
        return named, _report_defaults(named, "the optimizer or its learning rate is named")
    is_own_choice = task.model != Task.model and not (
        is_pretrained(model) or str(task.model).startswith(f"{EXPORTED_SPEC}(")
    )
    if is_own_choice and not task.recipe and "epochs" not in _list_unnamed(task):
        return named, _report_defaults(named, "a model and a length are named")
    kind = _classify(model, splits)
    for kept in ((), ("batch_size",), ("optimizer",), ("batch_size", "optimizer")):
        fields = _choose_fields(task, kind, splits, [name for name in _list_unnamed(task) if name not in kept])
        if lr is not None and "optimizer" in fields:
            fields["optimizer"] = with_lr(fields["optimizer"], lr)
        if "batch_size" in fields and _normalizes_batches(model) and len(splits.train) % fields["batch_size"] == 1:
            fields["batch_size"] += 1  # BatchNorm cannot take a last batch of one sample
        try:
            check(completed := dataclasses.replace(named, **fields))
        except InvalidPlan:
            continue
        settings = ", ".join(f"{name}={value}" for name, value in fields.items())
        if not task.recipe and "epochs" not in _list_unnamed(task):
            settings += f", but not its batch and schedule, since a length is named. {_HINT}"
        return completed, [f"recipe for {kind}: {settings}"] if fields else []
    return named, []


def _complete_built_in(
    task: Task, named: Task, model: nn.Module, splits: Splits, check: Callable[[Task], object]
) -> tuple[Task, list[str]]:
    epoch_steps = math.ceil(len(splits.train) / task.batch_size)
    fields: dict[str, Any] = {"epochs": min(math.ceil(BUILT_IN_STEPS / epoch_steps), MAX_EPOCHS)}
    if isinstance(task.optimizer, UnnamedOptimizer) and any(isinstance(x, nn.LayerNorm) for x in model.modules()):
        adamw: Any = RECIPES["images or text from scratch"].optimizer  # under SGD, a transformer hardly learns
        adamw = adamw if task.optimizer.lr is None else with_lr(adamw, task.optimizer.lr)
        with contextlib.suppress(InvalidPlan):
            check(dataclasses.replace(named, optimizer=adamw))
            fields["optimizer"] = adamw
    settings = ", ".join(f"{name}={value}" for name, value in fields.items())
    return dataclasses.replace(named, **fields), [f"recipe for built-in data: {settings}"]


def _report_defaults(task: Task, reason: str) -> list[str]:
    length = ", ".join(f"{name}={value}" for name, value in task.length.items() if value is not None)
    settings = f"optimizer={format_spec(task.optimizer)}, batch_size={task.batch_size}, {length}"
    return [f"no recipe, since {reason}: {settings}. {_HINT}"]


def restore_recipe(task: Task, stored: Mapping[str, Any]) -> Task:
    """Return a task that is resumed with what it leaves to a recipe as the run's ``[task]`` has it."""
    if not task.recipe and not isinstance(task.optimizer, UnnamedOptimizer):
        return task.without_recipe()
    fields = {name: stored[name] for name in _list_unnamed(task) if name in stored}
    if isinstance(task.model, UnnamedModel) and stored.get("model") == LINEAR_MODEL:
        fields["model"] = LINEAR_MODEL
    # Objects and factories of the user's are never a recipe's.
    return dataclasses.replace(
        task.without_recipe(), **{k: v for k, v in fields.items() if not set(str(v)) & set("<:")}
    )


def _list_unnamed(task: Task) -> list[str]:
    named = ["batch_size"] * (not isinstance(task.batch_size, UnnamedBatchSize)) + ["schedule"] * (
        task.schedule is not None
    )
    named += ["optimizer"] * (not isinstance(task.optimizer, UnnamedOptimizer))
    named += ["epochs", "steps"] * (task.epochs is not None or task.steps is not None)
    return [name for name in _RECIPE_FIELDS if name not in named]


def _normalizes_batches(model: nn.Module) -> bool:
    return any(isinstance(module, nn.BatchNorm1d | nn.BatchNorm2d) for module in model.modules())


def _classify(model: nn.Module, splits: Splits) -> str:
    report = get_report(model)
    if report.adapter is not None:
        return "LoRA adapters"
    if not is_pretrained(model) and (splits.description or {}).get("kind") in ("table", "arrays"):
        return "a linear model" if sum(p.dim() > 1 for p in model.parameters()) == 1 else "a table or arrays"
    if not report.has_weights:
        return "images or text from scratch"
    if report.options.get("head", "").endswith("_lm"):
        return "a pretrained language model"
    return (
        "a pretrained convolutional network"
        if _normalizes_batches(model)
        else "a pretrained transformer with a classifier"
    )


def _choose_fields(task: Task, kind: str, splits: Splits, unnamed: list[str]) -> dict[str, Any]:
    recipe, samples = RECIPES[kind], len(splits.train)
    fields: dict[str, Any] = {"optimizer": recipe.optimizer}
    if ("epochs" in unnamed or task.recipe) and not isinstance(splits.train, SampleStream):
        size = task.batch_size
        if isinstance(splits.train, LoaderDataset):
            size = splits.train.batch_size or size
        elif "batch_size" in unnamed:
            size = recipe.batch_size
            is_table = kind in ("a table or arrays", "a linear model")
            while is_table and size < MAX_TABLE_BATCH and samples > size * MAX_TABLE_EPOCH_STEPS:
                size *= 2
            fields["batch_size"] = size
        epoch_steps = math.ceil(samples / size)
        fields["epochs"] = epochs = max(recipe.epochs, min(round(recipe.steps / epoch_steps), MAX_EPOCHS))
        steps = task.steps or (task.epochs or epochs) * epoch_steps
        fields["schedule"] = format_schedule(steps)
    return {name: value for name, value in fields.items() if name in unnamed}


def format_schedule(steps: int, final_rate: float = FINAL_RATE) -> str:
    """Return the schedule of a recipe."""
    return f"linear(start_factor=1.0, end_factor={final_rate}, total_iters={steps})"


def leaves_all_to_recipe(task: Task) -> bool:
    """Return whether a task on a file names neither its model nor how to train it."""
    return (
        isinstance(task.model, UnnamedModel)
        and _list_unnamed(task) == list(_RECIPE_FIELDS)
        and task.optimizer.lr is None
    )
