"""Run a `DataLoader`'s processes inside a worker, and fetch the next batches in them while it computes."""

import contextlib
import ctypes
import io
import multiprocessing
import os
import signal
import sys
import threading
import warnings
from collections.abc import Callable, Generator, Iterable, Iterator
from multiprocessing.reduction import ForkingPickler
from types import FunctionType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, get_worker_info

from manyhands._internal.host import socket_paths, system
from manyhands._internal.main_module import can_rerun_main, hide_main_module
from manyhands._internal.torch_compat.loaders import stop_loader_processes
from manyhands.errors import BadInput
from manyhands.tasks.data.dataset import CollatedDataset
from manyhands.tasks.data.loaders.data_loader import LoaderDataset
from manyhands.tasks.data.loaders.open_handles import find_open_handle
from manyhands.tasks.data.loaders.random_state import seed_all

#: Processes are forked if that is safe, so that the data set need not be sent; one thread at a time starts them.
START_METHOD = "fork" if system.CAN_FORK else "spawn"
_FORK_LOCK = threading.Lock()
_PR_SET_PDEATHSIG = 1  # of linux/prctl.h
#: The sample numbers of a batch, and a seed for its random draws, so that results do not depend on the process.
BatchRequest = tuple[Any, int]


class DataTransfer(NamedTuple):
    """What it takes to give loader processes some data."""

    needs_main: bool = False  # they run the main script again
    array_B: int = 0  # each gets a copy of NumPy's arrays, also of mapped ones
    problem: str = ""  # why it is impossible

    def check(self) -> None:
        """Raise `BadInput` if there is a problem."""
        if self.problem:
            raise BadInput(
                f"data: on this system it is sent to the processes that load it, but {self.problem}. Define its "
                "classes and functions at the top level of a module, or use fetchers=0 and num_workers=0."
            )


class _TransferTrial(ForkingPickler):
    """Pickles all but arrays, which are large, and multiprocessing's objects, which need a starting process."""

    needs_main = False
    array_B = 0

    def reducer_override(self, obj: Any) -> Any:
        if isinstance(obj, type | FunctionType):
            self.needs_main |= obj.__module__ in ("__main__", "__mp_main__")
        self.array_B += obj.nbytes if isinstance(obj, np.ndarray) else 0
        is_array = isinstance(obj, Tensor) or (isinstance(obj, np.ndarray) and not obj.dtype.hasobject)
        return (tuple, ()) if is_array or type(obj).__module__.startswith("multiprocessing.") else NotImplemented


def probe_transfer(*objects: Any) -> DataTransfer:
    """Find out how ``objects`` would reach loader processes, without starting one."""
    if system.CAN_FORK:
        return DataTransfer()
    trial = _TransferTrial(io.BytesIO())
    try:
        trial.dump(objects)
    except Exception as e:  # a user's class may raise anything
        return DataTransfer(problem=f"that fails ({type(e).__name__}: {e})")
    if trial.needs_main and not can_rerun_main():
        return DataTransfer(problem="they cannot import what a notebook defines")
    return DataTransfer(trial.needs_main, trial.array_B)


@contextlib.contextmanager
def open_loader(loader: DataLoader[Any]) -> Iterator[Iterator[Any]]:
    """Yield an iterator over a `DataLoader`'s batches, and stop the loader's subprocesses when the context exits."""
    if not loader.num_workers:
        yield iter(loader)
        return
    process = multiprocessing.current_process()
    if process.daemon:  # a daemon may not have children; the worker ends with its launcher anyway
        process.daemon = False
    with _FORK_LOCK, warnings.catch_warnings():
        transfer = probe_transfer(loader.dataset, loader.collate_fn, loader.worker_init_fn)
        transfer.check()
        warnings.simplefilter("ignore", DeprecationWarning)  # about forking with threads; children use none
        socket_paths.shorten_for_multiprocessing()  # batches come as descriptors, through a socket
        with contextlib.nullcontext() if system.CAN_FORK or transfer.needs_main else hide_main_module():
            batches: Any = iter(loader)
    try:
        yield batches
    finally:
        stop_loader_processes(batches)


class LoaderProcessInit:
    """A ``worker_init_fn`` that makes a loader process exit with its parent, and then calls the user's own."""

    def __init__(self, items: Any, also: Callable[[int], Any] | None = None) -> None:
        self._items = items
        self._user_init = also
        self._parent = os.getpid()

    def __call__(self, number: int) -> None:
        """Tie this `DataLoader` subprocess to its parent's lifetime, then call the user's ``worker_init_fn`` with its
        id.
        """
        if sys.platform == "linux":
            ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, int(signal.SIGKILL))
        if os.getppid() != self._parent:  # it has gone, or a fork server stands between, which outlives it
            threading.Thread(target=_exit_with_parent, name="manyhands-parent-watch", daemon=True).start()
        # The loader's data set is our wrapper, but a user's function expects the original one.
        object.__setattr__(get_worker_info(), "dataset", self._items)
        if self._user_init is not None:
            self._user_init(number)


def _exit_with_parent() -> None:
    if (parent := multiprocessing.parent_process()) is not None:
        parent.join()
        os._exit(1)


class _BatchDataset(torch.utils.data.Dataset[Any]):
    """A data set whose items are whole batches, one for each request."""

    def __init__(self, data: CollatedDataset) -> None:
        self._data = data

    def __getitem__(self, request: BatchRequest) -> tuple[Any, Any]:
        numbers, seed = request
        seed_all(seed)
        return self._data.rows(numbers)


def _keep_batch(batch: Any) -> Any:
    return batch


def can_fetch(data: Any) -> bool:
    """Return whether `DataLoader` subprocesses may prefetch batches from this data set.

    It must be a user's map-style data set that is not just tensors in memory and holds no open handle: processes that
    read from an already open file would share its position.
    """
    if isinstance(data, LoaderDataset) and data.arrays is not None:
        return False
    return isinstance(data, CollatedDataset) and find_open_handle(data.copy_unopened().items) is None


def probe_fetching(data: CollatedDataset) -> DataTransfer:
    """Find out how the processes of `prefetch_batches` would get this data set."""
    return probe_transfer(data.copy_unopened(), data.loader.worker_init_fn if isinstance(data, LoaderDataset) else None)


def prefetch_batches(
    data: CollatedDataset, requests: Iterable[BatchRequest], processes: int, *, pinned: bool
) -> Generator[tuple[Any, Any]]:
    """Yield a batch for each (indices, seed) request, in order, prefetched by `DataLoader` subprocesses. By default
    each subprocess runs up to two batches ahead.

    Every process reads from a copy of the data set made before its first item was fetched.
    """
    user_loader = data.loader if isinstance(data, LoaderDataset) else None
    separate = data.copy_unopened()
    loader: DataLoader[Any] = DataLoader(
        _BatchDataset(separate),
        batch_size=None,  # an item of `_BatchDataset` is a batch
        sampler=requests,
        num_workers=processes,
        collate_fn=_keep_batch,
        pin_memory=pinned,
        worker_init_fn=LoaderProcessInit(separate.items, None if user_loader is None else user_loader.worker_init_fn),
        timeout=0 if user_loader is None else user_loader.timeout,
        prefetch_factor=None if user_loader is None else user_loader.prefetch_factor,
        multiprocessing_context=START_METHOD,
        generator=torch.Generator(),  # the shared generator is for the model
    )
    with open_loader(loader) as batches:
        yield from batches
