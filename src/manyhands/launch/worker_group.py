"""Start a group of workers on this machine.

`start_worker_group(transport, size)` is a context manager. A group lasts until it is closed and runs one job after
another. The first worker that fails ends the job for all, and the user sees that worker's own traceback, once.

The transport decides where the workers run (`communication.transport.StartMethod`): in the caller's process, in
processes from our own fork server, or in those of the mpi wheel's own ``mpiexec``, which report over a private
Unix socket.
"""

import os
from typing import Any

from manyhands._internal.host import cpus, placement
from manyhands._internal.host.process_memory import Allocator
from manyhands.communication import get_transport
from manyhands.errors import BadInput
from manyhands.launch.groups.base import WorkerGroup
from manyhands.launch.groups.forked import ForkserverGroup
from manyhands.launch.groups.in_process import InProcessGroup
from manyhands.launch.groups.mpiexec import MpiexecGroup
from manyhands.launch.groups.process_group import SubprocessGroup
from manyhands.launch.groups.scripts import ScriptGroup, ScriptStart
from manyhands.launch.worker_process import WorkerSetup

__all__ = ["WorkerGroup", "start_script_group", "start_worker_group"]


def start_worker_group(
    transport: str,
    size: int,
    *,
    threads: int = 0,
    timeout_s: float = 60.0,
    allocator: Allocator = "tuned",
    live: Any = None,
) -> WorkerGroup:
    """Start a worker group with ``threads`` per worker (0 = cores / workers), and send it the ``live`` objects."""
    transport_class = get_transport(transport)
    threads = threads or max(1, cpus.count_usable_cores() // size)
    if transport_class.is_single_worker() and size != 1:
        raise BadInput(
            f"transport {transport} with {size} workers: it has only one worker. Use shared, gloo or threads."
        )
    if transport_class.runs_in_caller():
        return InProcessGroup(
            transport_class, size, allocator=allocator, threads=threads, timeout_s=timeout_s, live=live
        )
    setups = _make_setups(transport, size, threads, timeout_s, allocator)
    return ForkserverGroup(setups, live) if transport_class.uses_fork_server() else MpiexecGroup(setups, live)


def start_script_group(
    start: ScriptStart, transport: str, size: int, *, threads: int, timeout_s: float, allocator: Allocator
) -> SubprocessGroup:
    """Start workers that are each a real Python with a user's script. They wait for `SubprocessGroup.run_script`."""
    setups = _make_setups(transport, size, threads, timeout_s, allocator)
    kind = get_transport(transport)
    is_direct = kind.runs_in_caller() or kind.uses_fork_server()
    return ScriptGroup(setups, start) if is_direct else MpiexecGroup(setups, None, start)


def _make_setups(transport: str, size: int, threads: int, timeout_s: float, allocator: Allocator) -> list[WorkerSetup]:
    if (missing := get_transport(transport).get_unsupported_os_reason()) is not None:
        raise BadInput(f"transport {transport}: {missing.reason}. {missing.cure}.")
    folder, allowed = os.getcwd(), sorted(placement.read_allowed_cpus())
    return [
        WorkerSetup(transport, r, size, threads, timeout_s, allocator, folder=folder, cpus=allowed) for r in range(size)
    ]
