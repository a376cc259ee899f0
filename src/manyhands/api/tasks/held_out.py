"""Score simple baselines, and try the default training of a table or of images on rows that are held out.

The trial finds the epoch after which the default network only overfits, and whether it then beats a linear model by
more than chance would. The run itself trains on all training rows, until that epoch or with the linear model. The
test set takes no part in either choice.
"""

import dataclasses
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from manyhands._internal.probe import preserve_generators
from manyhands._internal.timing import use_torch_threads
from manyhands._internal.torch_compat.optimizers import mark_stepped
from manyhands.api.tasks.recipes import LINEAR_MODEL, format_schedule
from manyhands.engine.patches.optimizer_step import use_native_update
from manyhands.tasks.data import Dataset, Splits
from manyhands.tasks.data.user_files.options import REGRESSION_LOSS
from manyhands.tasks.data.user_files.split import get_targets
from manyhands.tasks.models import build
from manyhands.tasks.models.factory import is_built_in
from manyhands.tasks.optim import optimizers, schedules
from manyhands.training.task import Task

#: The maximum rows of a trial, and numbers in these rows. More rows are rarely overfitted within a few epochs.
MAX_ROWS, MAX_NUMBERS = 30_000, 25_000_000
#: Of fewer rows, none can be spared.
MIN_ROWS = 30
#: A trial holds out one part in `FOLDS`, and further ones in turn while it has fewer rows or has taken few products.
FOLDS, ENOUGH_HELD_OUT, MAX_TRIAL_PRODUCTS = 5, 2000, 3e10
#: The lead that the network needs over the linear model, in standard errors.
MIN_ADVANTAGE = 1.5
#: The approximate steps of the linear model, and the maximum rows and numbers in one of its batches.
LINEAR_STEPS, MAX_LINEAR_BATCH, MAX_LINEAR_NUMBERS = 400, 4096, 2**21
#: A training with fewer products, of a parameter and a sample, takes about a second.
MAX_TINY_PRODUCTS = 3e9
_KINDS = "table", "arrays", "images"


class LinearBaseline(NamedTuple):
    """What a linear model achieves on the test set."""

    metric: str  # test_accuracy or r2
    value: float
    rows: int | None = None  # that it has learned from, if those are not all

    def __str__(self) -> str:
        value = f"accuracy {self.value:.2%}" if self.metric == "test_accuracy" else f"r² {self.value:.3f}"
        return value + (f", from {self.rows:,} of the training rows" if self.rows else "")


def is_tiny(task: Task, model: nn.Module, splits: Splits, *, epochs: int | None = None) -> bool:
    """Return whether a perceptron's training on a file, or ``epochs`` epochs of it, takes about a second at most."""
    if (splits.description or {}).get("kind") not in _KINDS or any(p.dim() > 2 for p in model.parameters()):
        return False
    samples = (epochs or task.epochs or 1) * len(splits.train)
    samples = task.steps * task.batch_size if task.steps and not epochs else samples
    is_built = isinstance(task.model, str) and is_built_in(task.model) and task.seconds is None
    return is_built and samples * sum(p.numel() for p in model.parameters()) < MAX_TINY_PRODUCTS


def choose_training(
    task: Task, model: nn.Module, splits: Splits, notes: Sequence[str]
) -> tuple[Task, nn.Module, list[str]]:
    """Return the task, its model and the notes on its recipe after a trial; unchanged if the data allows none."""
    rows = len(splits.train)
    if not _has_features(task, splits) or not MIN_ROWS <= rows <= _count_rows(splits) or not task.epochs:
        return task, model, list(notes)
    if (splits.description or {})["version"] < 4:
        return task, model, list(notes)
    with preserve_generators(), use_torch_threads(1):  # the cores must not change what is learned
        torch.manual_seed(0)
        network, linear = _try_both(task, splits)
        best = int(network[0].mean(1).nan_to_num(math.inf).argmin())
        advantage = linear - network[1, best]
        error = float(advantage.std()) / math.sqrt(len(advantage))
        fields = _plan_linear(splits, rows)
        verdict = f"{task.model} did no better than a linear model"
        if float(advantage.mean()) > MIN_ADVANTAGE * error:
            # Its rate falls sooner in a shorter run. This length gives the rates the same sum.
            epochs = min(task.epochs, round((best + 1) * (2 - (best + 1) / task.epochs)))
            fields = {"epochs": epochs, "schedule": format_schedule(epochs * math.ceil(rows / task.batch_size))}
            verdict = f"{task.model} beat a linear model, and was best after {best + 1} of {task.epochs} epochs"
        task = dataclasses.replace(task, **fields)
        model = _build_model(task, splits) if "model" in fields else model
    settings = ", ".join(f"{name}={getattr(task, name)}" for name in ("optimizer", "batch_size", "epochs", "schedule"))
    subject = "a linear model" if "model" in fields else notes[0].removeprefix("recipe for ").partition(":")[0]
    return (
        task,
        model,
        [f"on {len(linear):,} training rows that were held out, {verdict}", f"recipe for {subject}: {settings}"],
    )


def score_linear_model(task: Task, splits: Splits) -> LinearBaseline | None:
    """Return the baseline of a table or of images; None for other data, and if it would take long."""
    rows = min(len(splits.train), _count_rows(splits)) if _has_features(task, splits) else 0
    if splits.test is None or rows < max(MIN_ROWS, min(len(splits.train), ENOUGH_HELD_OUT)):
        return None
    with preserve_generators():
        torch.manual_seed(0)
        linear = dataclasses.replace(task, **_plan_linear(splits, rows))
        model = _fit(linear, splits, *_take_rows(splits.train, rows))
        parts = (splits.test.rows(part) for part in torch.split(torch.arange(len(splits.test)), rows))
        error = float(torch.cat([_score(model, *part)[1] for part in parts]).mean())
    r2, used = compute_r2(error, task, splits), rows if rows < len(splits.train) else None
    if task.loss == REGRESSION_LOSS:
        return None if r2 is None else LinearBaseline("r2", r2, used)
    return LinearBaseline("test_accuracy", 1 - error, used)


def compute_r2(loss: float, task: Task, splits: Splits) -> float | None:
    """Return the share of the test set's variance that a model with this loss explains; None unless it regresses."""
    if splits.description is None or splits.test is None or task.loss != REGRESSION_LOSS:
        return None
    variance = float(get_targets(splits.test).double().var(0, correction=0).mean())
    return 1 - loss / variance if variance else None


def _has_features(task: Task, splits: Splits) -> bool:
    if (splits.description or {}).get("kind") not in _KINDS or not splits.inputs:
        return False
    x, y = splits.train.rows(torch.tensor([0]))
    shape = (1, splits.classes) if task.loss == REGRESSION_LOSS else (1,) if task.loss == Task.loss else None
    return bool(x.dtype is torch.float32 and y.shape == shape and y.is_floating_point() == (task.loss != Task.loss))


def _count_rows(splits: Splits) -> int:
    return min(MAX_ROWS, MAX_NUMBERS // max(math.prod(splits.inputs or ()), 10 * (splits.classes or 1)))


def _take_rows(data: Dataset, count: int) -> tuple[Tensor, Tensor]:
    x, y = data.rows(torch.randperm(len(data))[:count])
    return x, y


def _plan_linear(splits: Splits, rows: int) -> dict[str, Any]:
    """Return the fields of a task that fits ridge or logistic regression, with the penalty ``|w|² / 2`` on the sum of
    the losses. A squared error and the two outputs of a binary model count twice.
    """
    features = math.prod(splits.inputs or ())
    batches = math.ceil(rows / min(MAX_LINEAR_BATCH, max(32, MAX_LINEAR_NUMBERS // features)))
    decay = (2 if splits.class_names is None or splits.classes == 2 else 1) / rows
    epochs = math.ceil(LINEAR_STEPS / batches)
    optimizer = f"adam(lr={min(0.2, 1 / math.sqrt(features), 30 / features):.2g}"
    # Pixels move together, and Adam would weigh their noise too much. A squared error would diverge at this rate.
    if (splits.description or {})["kind"] == "images" and splits.class_names is not None:
        optimizer = f"sgd(lr={min(1, 40 / features):.2g}, momentum=0.9, nesterov=True"
    return {
        "model": LINEAR_MODEL,
        "optimizer": f"{optimizer}, weight_decay={decay:.2g})",
        "batch_size": math.ceil(rows / batches),
        "epochs": epochs,
        "steps": None,
        "schedule": format_schedule(epochs * batches, 0.01),
    }


def _try_both(task: Task, splits: Splits) -> tuple[Tensor, Tensor]:
    """Return the network's loss and error on each held-out row after each epoch, and the linear model's error."""
    x, y = _take_rows(splits.train, len(splits.train))
    network: list[Tensor] = []
    linear: list[Tensor] = []
    for fold in range(FOLDS):
        is_held = torch.arange(len(x)) % FOLDS == fold
        trained, held, scores = (x[~is_held], y[~is_held]), (x[is_held], y[is_held]), list[Tensor]()
        model = _fit(task, splits, *trained, lambda own, held=held, scores=scores: scores.append(_score(own, *held)))
        products = (fold + 2) * (task.epochs or 1) * len(x) * sum(p.numel() for p in model.parameters())
        network.append(torch.stack(scores, 1))
        model = _fit(dataclasses.replace(task, **_plan_linear(splits, len(trained[0]))), splits, *trained)
        linear.append(_score(model, *held)[1])
        if sum(map(len, linear)) >= ENOUGH_HELD_OUT or products > MAX_TRIAL_PRODUCTS:
            break
    return torch.cat(network, 2), torch.cat(linear)


def _build_model(task: Task, splits: Splits) -> nn.Module:
    return build(task.model, inputs=splits.inputs, classes=splits.classes)


@torch.enable_grad()
def _fit(task: Task, splits: Splits, x: Tensor, y: Tensor, after_epoch: Callable[..., object] = id) -> nn.Module:
    model = _build_model(task, splits)
    optimizer = optimizers.build(task.optimizer, model)
    steps = (task.epochs or 1) * math.ceil(len(x) / task.batch_size)
    schedule = schedules.build(f"{task.schedule.rpartition('=')[0]}={steps})", optimizer)
    assert schedule is not None
    size = task.batch_size
    mark_stepped(optimizer)
    with use_native_update(optimizer):
        for _ in range(task.epochs or 1):
            for rows in torch.split(torch.randperm(len(x)), size) if size < len(x) else [slice(None)]:
                model.zero_grad()
                _compute_losses(model(x[rows]), y[rows]).mean().backward()  # type: ignore[no-untyped-call]
                optimizer.step()
                schedule.step()
            after_epoch(model)
    return model


def _compute_losses(outputs: Tensor, y: Tensor) -> Tensor:
    return (outputs - y).square().mean(1) if y.is_floating_point() else F.cross_entropy(outputs, y, reduction="none")


@torch.no_grad()
def _score(model: nn.Module, x: Tensor, y: Tensor) -> Tensor:
    """Return each row's loss, and its error: whether its class is wrong, or else the loss again."""
    losses = _compute_losses(outputs := model(x), y)
    return torch.stack([losses, losses if y.is_floating_point() else (outputs.argmax(1) != y).float()])


class TrivialBaseline(NamedTuple):
    """What the best constant answer for the training set achieves on the test set."""

    metric: str  # test_accuracy or test_loss
    value: float
    answer: str
    unit: float | None = None  # of a standardized target, in its own unit

    def __str__(self) -> str:
        value = f"accuracy {self.value:.2%}" if self.metric == "test_accuracy" else f"loss {self.value:.4g}"
        value += "" if self.unit is None else f" and rmse {self.value**0.5 * self.unit:,.5g}"
        return f"{value}, by always answering {self.answer}"

    def is_unbeaten(self, evaluation: Mapping[str, Any]) -> bool:
        """Return whether an evaluation has measured a result that is no better."""
        if (value := evaluation.get(self.metric)) is None:
            return False
        return bool(value <= self.value if self.metric == "test_accuracy" else value >= self.value)


def compute_baseline(splits: Splits, loss: object) -> TrivialBaseline | None:
    """Return the baseline of a user's file; None for other data, or for a regression with a loss of the user's."""
    if splits.description is None or splits.test is None:
        return None
    train, test = get_targets(splits.train), get_targets(splits.test)
    if train.is_floating_point():
        error = float((test - train.mean(0)).square().mean())
        unit = splits.description.get("target", {}).get("std")
        return TrivialBaseline("test_loss", error, "the mean", unit) if loss == REGRESSION_LOSS else None
    usual = int(train[train >= 0].bincount(minlength=1).argmax())
    answer = "the most frequent token" if splits.class_names is None else splits.class_names[usual]
    return TrivialBaseline("test_accuracy", int((test == usual).sum()) / max(int((test >= 0).sum()), 1), answer)
