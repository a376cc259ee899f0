"""Reject a checkpoint that belongs to another run or model.

A resume is either exact or rejected: one optimizer cannot use the state of another, a schedule of another length gives
other learning rates, and changing the sample order in the middle of an epoch would repeat some samples.
"""

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn

import torch
from torch import Tensor
from torch.optim import Optimizer

from manyhands._internal.registry import get_module_name
from manyhands.errors import BadInput
from manyhands.training.checkpoints.migrations import update_paths
from manyhands.training.sampling.sampler import Cursor
from manyhands.training.task import Task, format_spec

#: Options that decide which state an optimizer keeps (torch 2.13: Adam, AdamW, RMSprop). SGD's momentum does not count:
#: it may come into use later.
_STATE_OPTIONS = ("amsgrad", "centered", "momentum")
#: Names under which torch's schedules keep their length, if they have one.
_LENGTH_NAMES = ("T_max", "total_steps")
_MAIN_MODULE = re.compile(r"__(?:mp_)?main__([.:])")


def describe_run(task: Task, optimizer: Optimizer, schedule: Any, *, n: int, data: str) -> dict[str, Any]:
    """Return, as plain values, the settings that must not change when a run is resumed from a checkpoint."""
    return {
        "optimizer": format_optimizer_name(optimizer),
        "schedule": None if task.schedule is None else format_spec(task.schedule),
        "length": None
        if schedule is None
        else next((getattr(schedule, k) for k in _LENGTH_NAMES if hasattr(schedule, k)), None),
        "rates": None if schedule is None else [float(group["initial_lr"]) for group in optimizer.param_groups],
        "seed": task.seed,
        "n": n,
        "data": data,
    }


def format_optimizer_name(optimizer: Optimizer) -> str:
    """Return an optimizer's qualified class name, followed by the enabled options that determine its state tensors."""
    optimizer_class = type(optimizer)
    name = f"{get_module_name(optimizer_class)}.{optimizer_class.__qualname__}"
    options = [k for k in _STATE_OPTIONS if any(group.get(k) for group in optimizer.param_groups)]
    return f"{name} with {' and '.join(options)}" if options and optimizer_class.__name__ != "SGD" else name


def _is_same_name(saved: Any, now: Any) -> bool:
    """Return whether a saved and a current setting name the same object.

    What a script defines is ``__main__:name`` to itself and ``script:name`` to others; in older checkpoints it is
    ``__mp_main__:name`` to workers.
    """
    if saved == now or not (isinstance(saved, str) and isinstance(now, str)):
        return bool(saved == now)
    return update_paths(saved) == update_paths(now) or any(
        a.endswith(_MAIN_MODULE.sub(r"\1", b)) and _MAIN_MODULE.match(b) for a, b in ((saved, now), (now, saved))
    )


def check_same_run(saved: Mapping[str, Any], now: Mapping[str, Any], cursor: Cursor, *, source: Path) -> None:
    """Raise `BadInput` unless the current settings allow an exact resume of the run that wrote the checkpoint."""

    def reject(key: str, why: str, *, name: str = "", fix: str = "Resume with the old one") -> NoReturn:
        raise BadInput(
            f"The checkpoint {source} was made with {name or key} {saved[key]}, this run asks for {now[key]}: {why} "
            f"{fix}, or start a new run from its parameters, {source / 'model.safetensors'}, in another folder (--out)."
        )

    if saved["n"] != now["n"]:
        reject("n", "it is another data set.", name="a data set of size", fix="Resume with the data set of that run")
    # Our Muon has the same state as torch's.
    successor = saved["optimizer"].replace("torch.optim.Muon", "manyhands.tasks.optim.muon.Muon")
    if not _is_same_name(saved["optimizer"], now["optimizer"]) and successor != now["optimizer"]:
        reject("optimizer", "one optimizer cannot use the state of another.")
    if not _is_same_name(saved["schedule"], now["schedule"]):
        reject("schedule", "a schedule cannot be replaced in the middle of a run.")
    if saved["length"] != now["length"]:
        reject(
            "length",
            "with another length, its learning rates would have been different from the first step on.",
            name=f"schedule {saved['schedule']} of length",
            fix="Resume with the old length",
        )
    if saved["rates"] != now["rates"]:
        reject(
            "rates",
            "a schedule continues from the learning rate it began with.",
            name=f"schedule {saved['schedule']} from learning rate",
            fix="Leave the learning rate (--lr) as it was",
        )
    if cursor.position == 0:
        return
    for key, why in (
        ("seed", "the rest of the epoch would have another order, with some samples used twice and some never."),
        ("data", "the data set cannot change in the middle of an epoch."),
    ):
        # A function that gives data is named without its module, unless the task gave it as text.
        if str(saved[key]).rpartition(":")[2] != str(now[key]).rpartition(":")[2]:
            reject(key, why)


#: A tensor, or the shape and dtype of one.
TensorSignature = Tensor | tuple[Sequence[int], torch.dtype]

#: Limits that make the table of differences fit a terminal, together with the message around it.
MAX_TABLE_ROWS, MAX_NAME_WIDTH = 20, 60


def format_differences(expected: Mapping[str, TensorSignature], found: Mapping[str, TensorSignature]) -> str | None:
    """Return a table of up to 20 tensors that are missing, extra or of another shape or dtype; None if none is.

    >>> print(format_differences({"fc.weight": ((10, 50), torch.float32)}, {"fc.weight": ((10, 20), torch.float32)}))
    tensor     this model        checkpoint
    fc.weight  float32 [10, 50]  float32 [10, 20]
    """
    model = {name: _format_signature(signature) for name, signature in expected.items()}
    saved = {name: _format_signature(signature) for name, signature in found.items()}
    names = [*model, *(name for name in saved if name not in model)]
    rows = [(name, model.get(name, "-"), saved.get(name, "-")) for name in names if model.get(name) != saved.get(name)]
    if not rows:
        return None
    table = [
        ("tensor", "this model", "checkpoint"),
        *((_shorten_name(name), a, b) for name, a, b in rows[:MAX_TABLE_ROWS]),
    ]
    name_width, our_width = (max(len(row[i]) for row in table) for i in (0, 1))
    lines = [f"{name:<{name_width}}  {a:<{our_width}}  {b}" for name, a, b in table]
    if len(rows) > MAX_TABLE_ROWS:
        lines.append(f"… and {len(rows) - MAX_TABLE_ROWS} more")
    return "\n".join(lines)


def check_same_model(
    expected: Mapping[str, TensorSignature], found: Mapping[str, TensorSignature], *, source: object
) -> None:
    """Raise `BadInput`, listing the differences, unless a checkpoint's names, shapes and dtypes fit the model."""
    table = format_differences(expected, found)
    if table is not None:
        raise BadInput(
            f"The checkpoint {source} belongs to another model: names, shapes and dtypes have to agree.\n{table}\n"
            "Resume with the model of that run, or start without --resume."
        )


def _format_signature(signature: TensorSignature) -> str:
    shape, dtype = (signature.shape, signature.dtype) if isinstance(signature, Tensor) else signature
    return f"{dtype}".removeprefix("torch.") + f" {list(shape)}"


def _shorten_name(name: str) -> str:
    return name if len(name) <= MAX_NAME_WIDTH else f"{name[: MAX_NAME_WIDTH // 2 - 1]}…{name[-MAX_NAME_WIDTH // 2 :]}"
