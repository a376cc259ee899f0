"""Counts, takes and joins the rows of a batch: tensors, arrays and lists with one entry a sample, in any nesting."""

from __future__ import annotations

import copy
from collections.abc import Iterator, Mapping, MutableMapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from manyhands.errors import BadInput

#: For each of some batches, the number of rows that a worker had, and how many of them were its own.
RowCounts = Sequence[tuple[int, int]]


def count_rows(batch: Any, *, alike: bool = False) -> int:
    """Return a batch's number of samples: the length of its first tensor. With ``alike``, all lengths must match."""
    if alike and len(lengths := set(_iter_lengths(batch))) > 1:
        raise BadInput(
            f"A loader yields a batch whose tensors have {sorted(lengths)} rows: such a batch is divided along its "
            "first dim, which must be the samples. Prepare a DataLoader with a batch_size and a collate_fn instead."
        )
    count = next(_iter_lengths(batch), None)
    if count is None:
        raise BadInput(
            f"A loader yields a {type(batch).__name__} without a tensor: such a batch is divided by the rows of its "
            "tensors. Prepare a DataLoader with a batch_size, or divide the data yourself by worker.rank."
        )
    return count


def count_plain_rows(batch: Any) -> int | None:
    """Count the samples of the commonest batch, a list or tuple of equally long tensors, quickly; None for others."""
    if type(batch) not in (list, tuple):
        return None
    lengths = {x.size(0) if type(x) is Tensor and x.dim() else None for x in batch}
    return lengths.pop() if len(lengths) == 1 else None


def _iter_lengths(batch: Any) -> Iterator[int]:
    return (shape[0] for shape in iter_shapes(batch) if shape)


def iter_shapes(batch: Any) -> Iterator[Sequence[int]]:
    """Yield the shapes of the tensors and arrays in a batch."""
    if isinstance(batch, Tensor | np.ndarray):
        yield batch.shape
    elif isinstance(batch, Mapping | list | tuple):
        for part in batch.values() if isinstance(batch, Mapping) else batch:
            yield from iter_shapes(part)


def take_rows(batch: Any, rows: slice, total: int) -> Any:
    """Select ``rows`` from every entry of the batch that has ``total`` rows."""
    if isinstance(batch, Tensor | np.ndarray):
        return batch[rows] if batch.shape[:1] == (total,) else batch
    if isinstance(batch, MutableMapping):
        result = copy.copy(batch)
        result.update({key: take_rows(part, rows, total) for key, part in batch.items()})
        return result
    if not isinstance(batch, list | tuple):
        return batch
    if len(batch) == total and next(_iter_lengths(batch), None) is None:  # names or labels
        return batch[rows]
    return _rebuild_sequence(batch, [take_rows(part, rows, total) for part in batch])


def join_rows(values: Sequence[Any], runs: Sequence[Mapping[str, RowCounts]], fillers: Sequence[bool]) -> Any:
    """Concatenate the workers' tensors or lists, and collect single values into one entry per worker. Tuples and dicts
    are joined entry by entry.

    - ``runs``: for each worker, a `RowCounts` of each loader that the values may be about, the likeliest first. Values
      with as many rows as one of them come back in that loader's order, without fillers.
    - ``fillers``: the workers whose values are left out altogether
    """
    first = values[0]
    if isinstance(first, Mapping):
        return {key: join_rows([value[key] for value in values], runs, fillers) for key in first}
    if isinstance(first, tuple):
        return tuple(join_rows(parts, runs, fillers) for parts in zip(*values, strict=True))
    parts = [value for value, is_filler in zip(values, fillers, strict=True) if not is_filler]
    if not isinstance(first, Tensor | list):
        return parts
    if isinstance(first, Tensor) and not first.dim():
        return torch.stack(parts)
    for loader in runs[0]:
        of_loader = [of_worker.get(loader, ()) for of_worker in runs]
        if all(
            run and len(value) == sum(rows for rows, _ in run) for value, run in zip(values, of_loader, strict=True)
        ):
            parts = _restore_loader_order(values, of_loader)
            break
    if isinstance(first, list):
        return [item for part in parts for item in part]
    if len(shapes := {tuple(part.shape[1:]) for part in parts if len(part)}) > 1:
        raise BadInput(
            f"worker.gather() of rows with the shapes {sorted(shapes)}: only rows of one shape make a tensor. Pad them "
            "to one length, or gather a list: worker.gather(list(x))."
        )
    return torch.cat([part for part in parts if len(part)] or parts[:1])


def _restore_loader_order(values: Sequence[Any], runs: Sequence[RowCounts]) -> list[Any]:
    parts = {}
    for rank, (value, run) in enumerate(zip(values, runs, strict=True)):
        start = 0
        for batch, (rows, own) in enumerate(run):
            parts[batch, rank] = value[start : start + own]
            start += rows
    return [parts[key] for key in sorted(parts)]


def _rebuild_sequence(original: Any, parts: list[Any]) -> Any:
    return type(original)(*parts) if hasattr(original, "_fields") else type(original)(parts)
