"""Read a file as a resumed run expects it, and notice if a run's tensors in memory are others."""

import dataclasses
import zlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch

from manyhands._internal.tensor_trees import list_tensors
from manyhands.tasks.data import Arrays, Splits
from manyhands.tasks.data.user_files.options import VERSION
from manyhands.tasks.data.user_files.reader import read_description
from manyhands.tasks.data.user_files.spec import complete_file_spec, parse_file_spec
from manyhands.training.task import Task

#: The key of `compute_checksum` in the ``[machine]`` table of ``plan.toml``.
CHECKSUM_KEY = "data_checksum"
_CHECKED_B = 2**22


def restore_file_version(task: Task, run: Path) -> Task:
    """Return the task with the version of the rules by which a run or study has read its file."""
    description = read_description(run) if parse_file_spec(task.data) is not None else None
    if description is None or (version := description.get("version", 1)) == VERSION:
        return task
    return dataclasses.replace(task, data=complete_file_spec(task.data, version=version))


def compute_checksum(splits: Splits) -> str | None:
    """Return a checksum of evenly spaced training samples, if they are tensors in memory and not from a file."""
    data = splits.train
    if splits.description is not None or type(data) is not Arrays or not len(data):
        return None
    count = min(len(data), max(2, _CHECKED_B * len(data) // max(data.size_B, 1)))
    checksum = 0
    for tensor in list_tensors(data.rows(torch.linspace(0, len(data) - 1, count, dtype=torch.float64).long())):
        values = tensor.detach().resolve_conj().reshape(-1).contiguous()
        checksum = zlib.crc32(values.view(torch.uint8).numpy().tobytes(), checksum) if len(values) else checksum
    return f"{checksum:08x}"


def describe_other_data(tables: Mapping[str, Any], splits: Splits) -> str:
    """Return a warning if the run with these tables of ``plan.toml`` had other tensors; otherwise nothing."""
    earlier = tables.get("machine", {}).get(CHECKSUM_KEY)
    if earlier is None or compute_checksum(splits) in (None, earlier):
        return ""
    return (
        "the training data has other values than when the run was last started, so this is not the same run. If you "
        "draw it at random, set a seed before that"
    )
