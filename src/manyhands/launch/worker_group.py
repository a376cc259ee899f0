"""Workers on this machine: start them, give them jobs, notice when one fails, leave nothing behind.

`team(transport, size)` is a context manager. A team lasts until it is closed and runs one job after another. The first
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
    """Start a team; ``threads`` per worker (0 = cores / workers), ``live`` objects are sent to worker processes.

    ``prints``: what workers print is the result, so it stays on standard output under ``mpiexec``, too.
    """
    kind = transport_named(transport)
    threads = threads or max(1, cpus.cores() // size)
    if kind.alone() and size != 1:
        raise BadInput(
            f"transport {transport} with {size} workers: it has only one worker. Use shared, gloo or threads."
        )
    if kind.in_caller():
        return InProcessTeam(kind, size, allocator=allocator, threads=threads, timeout_s=timeout_s, live=live)
    if (missing := kind.unstartable()) is not None:
        raise BadInput(f"transport {transport}: {missing.reason}. {missing.cure}.")
    folder = os.getcwd()
    setups = [
        Setup(transport, rank, size, threads=threads, timeout_s=timeout_s, allocator=allocator, folder=folder)
        for rank in range(size)
    ]
    return ForkserverTeam(setups, live) if kind.forked() else MpiTeam(setups, live, prints=prints)
