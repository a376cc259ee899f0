"""Copy training data to a GPU without stalling it: the whole data set once if it fits, otherwise batch by batch."""

from __future__ import annotations

import functools
from collections import deque
from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from typing import Any, TypeGuard

import torch
from torch import Tensor

from manyhands._internal.tensor_trees import list_tensors
from manyhands._internal.torch_compat.trees import tree_map_only
from manyhands.tasks.data.dataset import Arrays, Dataset
from manyhands.tasks.data.pixels import ByteImages
from manyhands.tasks.models.host_copies import register_host_copy
from manyhands.training.sampling.sampler import BatchShare

#: The fraction of a GPU's free memory that samples may take; activations and optimizer state are yet to come.
MAX_MEMORY_FRACTION = 0.25
#: The host may be this many steps ahead of the GPU while it copies batches, each of which takes memory on both.
MAX_QUEUED_STEPS = 2

Batches = Generator[tuple[BatchShare, Any, Any]]
#: Untyped, because its streams and events have no type hints.
cuda: Any = torch.cuda


def is_tensor_backed(data: Dataset) -> TypeGuard[Arrays]:
    """Return whether fetching a batch only indexes tensors, without side effects. Subclasses do not qualify."""
    return type(data) in (Arrays, ByteImages)


def load_onto_gpu(data: Dataset, device: str, workers: int) -> Callable[[Iterator[BatchShare]], Batches] | None:
    """Copy the whole data set to ``device``; return None if it does not qualify or fit. ``workers`` share that GPU.

    The result fetches batch shares by indexing the data there, so that a step transfers only sample indices.
    """
    if not is_tensor_backed(data) or data.size_B * workers > MAX_MEMORY_FRACTION * cuda.mem_get_info(device)[0]:
        return None
    resident = data.to(device)
    host_targets = list_tensors(data.target)

    def fetch(shares: Iterator[BatchShare]) -> Batches:
        for share in shares:
            inputs, target = resident.rows(_copy_async(share.indices, device))
            for x, whole in zip(list_tensors(target), host_targets, strict=True):
                register_host_copy(x, functools.partial(whole.index_select, 0, share.indices))
            yield share, inputs, target

    return fetch


def copy_batches(batches: Batches, device: str, *, ahead: bool) -> Batches:
    """Yield ``batches`` on ``device``, copied from pinned memory on a stream of their own while earlier steps compute.

    ``ahead``: a batch is fetched before the previous one is yielded. That would break an exact resume if fetching drew
    from this process's random numbers.
    """
    computing, copying = cuda.current_stream(device), cuda.Stream(device)

    def start(x: Tensor) -> Tensor:
        if not x.is_cpu or x.layout is not torch.strided or x.is_nested:
            return x.to(device)
        with cuda.stream(copying):
            on_device = _copy_async(x, device)
        on_device.record_stream(computing)
        register_host_copy(on_device, lambda: x)
        return on_device

    started = ((share, tree_map_only(Tensor, start, batch), copying.record_event()) for share, *batch in batches)
    steps: deque[Any] = deque()
    with closing(batches):
        for share, (inputs, target), arrived in _prefetch_one(started) if ahead else started:
            computing.wait_event(arrived)
            yield share, inputs, target
            steps.append(computing.record_event())
            if len(steps) > MAX_QUEUED_STEPS:
                steps.popleft().synchronize()


def _copy_async(x: Tensor, device: str) -> Tensor:
    dense = x.contiguous() if 0 in x.stride() else x  # an expanded tensor cannot be pinned
    return dense.pin_memory().to(device, non_blocking=True)


def _prefetch_one(items: Iterator[Any]) -> Iterator[Any]:
    """Yield each item after the next one has been produced; an error is raised only after all earlier items."""
    pending: deque[Any] = deque()
    try:
        for item in items:
            pending.append(item)
            if len(pending) > 1:
                yield pending.popleft()
    except Exception:
        yield from pending
        raise
    yield from pending
