"""The rendezvous of a launcher's ranks, in a store that may hold the keys of earlier rendezvous rounds.

torchrun's store outlives a restart, and a process may join again after it has closed. Ranks cannot number the rounds by
themselves: one may have died before it arrived, and ``TORCHELASTIC_RESTART_COUNT`` differs between hosts. So each rank
draws a new ticket, and rank 0 answers each rank's newest ticket with the number of the round. Nobody reads the answer
to the ticket of a dead process.
"""

import contextlib
import functools
import json
import os
import re
import socket
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, NamedTuple

import torch.distributed

from manyhands._internal.torch_compat.distributed import default_store
from manyhands._internal.torch_patches import patch_torch
from manyhands.communication.hosts import describe_host, name_hosts
from manyhands.communication.topology import format_ranks
from manyhands.communication.transports.torch_distributed import addresses
from manyhands.communication.transports.torch_distributed.addresses import LOOPBACK
from manyhands.communication.transports.torch_distributed.links import LinkMonitor, RemoteHost, list_own_addresses
from manyhands.errors import BadInput, CommunicationError, DeadlineExceeded

#: Untyped, because its type hints leave out the stores.
dist: Any = torch.distributed

#: The pauses between two polls of the store. Its own ``wait`` prints a C++ warning at the deadline.
SHORTEST_PAUSE_S, LONGEST_PAUSE_S = 0.001, 0.1
#: How long ranks that have just connected wait for each other's addresses. Until then no monitor sees a host die.
EXCHANGE_TIMEOUT_S = 50.0
#: Below torchrun's ports and those that Linux gives to outgoing connections. Their number is prime, so that jobs with
#: near numbers get different ones.
PORTS = range(15_000, 15_000 + 10_007)
#: The distance between the ports of successive jobs; steps take those in between.
PORTS_PER_JOB = 64


class LaunchedRank(NamedTuple):
    """The rank and world size of a process started by torchrun or srun, and the ranks' shared key-value store."""

    store: Any
    rank: int
    size: int
    local_rank: int
    one_host: bool


def connect_to_launcher(transport: str, timeout_s: float) -> LaunchedRank:
    """Connect to the key-value store of an initialized process group, else of torchrun or srun, as a `LaunchedRank`."""
    missing = [name for name in ("RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT") if name not in os.environ]
    task = read_current_task() if missing else None
    if dist.is_initialized():
        store = default_store()
        rank = dist.get_rank()
        size = dist.get_world_size()
    elif task is not None:
        store = connect_to_store(task, timeout_s)
        rank = task.rank
        size = task.size
    elif missing:
        raise BadInput(
            f"transport {transport}: joining a launcher needs the variables that torchrun sets, and "
            f"{', '.join(missing)} {'is' if len(missing) == 1 else 'are'} not set. "
            "Start it with: torchrun --nproc-per-node N SCRIPT."
        )
    else:
        try:
            store, rank, size = next(dist.rendezvous("env://", timeout=timedelta(seconds=timeout_s)))
        except RuntimeError as e:
            raise DeadlineExceeded(int(os.environ["RANK"]), "the launcher's store", None, timeout_s, "join") from e
    local_rank = int(os.environ.get("LOCAL_RANK", task.local_rank if task else rank))
    one_host = task.one_host if task else os.environ.get("LOCAL_WORLD_SIZE") == str(size)
    return LaunchedRank(store, rank, size, local_rank, one_host)


def wait_for_ranks(me: LaunchedRank, timeout_s: float) -> tuple[Any, str]:
    """Wait for all ranks to join; return a fresh namespace in the key-value store and this host's reachable address."""
    address = addresses.LOOPBACK if me.one_host else addresses.find_own_address(_get_store_host(me.store))
    with _guard_store(me):
        store, all_addresses = _RendezvousRound(me, timeout_s).attend(address)
    return store, address or addresses.find_source_address(filter(None, all_addresses)) or addresses.LOOPBACK


def monitor_links(me: LaunchedRank, store: Any, timeout_s: float, get_step: Callable[[], int | None]) -> LinkMonitor:
    """Start to watch the links to the other ranks' hosts and to the store. Collective, once the ranks are connected.

    Each rank publishes the addresses that its connections really have, which ``GLOO_SOCKET_IFNAME`` may have chosen.
    """
    hosts: dict[str, RemoteHost] = {}
    if not me.one_host:
        own = list_own_addresses()
        with _guard_store(me):
            records = _RendezvousRound(me, min(timeout_s, EXCHANGE_TIMEOUT_S)).exchange(
                store, json.dumps([describe_host(), own])
            )
        descriptions, addresses_by_rank = zip(*map(json.loads, records), strict=True)
        for rank, name in enumerate(name_hosts(descriptions)):
            for address in set(addresses_by_rank[rank]) - set(own):
                hosts.setdefault(address, RemoteHost(name, rank))
        hosts = _find_store_hosts(me) | hosts
    return LinkMonitor(hosts, me.rank, store_port=_get_store_port(me.store), get_step=get_step)


def count_arrivals(store: Any, rank: int) -> int:
    """Count the rendezvous rounds in the launcher's store that ``rank`` has joined."""
    return int(store.add(f"manyhands/tickets/{rank}", 0))


@contextmanager
def _guard_store(me: LaunchedRank) -> Iterator[None]:
    """Raise `CommunicationError` if the store ends during the block, or its host goes silent."""
    links = LinkMonitor(_find_store_hosts(me), me.rank, store_port=_get_store_port(me.store), get_step=lambda: None)
    try:
        yield
    except dist.DistError as e:
        raise links.explain_failure("join") or CommunicationError(
            f"rank {me.rank} lost the launcher's store while in join: rank 0 or its launcher has ended"
        ) from e
    finally:
        links.close()


def _find_store_hosts(me: LaunchedRank) -> dict[str, RemoteHost]:
    """Return the store's host under each of its addresses; nothing if it is this host."""
    if me.one_host:
        return {}
    name = _get_store_host(me.store)
    return dict.fromkeys(set(addresses.list_addresses(name)) - set(list_own_addresses()), RemoteHost(name, None))


def _get_store_host(store: Any) -> str:
    """Return the host that serves the store; empty for a file, unless ``MASTER_ADDR`` names one."""
    return str(getattr(_unwrap_store(store), "host", os.environ.get("MASTER_ADDR", "")))


def _get_store_port(store: Any) -> int | None:
    return getattr(_unwrap_store(store), "port", None)


def _unwrap_store(store: Any) -> Any:
    while isinstance(store, dist.PrefixStore):
        store = store.underlying_store
    return store


class _RendezvousRound:
    """One rank's side of one rendezvous round; all its waits share one deadline."""

    def __init__(self, me: LaunchedRank, timeout_s: float) -> None:
        self._store = dist.PrefixStore("manyhands", me.store)
        self._rank = me.rank
        self._size = me.size
        self._began = time.monotonic()
        self._timeout_s = timeout_s

    def attend(self, address: str) -> tuple[Any, list[str]]:
        """Publish this rank's address and wait for all ranks; return this rendezvous's store namespace and all
        addresses.
        """
        number = ticket = self._store.add(f"tickets/{self._rank}", 1)
        if self._rank != 0:
            answer = f"answers/{self._rank}/{ticket}"
            self._wait(lambda: self._store.check([answer]), lambda: [0])
            number = int(self._store.get(answer))
        store = dist.PrefixStore(str(number), self._store)
        keys = [f"address/{rank}" for rank in range(self._size)]
        store.set(keys[self._rank], address)

        def missing() -> list[int]:
            return [rank for rank, key in enumerate(keys) if not store.check([key])]

        def all_arrived() -> bool:
            for rank in missing() if self._rank == 0 else ():
                newest = self._store.add(f"tickets/{rank}", 0)
                if not store.check([keys[rank]]):  # if it has come meanwhile, the ticket may be for the next round
                    self._store.set(f"answers/{rank}/{newest}", str(number))
            return bool(store.check(keys))

        self._wait(all_arrived, missing)
        return store, [value.decode() for value in store.multi_get(keys)]

    def exchange(self, store: Any, value: str) -> list[bytes]:
        """Publish ``value`` in the namespace from `attend`, and return the values of all ranks."""
        keys = [f"host/{rank}" for rank in range(self._size)]
        store.set(keys[self._rank], value)
        self._wait(lambda: store.check(keys), lambda: [r for r, key in enumerate(keys) if not store.check([key])])
        return list(store.multi_get(keys))

    def _wait(self, done: Callable[[], bool], missing: Callable[[], list[int]]) -> None:
        pause_s = SHORTEST_PAUSE_S
        while not done():
            waited_s = time.monotonic() - self._began
            if waited_s > self._timeout_s and (ranks := missing()):
                raise DeadlineExceeded(self._rank, format_ranks(ranks), None, waited_s, "join")
            time.sleep(pause_s)
            pause_s = min(1.2 * pause_s, LONGEST_PAUSE_S)


# -- slurm -------------------------------------------------------------------------------------------------------------
# The rendezvous of ``srun``'s tasks. Slurm gives them no address, so each derives one from its variables.
#
# Task 0 listens: on loopback if the step has one node, else on all interfaces of the step's first node. ``MASTER_ADDR``
# and ``MASTER_PORT`` replace host and port.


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


# -- store socket ------------------------------------------------------------------------------------------------------
# Make the store of torch's rendezvous listen on one address. By itself it listens on all, whatever host it gets.


def confine_store(address: str, port: int) -> contextlib.ExitStack:
    """Bind the stores that this process serves at ``port`` to ``address``, until the result is closed."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET

    def open_store(*args: Any, **options: Any) -> Any:
        listener = None
        if options.get("is_master") and options.get("port") == port:
            with contextlib.suppress(OSError):  # the port is taken: torch shares an earlier store, or reports that
                listener = socket.create_server((address, port), family=family)
        if listener is None:
            return dist.TCPStore(*args, **options)
        return dist.TCPStore(*args, **options, master_listen_fd=listener.detach())

    return patch_torch(sys.modules["torch.distributed.rendezvous"], "TCPStore", lambda _: open_store)
