"""Assigns the samples of a batch to the workers, and counts, takes and joins its rows in any nesting.

If a batch has too few samples, some workers get a *filler*: other workers' samples, which count for nothing.
"""

import copy
import dataclasses
import functools
from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DistributedSampler

from manyhands.communication.topology import split_evenly
from manyhands.errors import BadInput
from manyhands.training.sampling.proportions import Proportions

#: For each of some batches, the number of rows that a worker had, and how many of them were its own.
RowCounts = Sequence[tuple[int, int]]


class LoaderShare(NamedTuple):
    """A worker's slice ``[lo, hi)`` of a batch of ``total`` samples. ``own`` is the number that count toward the loss:
    0 for a filler, which only repeats another worker's samples.
    """

    lo: int
    hi: int
    own: int
    total: int
    last: bool = False  # of the pass; known only where the loader looks ahead


@dataclasses.dataclass
class Divider:
    """Selects one worker's slice of each batch: at least `Divider.min_samples` samples, or, if the batch is too small,
    a filler that repeats another worker's samples.
    """

    rank: int
    workers: int
    min_samples: int = 1
    #: Of the workers' shares; None: they are equal. A pass counts its batches in a copy of its own.
    proportions: Proportions | None = None
    #: The workers that get no share any more. The list may grow during a pass.
    lost: Sequence[int] = ()

    def count_active(self) -> int:
        """Return the number of workers that get shares."""
        return self.workers - len(self.lost)

    def copy_for_pass(self) -> Divider:
        """Return the divider for a new pass, which begins with the current proportions."""
        if self.proportions is None:
            return self
        least = max(self.proportions.least, self.min_samples)
        return dataclasses.replace(self, proportions=Proportions(self.proportions.weights, least))

    def share(self, total: int) -> LoaderShare:
        """Return this worker's share of the next batch, which has ``total`` samples."""
        if self.lost:
            left = [rank for rank in range(self.workers) if rank not in self.lost]
            proportions = self.proportions and self.proportions.select_ranks(left)
            return Divider(left.index(self.rank), len(left), self.min_samples, proportions).share(total)
        if self.proportions is not None and (
            bounds := self.proportions.bounds(total, self.rank, self.proportions.undivided)
        ):
            lo, hi = bounds
            return LoaderShare(lo, hi, hi - lo, total)
        return _compute_share(total, self.rank, self.workers, self.min_samples)

    def needs_fillers(self, total: int) -> bool:
        """Return whether a batch of ``total`` samples is so small that some workers must repeat others' samples."""
        return max(total // self.min_samples, 1) < self.count_active()

    def collate(self, collate: Callable[[Any], Any], samples: Sequence[Any]) -> tuple[Any, LoaderShare]:
        """Collate this worker's part of ``samples``; return the batch and its share."""
        share = self.share(len(samples))
        return collate(samples[share.lo : share.hi]), share

    def rows(self, batch: Any) -> tuple[Any, LoaderShare]:
        """Return this worker's rows of a batch, and its share."""
        if self.workers > 1 and (total := count_plain_rows(batch)) is not None:
            share = self.share(total)
            rows = slice(share.lo, share.hi)
            return type(batch)([tensor[rows] for tensor in batch]), share
        share = self.share(count_rows(batch, alike=self.workers > 1))
        return batch if self.workers == 1 else take_rows(batch, slice(share.lo, share.hi), share.total), share


@functools.lru_cache(maxsize=256)
def _compute_share(total: int, rank: int, workers: int, fewest: int) -> LoaderShare:
    busy = min(workers, max(total // fewest, 1))
    lo, hi = split_evenly(total, busy)[rank % busy]
    return LoaderShare(lo, hi, hi - lo if rank < busy else 0, total)


def is_divided(loader: Any) -> bool:
    """Return whether the loader has a `DistributedSampler`, and so already yields only this worker's samples."""
    samplers = getattr(loader, "sampler", None), getattr(getattr(loader, "batch_sampler", None), "sampler", None)
    return any(isinstance(sampler, DistributedSampler) and sampler.num_replicas > 1 for sampler in samplers)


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
