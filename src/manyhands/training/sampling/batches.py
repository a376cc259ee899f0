"""Fetch the samples of each step, on demand or ahead in loader processes (``fetchers=``), and copy them to a GPU."""

import functools
import threading
import time
from collections import deque
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, nullcontext
from functools import partial
from typing import Any, NamedTuple, TypeGuard

import torch
from torch import Tensor

from manyhands._internal.tensor_trees import list_tensors
from manyhands._internal.torch_compat.trees import tree_map_only
from manyhands.communication import get_transport
from manyhands.communication.transports.common.in_process import InProcessCommunicator
from manyhands.tasks.data.dataset import Arrays, CollatedDataset, Dataset
from manyhands.tasks.data.loaders.processes import BatchRequest, prefetch_batches
from manyhands.tasks.data.loaders.random_state import SeededScope
from manyhands.tasks.data.pixels import ByteImages
from manyhands.tasks.models.host_copies import register_host_copy
from manyhands.training.checkpoints.run_state import has_own_process
from manyhands.training.run import RunState, get_device
from manyhands.training.sampling.sampler import BatchShare, derive_fetch_seed

#: The fraction of a GPU's free memory that samples may take; activations and optimizer state are yet to come.
MAX_MEMORY_FRACTION = 0.25
#: The host may be this many steps ahead of the GPU while it copies batches, each of which takes memory on both.
MAX_QUEUED_STEPS = 2

Batches = Generator[tuple[BatchShare, Any, Any]]
#: Untyped, because its streams and events have no type hints.
cuda: Any = torch.cuda


class FetchedBatch(NamedTuple):
    """The fetched samples of one step on this worker."""

    share: BatchShare
    inputs: Any
    target: Any
    began: float  # when the step asked for it, by `time.perf_counter`


def iter_batches(run: RunState) -> Generator[FetchedBatch]:
    """Yield the batch of each remaining step, on the run's device. Batches are split anew when a worker is lost."""
    on_device = _make_batch_source(run)
    while not run.finished:
        sampler = run.sampler
        with closing(on_device(sampler.batches(run.progress.cursor, **run.task.length))) as fetched_shares:
            next_step = run.progress.cursor.step
            while run.sampler is sampler:
                began = time.perf_counter()
                try:
                    fetched_share = next(fetched_shares, None)
                except BaseException:
                    run.comm.step = next_step
                    raise
                if fetched_share is None:
                    return
                share, inputs, target = fetched_share
                next_step = share.after.step
                yield FetchedBatch(share, inputs, target, began)


def _make_batch_source(run: RunState) -> Callable[[Iterator[BatchShare]], Batches]:
    """Return a function like `fetch_batches` whose samples are on the run's device."""
    data, device = run.splits.train, get_device(run.plan, run.comm)
    if device == "cpu":
        return lambda shares: fetch_batches(run, shares)
    sharing = -(-run.comm.size // torch.cuda.device_count())  # at most: some workers may be on other hosts
    if (fetch_on_gpu := load_onto_gpu(data, device, sharing)) is not None:
        return fetch_on_gpu
    ahead = is_tensor_backed(data) or (run.setup.fetchers > 0 and isinstance(data, CollatedDataset))
    return lambda shares: copy_batches(fetch_batches(run, shares), device, ahead=ahead)


def fetch_batches(run: RunState, shares: Iterator[BatchShare]) -> Generator[tuple[BatchShare, Any, Any]]:
    """Yield ``(share, inputs, target)`` for each batch share, prefetched by loader processes if the run has any."""
    data = run.splits.train

    def derive_seed(share: BatchShare) -> int:
        # Ranks that read the same samples have one rank in the sampler, and so augment them identically.
        return derive_fetch_seed(run.task.seed, run.sampler.rank, share.before.step)

    if not run.setup.fetchers or not isinstance(data, CollatedDataset):
        needs_seed = isinstance(data, CollatedDataset) and _has_diverging_generators(run)
        shared = _share_between_threads(run) if needs_seed else None

        def fetch(share: BatchShare) -> tuple[Any, Any]:
            with SeededScope(derive_seed(share)) if needs_seed else nullcontext():
                return data.rows(share.indices)

        for share in shares:
            key = run.sampler.rank, share.before.step
            inputs, target = fetch(share) if shared is None else shared.take(key, partial(fetch, share))
            yield share, inputs, target
        return
    requested: deque[BatchShare] = deque()

    def requests() -> Iterator[BatchRequest]:
        for share in shares:
            requested.append(share)
            numbers = share.indices
            yield numbers.tolist() if isinstance(numbers, Tensor) else numbers, derive_seed(share)

    pinned = get_device(run.plan, run.comm) != "cpu"
    with closing(prefetch_batches(data, requests(), run.setup.fetchers, pinned=pinned)) as batches_ahead:
        for inputs, target in batches_ahead:
            yield requested.popleft(), inputs, target


def _has_diverging_generators(run: RunState) -> bool:
    """Return whether ranks that read the same samples would draw different random numbers for them.

    Each pipeline stage draws for its own dropout, so the first stage's inputs would not match the last stage's targets.
    Workers that are threads draw from one generator in turn.
    """
    shares_samples = run.sampler.workers < run.comm.size
    return run.plan.mesh["pipeline"] > 1 or (shares_samples and not has_own_process(run.comm))


class _SharedBatches:
    """Batches that one thread fetches for all ``readers`` threads that train on the same samples.

    Equal seeds would not give them equal batches: while one fetches, another's dropout draws from the same generator.
    """

    def __init__(self, readers: int) -> None:
        self._readers = readers
        self._lock = threading.Lock()
        self._pending: dict[tuple[int, int], tuple[tuple[Any, Any], int]] = {}  # each with its remaining readers

    def take(self, key: tuple[int, int], fetch: Callable[[], tuple[Any, Any]]) -> tuple[Any, Any]:
        """Return the caller's own copy of the batch ``key``; only its first reader calls ``fetch``."""
        with self._lock:
            batch, readers = self._pending.pop(key) if key in self._pending else (fetch(), self._readers)
            if readers > 1:
                self._pending[key] = batch, readers - 1
                batch = tree_map_only(Tensor, Tensor.clone, batch)  # a model may change its inputs in place
            return batch


def _share_between_threads(run: RunState) -> _SharedBatches | None:
    """Return one `_SharedBatches` for all ranks if they are concurrent threads, otherwise None. Collective."""
    comm = run.comm
    if not (isinstance(comm, InProcessCommunicator) and get_transport(comm.transport).has_concurrent_threads()):
        return None
    with comm.count_as("control"):
        shared: _SharedBatches = comm.make_once(lambda: _SharedBatches(comm.size // run.sampler.workers), "batches")
    return shared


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
