"""The rendezvous of ``srun``'s tasks. Slurm gives them no address, so each derives one from its variables.

Task 0 listens: on loopback if the step has one node, else on all interfaces of the step's first node. ``MASTER_ADDR``
and ``MASTER_PORT`` replace host and port.
"""

from __future__ import annotations

import functools
import os
import re
import socket
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import torch.distributed

from manyhands.communication.transports.torch_distributed.addresses import LOOPBACK
from manyhands.errors import BadInput, DeadlineExceeded

#: Untyped, because its type hints leave out the stores.
dist: Any = torch.distributed

#: Below torchrun's ports and those that Linux gives to outgoing connections. Their number is prime, so that jobs with
#: near numbers get different ones.
PORTS = range(15_000, 15_000 + 10_007)
#: The distance between the ports of successive jobs; steps take those in between.
PORTS_PER_JOB = 64


@dataclass(frozen=True)
class SlurmTask:
    """One process of ``srun``, and the address of its rendezvous."""

    rank: int
    size: int
    local_rank: int
    one_host: bool
    host: str
    port: int
    step: str  # job and step, as Slurm writes them: 77.0


def read_current_task() -> SlurmTask | None:
    """Read this process's task from Slurm's variables; return None outside a job step."""
    env = os.environ
    size = env.get("SLURM_STEP_NUM_TASKS", env.get("SLURM_NTASKS"))
    if size is None or "SLURM_PROCID" not in env or "SLURM_STEP_ID" not in env:
        return None
    rank = int(env["SLURM_PROCID"])
    job = int(env.get("SLURM_JOB_ID", 0))
    step = int(env["SLURM_STEP_ID"])
    one_host = env.get("SLURM_STEP_NUM_NODES", env.get("SLURM_NNODES")) == "1"
    host = LOOPBACK if one_host else env.get("MASTER_ADDR") or parse_first_host(env.get("SLURM_STEP_NODELIST", ""))
    if not host:
        raise BadInput("srun has not set SLURM_STEP_NODELIST, so tasks cannot meet. Set MASTER_ADDR to task 0's host.")
    port = env.get("MASTER_PORT") or str(PORTS[(job * PORTS_PER_JOB + step) % len(PORTS)])
    if not port.isdecimal() or not 0 < int(port) < 2**16:
        raise BadInput(f"MASTER_PORT={port}: a port is a number from 1 to 65535. Under srun it can be left out.")
    return SlurmTask(rank, int(size), int(env.get("SLURM_LOCALID", rank)), one_host, host, int(port), f"{job}.{step}")


def parse_first_host(nodes: str) -> str:
    """Return the first name in one of Slurm's lists of hosts.

    >>> parse_first_host("rack[2-3]-gpu[007,010-012],login")
    'rack2-gpu007'
    """
    return re.sub(r"\[(\w+)[^]]*]", r"\1", nodes).partition(",")[0]


def connect_to_store(task: SlurmTask, timeout_s: float) -> Any:
    """Connect to the ``TCPStore`` of the task's Slurm job step; task 0 starts the server first."""
    if task.rank == 0:
        _serve(task)
    try:
        store = dist.TCPStore(task.host, task.port, timeout=timedelta(seconds=timeout_s))
    except RuntimeError as e:
        hint = "" if task.one_host else " (set MASTER_ADDR if its host has another name on the network)"
        raise DeadlineExceeded(task.rank, f"rank 0 at {task.host}:{task.port}{hint}", None, timeout_s, "join") from e
    return dist.PrefixStore(task.step, store)  # so that the tasks of two steps with the same port never mix


@functools.cache
def _serve(task: SlurmTask) -> Any:
    """Start the ``TCPStore`` server, and keep it until the process exits, as other tasks may rejoin before this one."""
    try:
        # The store's own socket listens on all interfaces, whatever host it is given.
        fd = socket.create_server((LOOPBACK, task.port)).detach() if task.host == LOOPBACK else None
        return dist.TCPStore(task.host, task.port, is_master=True, wait_for_workers=False, master_listen_fd=fd)
    except (OSError, RuntimeError) as e:
        raise BadInput(
            f"The tasks of srun meet at {task.host}:{task.port}, but task 0 cannot listen there ({e}). Set MASTER_PORT "
            "to a free port, and on several nodes MASTER_ADDR to task 0's host."
        ) from None
