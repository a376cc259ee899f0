"""Start a group of workers on this machine.

`team(transport, size)` is a context manager. A group lasts until it is closed and runs one job after another. The first
worker that fails ends the job for all, and the user sees that worker's own traceback, once.

The transport decides where the workers run (`communication.transport.Start`): in the caller's process, in processes
from multiprocessing's forkserver, or in those of the mpi wheel's own ``mpiexec``, which report over a private Unix
socket.
"""

from __future__ import annotations

import os
from typing import Any

from manyhands._internal.host import cpus
from manyhands._internal.host.process_memory import Allocator
from manyhands.communication import transport_named
from manyhands.errors import BadInput
from manyhands.launch.groups.base import Team
from manyhands.launch.groups.forked import ForkserverTeam
from manyhands.launch.groups.in_process import InProcessTeam
from manyhands.launch.groups.mpiexec import MpiTeam
from manyhands.launch.worker_process import Setup

__all__ = ["Team", "team"]


def team(
    transport: str,
    size: int,
    *,
    threads: int = 0,
    timeout_s: float = 60.0,
    allocator: Allocator = "tuned",
    live: Any = None,
    prints: bool = False,
) -> Team:
    """Start a worker group with ``threads`` per worker (0 = cores / workers), and send it the ``live`` objects.

    ``prints``: what workers print is the result, so it stays on standard output under ``mpiexec``, too.
    """
    transport_class = transport_named(transport)
    threads = threads or max(1, cpus.cores() // size)
    if transport_class.alone() and size != 1:
        raise BadInput(
            f"transport {transport} with {size} workers: it has only one worker. Use shared, gloo or threads."
        )
    if transport_class.in_caller():
        return InProcessTeam(
            transport_class, size, allocator=allocator, threads=threads, timeout_s=timeout_s, live=live
        )
    if (missing := transport_class.unstartable()) is not None:
        raise BadInput(f"transport {transport}: {missing.reason}. {missing.cure}.")
    folder = os.getcwd()
    setups = [
        Setup(transport, rank, size, threads=threads, timeout_s=timeout_s, allocator=allocator, folder=folder)
        for rank in range(size)
    ]
    return ForkserverTeam(setups, live) if transport_class.forked() else MpiTeam(setups, live, prints=prints)
