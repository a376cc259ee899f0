"""Read a file as a resumed run or an older program expects it."""

import contextlib
import dataclasses
from pathlib import Path

import torch
from torch import nn

from manyhands._internal.probe import probe
from manyhands._internal.signal_errors import unless_signaled
from manyhands.errors import BadInput
from manyhands.parallel.replica.passes import get_model_arguments
from manyhands.tasks.data import Splits
from manyhands.tasks.data.user_files.options import VERSION
from manyhands.tasks.data.user_files.reader import read_description, read_file
from manyhands.tasks.data.user_files.spec import complete_file_spec, parse_file_spec
from manyhands.tasks.models.factory import has_parameter_values, is_built_in
from manyhands.training.task import Task


def restore_file_version(task: Task, run: Path) -> Task:
    """Return the task with the version of the rules by which a run or study has read its file."""
    description = read_description(run) if parse_file_spec(task.data) is not None else None
    if description is None or (version := description.get("version", 1)) == VERSION:
        return task
    return dataclasses.replace(task, data=complete_file_spec(task.data, version=version))


def fit_encoding_to_model(task: Task, model: nn.Module, splits: Splits) -> tuple[Task, Splits, tuple[str, ...]]:
    """Return task and data with the newest version of reading whose features the model takes, and notes on that."""
    file = parse_file_spec(task.data)
    is_sized_here = isinstance(task.model, str) and is_built_in(task.model)
    if file is None or "inputs" not in (splits.description or {}) or is_sized_here or "version" in file[1]:
        return task, splits, ()
    if not has_parameter_values(model) or _takes_samples(model, splits, task.loss):
        return task, splits, ()
    for version in reversed(range(1, VERSION)):
        with contextlib.suppress(BadInput):
            earlier = read_file(file[0], file[1] | {"version": version})
            if earlier.inputs and splits.inputs and _takes_samples(model, earlier, task.loss):
                note = (
                    f"the model does not take the table's {splits.inputs[0]:,} features, so the table is read and "
                    f"split by version={version}, which uses fewer dates and gives {earlier.inputs[0]:,}"
                )
                return dataclasses.replace(task, data=complete_file_spec(task.data, version=version)), earlier, (note,)
    return task, splits, ()


def _takes_samples(model: nn.Module, splits: Splits, loss: object) -> bool:
    inputs, target = splits.train.rows(torch.tensor([0, 0]))
    try:
        with probe(model) as twin, torch.no_grad():
            twin.eval()(*get_model_arguments(inputs, target, loss))
    except unless_signaled(Exception):  # the training reports it, with its traceback
        return False
    return True
