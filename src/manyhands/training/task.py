"""The `Task` class: what to train (model, data, loss, optimizer, schedule, length, seed …), independent of hardware."""

import dataclasses
import functools
import os
import re
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from types import ModuleType
from typing import Any

from manyhands._internal.model_names import (
    PRETRAINED_DEFAULTS,
    find_export,
    name_model_folder,
    parse_pretrained,
    resolve_folder,
)
from manyhands._internal.number_checks import is_int_at_least, is_positive
from manyhands._internal.registry import get_module_name
from manyhands.errors import BadInput, InvalidPlan, Problem, UnknownName
from manyhands.tasks.data import datasets
from manyhands.tasks.data.user_files.spec import complete_file_spec, complete_test_spec, get_spec_kind, parse_file_spec
from manyhands.tasks.models import models, returns_loss

#: Epochs of a task that gives neither epochs nor steps: quick, and enough to see the loss fall.
DEFAULT_EPOCHS = 1
#: torch stores a seed in a signed 64-bit word.
MAX_SEED = 2**63 - 1
#: The spec for "no schedule", or "no loss" (the model returns its own).
NONE_SPEC = "none"


class _DefaultInt(int):
    """A field's default, which can be told from the same value given explicitly."""


class _DefaultStr(str):
    """A field's default, which can be told from the same value given explicitly."""


class UnnamedOptimizer(str):
    """The optimizer of a task that names none, which a recipe may replace once the data is known.

    As a value, the mark survives `dataclasses.replace`.
    """

    #: The learning rate that replaces the recipe's.
    lr: float | None = None


class UnnamedModel(str):
    """The model of a task on a file that names none, which a linear one replaces if that does as well."""


class UnnamedBatchSize(int):
    """The batch size of a task that names none, which a recipe may replace."""


_DEFAULT_MODEL = _DefaultStr("perceptron")
_DEFAULT_OPTIMIZER = _DefaultStr("sgd(lr=0.1)")
_DEFAULT_BATCH_SIZE = _DefaultInt(100)


@dataclass(frozen=True, eq=False)
class Task:
    """What to train: model, data, loss, optimizer and run length. A task given as text can be printed, stored in a file
    and resumed from that file.

        Task(model="perceptron(hidden=50)", data="mnist", optimizer="sgd(lr=0.1)", batch_size=100, epochs=3)

    ``model``, ``data``, ``loss``, ``optimizer`` and ``schedule`` are text in the package's grammar (``cnn``,
    ``perceptron(hidden=50)``, ``my_pkg.module:factory``) or an importable callable; model and data may also be live
    objects. ``data`` may be the path of a table, an ``.npz`` archive, a text, JSONL or a folder of images by class; it
    becomes ``file('/absolute/path', …)``, whose options are those of `data.user_files.options.FileOptions`.

    For a text, the default model is ``gpt``; for a regression, the default loss is the mean squared error. For a file
    or a published model without an ``optimizer``, training takes a recipe (`api.tasks.recipes`), and for built-in data
    its length. Otherwise ``hf:`` and ``timm:`` models default to ``batch_size=8`` and ``adamw(lr=5e-05)``.

    loss             None: the model returns its own loss. For a model that declares ``returns_loss``, as ``rbm`` does,
                     the default becomes None
    clip             the largest allowed norm of all gradients together
    batch_size       the global batch: samples that all workers together process in a step
    epochs, steps    the length of the run; give one of them
    seconds          the run ends after this much training time; evaluations are not counted
    target_accuracy  the run ends when an evaluation reaches this accuracy
    metrics          what to compute on the test set beside loss and accuracy: names as in ``"f1, top5"``, a callable,
                     or a list
    ema              decay, e.g. 0.999, of an exponential moving average of the weights, which is kept beside them
                     (`training.evaluation.weight_average`)
    nonfinite        ``skip`` leaves out steps whose loss is not finite; ``stop`` ends the run
    target_column    the column of a table to predict, by name or by number from 1; by default the one named label,
                     target, class or y
    lora             the rank of LoRA adapters that are trained in place of an ``hf:`` model's weights
    test_data        a file like ``data`` that is the test set, in place of a part of ``data``
    split_by_group   a column of a table whose groups, such as patients, are either trained or tested on
    split_by_time    a column of a table whose latest rows are the test set
    recipe           True keeps the recipe for all that the task does not name; False turns it off

    **Models** receive tuple inputs by position and mappings by keyword. Frozen, tied and parametrized layers work;
    complex numbers do not. ``hf:`` and ``timm:`` models take the options ``dtype`` (float32 by default), ``revision``,
    ``pretrained=False``, ``head`` and the fields of their configuration. From 256 MB, a short run of an unpartitioned
    one takes the ``eager`` engine, since it would not win back the time of recording.

    **Data sets** are map-style or iterable, and yield ``(inputs, target)``. Integer targets are classes, and −100 is
    ignored. A resume rereads a stream unless it has ``state_dict`` and ``load_state_dict``. Batches are split among the
    workers, so a `DistributedSampler` is rejected. MNIST is found in ``--data-dir`` or ``$MANYHANDS_DATA``, in any
    usual layout.

    **Files** are read whole, and a resume rejects a changed one. What was inferred is kept in the run's
    ``data.json``. Images are not augmented, and a masked language model's masks are fixed.

    **Losses** return a mean, ``(total, count)``, ``(total, None)`` for a sum, or a dict of terms to add. With
    ``loss=None``, the model returns ``loss`` or ``(outputs, loss)``. Metrics do not depend on the number of workers.

    **Optimizers** are given as factories, because an instance's parameters are not the workers'. A factory with a
    parameter called ``named_parameters`` receives names too. ``muon`` updates matrices and filters by Muon, and biases,
    norms and embeddings by AdamW at ``adamw_lr_ratio=0.1`` times the rate.
    """

    model: Any = _DEFAULT_MODEL
    data: Any = "auto"
    loss: Any = "cross_entropy"
    optimizer: Any = _DEFAULT_OPTIMIZER
    schedule: Any = None
    clip: float | None = None
    batch_size: int = _DEFAULT_BATCH_SIZE
    epochs: int | None = None
    steps: int | None = None
    seconds: float | None = None
    target_accuracy: float | None = None
    seed: int = 0
    metrics: Any = None
    ema: float | None = None
    nonfinite: str = "stop"
    target_column: str | int | None = None
    lora: int | None = None
    test_data: Any = None
    recipe: bool | None = None
    split_by_group: str | int | None = None
    split_by_time: str | int | None = None

    def __post_init__(self) -> None:
        if returns_loss(self.model) and self.loss == Task.loss:
            object.__setattr__(self, "loss", None)
        object.__setattr__(self, "model", _complete_model_spec(self.model, self.lora))
        is_pretrained = parse_pretrained(self.model) is not None
        if self.model is Task.model:
            object.__setattr__(self, "model", (UnnamedModel if parse_file_spec(self.data) else str)(self.model))
        unnamed = [name for name in ("batch_size", "optimizer") if getattr(self, name) is getattr(Task, name)]
        plain = {"batch_size": int(Task.batch_size), "optimizer": str(Task.optimizer)}
        for name in unnamed:
            object.__setattr__(self, name, (PRETRAINED_DEFAULTS if is_pretrained else plain)[name])
        file = parse_file_spec(self.data)
        if self.recipe is not False and (is_pretrained or file is not None):
            for name in unnamed if self.recipe or "optimizer" in unnamed else ():
                mark = UnnamedOptimizer if name == "optimizer" else UnnamedBatchSize
                object.__setattr__(self, name, mark(getattr(self, name)))
        elif self.recipe is not False and "optimizer" in unnamed and self.leaves_length_open:
            object.__setattr__(self, "optimizer", UnnamedOptimizer(self.optimizer))
        if file is not None:
            if isinstance(self.test_data, str | os.PathLike):
                object.__setattr__(self, "test_data", complete_test_spec(os.fspath(self.test_data)))
            is_built_in = isinstance(self.model, str) and self.model.partition("(")[0].strip() in list(models)
            kind = get_spec_kind(self.data)
            is_own_on_table = kind == "table" and not (is_built_in or is_pretrained)
            data = complete_file_spec(
                self.data,
                target_column=self.target_column,
                test_data=self.test_data if isinstance(self.test_data, str) else None,
                pretrained=self.model if is_pretrained else None,
                exported=None if file[1].get("exported") is False else find_export(self.model),
                base=find_export(self.model) if file[1].get("exported") is False else None,
                centers=False if is_own_on_table else (is_built_in and kind == "images") or None,
                split_by_group=self.split_by_group,
                split_by_time=self.split_by_time,
            )
            if data != self.data:  # equal text may carry its samples
                object.__setattr__(self, "data", data)
            if self.model == Task.model and get_spec_kind(data) == "text":
                object.__setattr__(self, "model", "gpt")

    @property
    def leaves_length_open(self) -> bool:
        """Whether the task names a built-in data set and no length, which a recipe may then choose."""
        is_built_in = isinstance(self.data, str) and self.data.partition("(")[0].strip() in (*datasets, "auto")
        return is_built_in and self.epochs is None and self.steps is None

    def with_default_loss(self, loss: str | None) -> Task:
        """Return the task with the ``loss`` that its data asks for, if any, unless it has a loss of its own."""
        if loss is None or self.loss != Task.loss:
            return self
        return dataclasses.replace(self, loss=None if loss == NONE_SPEC else loss)

    def without_recipe(self) -> Task:
        """Return the task with its defaults named, so that no recipe applies."""
        optimizer = str(self.optimizer) if isinstance(self.optimizer, UnnamedOptimizer) else self.optimizer
        batch_size = int(self.batch_size) if isinstance(self.batch_size, UnnamedBatchSize) else self.batch_size
        model = str(self.model) if isinstance(self.model, UnnamedModel) else self.model
        return dataclasses.replace(self, model=model, optimizer=optimizer, batch_size=batch_size, recipe=False)

    def find_problems(self) -> list[Problem]:
        """Return the problems with the task's option values; names are checked later, when the task is resolved."""
        problems = []

        def check(name: str, valid: bool, rule: str, fix: str) -> None:
            value = getattr(self, name)
            left_out = value is None and name not in ("batch_size", "seed", "nonfinite")
            if not valid and not left_out:
                problems.append(Problem(f"{name}={value!r}", rule, fix))

        for name, at_least in (("batch_size", 1), ("epochs", 1), ("steps", 1), ("seed", 0), ("lora", 1)):
            valid = is_int_at_least(getattr(self, name), at_least)
            check(name, valid, f"{name} is an integer of at least {at_least}.", f"E.g. {name}={max(at_least, 10)}.")
        check(
            "seed",
            not is_int_at_least(self.seed, MAX_SEED + 1),
            f"torch takes seeds up to {MAX_SEED}.",
            "E.g. seed=1.",
        )
        if self.epochs is not None and self.steps is not None:
            asked = f"epochs={self.epochs} and steps={self.steps}"
            problems.append(Problem(asked, "a run has only one length.", "Give one of them."))
        check("loss", not returns_loss(self.model), "this model returns its own loss.", "Leave loss out.")
        is_file = parse_file_spec(self.data) is not None
        for name in "target_column", "split_by_group", "split_by_time":
            check(
                name,
                is_file or (name == "target_column" and not isinstance(self.data, str)),
                "only a file has columns to choose from.",
                f"Give the path of a table as data, or leave {name} out.",
            )
        check(
            "test_data",
            isinstance(self.test_data, str) and is_file,
            "a test file goes with a training file.",
            "Give paths for both, or leave test_data out.",
        )
        check("recipe", isinstance(self.recipe, bool), "a recipe is kept or not.", "Use recipe=True or False.")
        is_adaptable = isinstance(self.model, str) and self.model.startswith("hf:")
        check("lora", is_adaptable, "adapters are added to models of transformers.", "Use a model hf:NAME.")
        check("seconds", is_positive(self.seconds), "the training time is a positive number.", "E.g. seconds=60.")
        check(
            "target_accuracy",
            is_positive(self.target_accuracy) and self.target_accuracy <= 1,
            "an accuracy is the fraction of correct answers, above 0 and at most 1.",
            "E.g. target_accuracy=0.97.",
        )
        check("clip", is_positive(self.clip), "the limit of the gradient norm is a positive number.", "E.g. clip=1.0.")
        check(
            "nonfinite",
            self.nonfinite in ("stop", "skip"),
            "a step whose loss is not finite ends the run (stop) or is left out (skip).",
            "Use nonfinite=stop or skip.",
        )
        check(
            "ema",
            is_positive(self.ema) and self.ema < 1,
            "the decay of an average is a number between 0 and 1.",
            "E.g. ema=0.999.",
        )
        return problems

    def check(self) -> None:
        """Raise `InvalidPlan` if `find_problems` finds any."""
        if problems := self.find_problems():
            raise InvalidPlan(problems)

    @property
    def length(self) -> dict[str, int | None]:
        """The run length as the sampler's ``epochs`` and ``steps`` arguments, with the default if neither is given."""
        if self.epochs is None and self.steps is None:
            return {"epochs": DEFAULT_EPOCHS, "steps": None}
        return {"epochs": self.epochs, "steps": self.steps}

    def as_table(self) -> dict[str, Any]:
        """Return the task's fields as a dictionary that can be written to TOML.

        A live object becomes a name in angle brackets, which cannot be read back. ``loss=None`` is written as ``none``,
        because a key that is left out means the default.
        """
        table = {f.name: getattr(self, f.name) for f in dataclasses.fields(self)}
        table |= {name: str(value) for name, value in table.items() if isinstance(value, str)}  # without any mark
        table |= {"test_data": None, "recipe": self.recipe or None}  # the file is an option of the data
        if isinstance(self.batch_size, UnnamedBatchSize):
            table["batch_size"] = int(self.batch_size)
        table["loss"] = NONE_SPEC if self.loss is None else self.loss
        table["metrics"] = format_metric_specs(self.metrics)
        return {k: v if isinstance(v, str | int | float) else format_spec(v) for k, v in table.items() if v is not None}


def _complete_model_spec(spec: Any, lora: int | None) -> Any:
    """Return a saved or published model as text that holds in any directory, with its LoRA rank."""
    spec = os.fspath(spec) if isinstance(spec, os.PathLike) else spec
    if isinstance(spec, str) and spec not in models and os.path.isdir(os.path.expanduser(spec)):
        spec = name_model_folder(spec)
    if (published := parse_pretrained(spec)) is None:
        return spec
    resolved = resolve_folder(published)
    if published.library == "hf" and is_int_at_least(lora, 1):
        return resolved.format(lora=lora)
    return spec if resolved == published else resolved.format()


def check_is_task(task: object, function: str) -> None:
    """Raise `BadInput` if a function of the API has got something else, such as a model, in the place of its task."""
    if isinstance(task, Task):
        return
    advice = f"mh.{function}(mh.Task(model=model, data=(x, y)))"
    if function == "predict":
        advice += " estimates the time of a training. For answers, call model(x), or mh.load(run).predict(samples)"
    elif function == "train":
        advice += " runs the loop. To speed up your own, call mh.accelerate() before it"
    raise BadInput(f"mh.{function} takes a Task, not a {type(task).__name__}: {advice}.")


def format_spec(value: Any) -> str:
    """Format a task's model, data, loss etc. for messages and files: as its text, ``module:name``, or ``<Type>``."""
    if isinstance(value, str):
        return value
    if isinstance(value, functools.partial):
        inner = ", ".join(
            [*map(_format_argument, value.args), *(f"{k}={_format_argument(v)}" for k, v in value.keywords.items())]
        )
        return f"{format_spec(value.func)}({inner})"
    name = getattr(value, "__qualname__", None)
    if callable(value) and name is not None and "<" not in name:
        return f"{get_module_name(value)}:{name}"
    return f"<{getattr(value, 'name', None) or type(value).__name__}>"


def format_metric_specs(metrics: Any) -> str | None:
    """Format a task's metrics as one comma-separated string, in angle brackets if any of them is a live object."""
    if metrics is None:
        return None
    text = ", ".join(map(format_spec, metrics if isinstance(metrics, list | tuple) else [metrics]))
    return f"<{text}>" if "<" in text else text


def _format_argument(value: Any) -> str:
    """Return ``repr(value)``, unless it contains a memory address, which differs between processes."""
    text = repr(value)
    return format_spec(value) if " at 0x" in text else text


def _is_defined_in(main: ModuleType, path: str) -> bool:
    return hasattr(main, re.split(r"[:.(]", path)[1])


def from_table(kind: type[Any], table: Mapping[str, Any], where: str) -> Any:
    """Read a `Task` or `Plan` from a table of a TOML file; unknown keys are rejected with the nearest name."""
    names = [f.name for f in dataclasses.fields(kind)]
    for key, value in table.items():
        if key not in names:
            raise UnknownName(f"key in {where}", key, names)
        if (
            isinstance(value, str)
            and value.startswith("__main__:")
            and not _is_defined_in(sys.modules["__main__"], value)
        ):
            raise BadInput(
                f"{where} has {key} = {value}: the script of that run defines it, and only that script finds it. "
                "Continue from that script with resume=True, or name it as my_script:name."
            )
        if isinstance(value, str) and value.startswith("<"):
            raise BadInput(
                f"{where} has {key} = {value}: that run was given a live object, which a file cannot store. "
                "Name the object as my_pkg.module:factory, or start from Python and pass the object."
            )
    return kind(**{k: None if k in ("loss", "schedule") and v == NONE_SPEC else v for k, v in table.items()})
