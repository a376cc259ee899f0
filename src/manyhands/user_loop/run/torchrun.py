"""Gives a script that does not import manyhands the environment of torchrun, so that it can use torch.distributed.

A script that imports manyhands does not get it: Accelerate, Hugging Face's Trainer and many scripts start
DistributedDataParallel as soon as they find these variables, also before ``mh.join``.
"""

from __future__ import annotations

import contextlib
import gc
import itertools
import json
import logging
import os
import socket
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any
from unittest.mock import patch

import torch
from torch.distributed import distributed_c10d

from manyhands._internal.local_imports import is_importing_manyhands as is_importing_manyhands
from manyhands._internal.torch_compat.distributed import default_store, gloo_options, set_options_timeout
from manyhands._internal.torch_patches import intercept_torch
from manyhands.communication.communicator import Communicator
from manyhands.communication.transports.gloo.communicator import stop_loop_preemption
from manyhands.communication.transports.torch_distributed.addresses import LOOPBACK
from manyhands.communication.transports.torch_distributed.rendezvous import dist
from manyhands.communication.transports.torch_distributed.store_socket import confine_store
from manyhands.errors import BadInput
from manyhands.launch.hosts.files.barrier import share_files
from manyhands.training.json_collectives import broadcast_value
from manyhands.user_loop.run import speedup

#: How long a rank holds back an error that another rank's death may have caused.
BLAME_DELAY_S = 1.0
#: The options of `manyhands run` that decide only how processes start.
_PROCESS_OPTIONS = {"workers", "threads", "device", "transport", "allocator", "timeout_s", "out"}
_SPEED_OPTIONS = {"engine", "compress"}
_MOVE_ADVICE = (
    "Replace init_process_group() by `worker = mh.join()`, and DistributedDataParallel and DistributedSampler by "
    "worker.prepare()"
)
#: `accelerate launch --cpu` sets it. Without it, each rank of Accelerate would train by itself.
_USE_CPU = "ACCELERATE_USE_CPU"
#: That variable, if it is ours and not the user's.
_requests: set[str] = set()


@contextlib.contextmanager
def provide_environment(comm: Communicator) -> Iterator[list[object]]:
    """Set torchrun's variables for the ranks of ``comm`` inside the context. Collective.

    Yields a list of the stores that rank 0 comes to serve. Keep it while other ranks run, as torchrun keeps its store.
    """
    with socket.create_server((LOOPBACK, 0)) if comm.rank == 0 else contextlib.nullcontext() as listener:
        port = broadcast_value(comm, None if listener is None else listener.getsockname()[1])
        stores: list[object] = []
        variables = _make_variables(comm, port)
        before = {name: os.environ[name] for name in variables if name in os.environ}
        os.environ.update(variables)
        try:
            with (
                confine_store(LOOPBACK, port, reserved=listener, keep=stores.append),
                confine_gloo(LOOPBACK),
                add_initial_barrier(),
            ):
                yield stores
        finally:
            for name in variables:
                os.environ.pop(name, None)
            _requests.clear()
            os.environ.update(before)


def add_initial_barrier() -> contextlib.ExitStack:
    """Make `init_process_group` wait for all ranks: gloo fails if one closes the group while another still connects."""

    def initialize_and_wait(initialize: Callable[..., None], /, *args: Any, **options: Any) -> None:
        with patch.dict(os.environ, TORCH_DIST_INIT_BARRIER="1"):  # not for later groups, which some ranks may skip
            initialize(*args, **options)

    return intercept_torch(dist, "init_process_group", initialize_and_wait)


def confine_gloo(address: str) -> contextlib.ExitStack:
    """Make the script's process groups listen at ``address``, unless it chooses another network interface than now.

    Given only the interface, gloo would take its first address.
    """
    interface = os.environ.get("GLOO_SOCKET_IFNAME")

    def connect(initialize: Callable[..., None], backend: Any, /, *args: Any, **options: Any) -> None:
        is_usual = len(args) == 3 and options.keys() == {"timeout"}
        if is_usual and os.environ.get("GLOO_SOCKET_IFNAME") == interface and "," not in (interface or ""):
            settings = gloo_options([dist.ProcessGroupGloo.create_device(hostname=address)])
            set_options_timeout(settings, options["timeout"])
            args, options = (*args, settings), {}
        initialize(backend, *args, **options)
        stop_loop_preemption()

    return intercept_torch(dist.ProcessGroupGloo, "__init__", connect)


def share_files_at_barriers() -> contextlib.ExitStack:
    """Make each host's files visible to all others after a `barrier` of all ranks, as `LoopWorker.barrier` does."""
    warned: set[str] = set()
    rounds = itertools.count()

    def gather(value: Any) -> list[Any]:
        store, number = dist.PrefixStore("manyhands/files", default_store()), next(rounds)
        store.set(f"{number}/{dist.get_rank()}", json.dumps(value))
        values = store.multi_get([f"{number}/{rank}" for rank in range(dist.get_world_size())])
        store.delete_key(f"{number - 1}/{dist.get_rank()}")
        return list(map(json.loads, values))

    def wait_and_share(
        barrier: Callable[..., Any], /, group: Any = None, async_op: bool = False, *args: Any, **options: Any
    ) -> Any:
        if not async_op and dist.is_initialized() and group in (None, dist.group.WORLD):
            barrier(group, async_op, *args, **options)
            for warning in share_files(gather):
                if dist.get_rank() == 0 and warning not in warned:
                    warned.add(warning)
                    logging.getLogger(__name__).warning("%s", warning)
        return barrier(group, async_op, *args, **options)  # rank 0 must not end the store while others read it

    return intercept_torch(dist, "barrier", wait_and_share)


def _make_variables(comm: Communicator, port: int) -> dict[str, str]:
    interface = "lo" if sys.platform.startswith("linux") else "lo0"
    variables = {
        **make_script_variables(comm.rank, comm.size, interface),
        **dict.fromkeys(("RANK", "LOCAL_RANK"), comm.rank),
        **dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE"), comm.size),
        "GROUP_RANK": 0,
        "GROUP_WORLD_SIZE": 1,
        "MASTER_ADDR": LOOPBACK,
        "MASTER_PORT": port,
    }
    return {name: str(value) for name, value in variables.items()}


def make_script_variables(rank: int, size: int, interface: str) -> dict[str, str]:
    """Return the variables that torchrun sets besides ranks and addresses, and those that name a network interface."""
    names = ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME", "TP_SOCKET_IFNAME") if interface else ()
    if not (torch.accelerator.is_available() or _USE_CPU in os.environ):
        _requests.add(_USE_CPU)
    variables = {
        **dict.fromkeys(names, interface),
        **dict.fromkeys(_requests, True),
        "ROLE_RANK": rank,
        "ROLE_WORLD_SIZE": size,
        "OMP_NUM_THREADS": torch.get_num_threads(),
        "TORCHELASTIC_RUN_ID": "manyhands",
        "TORCHELASTIC_RESTART_COUNT": 0,
        "TORCHELASTIC_MAX_RESTARTS": 0,
        "TORCHELASTIC_USE_AGENT_STORE": False,
    }
    return {name: str(value) for name, value in variables.items()}


def withdraw_cpu_request() -> None:
    """Keep Accelerate from connecting the ranks, since a script that has seemed to be for torchrun uses our classes."""
    while _requests:
        os.environ.pop(_requests.pop(), None)


def watch_rendezvous(handle: Callable[[str], None]) -> contextlib.ExitStack:
    """Call ``handle`` with the ``init_method`` before `init_process_group` connects, however the script imports it."""

    def rendezvous(original: Callable[..., Any], /, url: str, *args: Any, **kwargs: Any) -> Any:
        handle(url)
        return original(url, *args, **kwargs)

    return intercept_torch(distributed_c10d, "rendezvous", rendezvous)


def is_distributed() -> bool:
    """Return whether the script works in a process group. On CPUs, Accelerate starts one that it then does not use."""
    state: Any = sys.modules.get("accelerate.state")
    if state is not None and state.is_initialized() and state.PartialState().num_processes == 1:
        return False
    return bool(dist.is_initialized())


def format_library_advice() -> str:
    """Return a sentence for a script that may train through Accelerate; an empty one for others."""
    if "accelerate" not in sys.modules:
        return ""
    return (
        " With Hugging Face's classes, only change the import: Accelerator is in manyhands.integrations.accelerate, "
        "and Trainer in manyhands.integrations.transformers."
    )


def check_options(options: Mapping[str, Any]) -> None:
    """Raise `BadInput` for options of `manyhands run` that a script with its own process group would ignore."""
    if ignored := [
        f"{name}={value}" for name, value in options.items() if name not in _PROCESS_OPTIONS | _SPEED_OPTIONS
    ]:
        raise BadInput(
            f"{', '.join(ignored)} for a script that uses torch.distributed: it communicates by itself, so that would "
            f"have no effect. {_MOVE_ADVICE}; or leave the option out.{format_library_advice()}"
        )
    speedup.check_options(options)


def check_init_method(url: str) -> None:
    """Raise `BadInput` if a script that imports manyhands relies on torchrun's variables."""
    if url.startswith("env://") and "MASTER_ADDR" not in os.environ:
        raise BadInput(
            "init_process_group() in a script that imports manyhands: only other scripts get torchrun's variables. "
            f"{_MOVE_ADVICE}; or start the script with torchrun."
        )


def defer_communication_error(error: BaseException | None) -> None:
    """Let the launcher notice a killed rank first: its peers get plain `RuntimeError`s, which would take the blame."""
    if isinstance(error, RuntimeError) and dist.is_initialized() and dist.get_world_size() > 1:
        time.sleep(BLAME_DELAY_S)


def close_process_group() -> None:
    """Close a process group that the script has left open, as the end of its process would: others may wait in it."""
    if dist.is_initialized():
        dist.destroy_process_group()
        gc.collect()
