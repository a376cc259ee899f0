"""Run a `DataLoader`'s processes inside a worker, which is itself a child process."""

from __future__ import annotations

import contextlib
import ctypes
import multiprocessing
import os
import signal
import sys
import threading
import warnings
from collections.abc import Callable, Iterator
from typing import Any

from torch.utils.data import DataLoader, get_worker_info

from manyhands._internal.host import socket_paths
from manyhands._internal.torch_compat import stop_loader_processes

#: Processes are forked, so that the data set need not be sent to them; only one thread forks at a time.
START_METHOD = "fork"
_FORK_LOCK = threading.Lock()
_PR_SET_PDEATHSIG = 1  # of linux/prctl.h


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
        warnings.simplefilter("ignore", DeprecationWarning)  # about forking with threads; children use none
        socket_paths.shorten_for_multiprocessing()  # batches come as descriptors, through a socket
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
            if os.getppid() != self._parent:
                os._exit(1)
        # The loader's data set is our wrapper, but a user's function expects the original one.
        object.__setattr__(get_worker_info(), "dataset", self._items)
        if self._user_init is not None:
            self._user_init(number)
