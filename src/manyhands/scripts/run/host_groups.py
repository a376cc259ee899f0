"""Patches the process groups of a script under ``--hosts``: their address, and files at their barriers."""

import contextlib
import itertools
import json
import logging
import os
import time
from collections.abc import Callable
from typing import Any

from manyhands._internal.torch_compat.distributed import default_store, gloo_options, set_options_timeout
from manyhands._internal.torch_patches import intercept_torch
from manyhands.communication.transports.gloo.communicator import stop_loop_preemption
from manyhands.communication.transports.torch_distributed.rendezvous import dist
from manyhands.launch.hosts.files.barrier import share_files

#: How long a rank holds back an error that another rank's death may have caused.
BLAME_DELAY_S = 1.0
_GLOO_PARAMETERS = "store", "rank", "size", "timeout", "enable_reconfigure"


def confine_gloo(address: str) -> contextlib.ExitStack:
    """Make the script's process groups listen at ``address``, unless it chooses another network interface than now.

    Given only the interface, gloo would take its first address.
    """
    interface = os.environ.get("GLOO_SOCKET_IFNAME")

    def connect(initialize: Callable[..., None], backend: Any, /, *args: Any, **options: Any) -> None:
        has_devices = any(isinstance(x, type(gloo_options([]))) for x in (*args, *options.values()))
        if not has_devices and os.environ.get("GLOO_SOCKET_IFNAME") == interface and "," not in (interface or ""):
            given = dict(zip(_GLOO_PARAMETERS[: len(args)], args, strict=True), **options)
            settings = gloo_options([dist.ProcessGroupGloo.create_device(hostname=address)])
            args, options = (given.pop("store"), given.pop("rank"), given.pop("size"), settings), {}
            if "timeout" in given:
                set_options_timeout(settings, given.pop("timeout"))
            for name, value in given.items():
                setattr(settings, name, value)  # one that it lacks fails, rather than listen elsewhere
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


def defer_communication_error(error: BaseException | None) -> None:
    """Let the launcher notice a killed rank first: its peers get plain `RuntimeError`s, which would take the blame."""
    if isinstance(error, RuntimeError) and dist.is_initialized() and dist.get_world_size() > 1:
        time.sleep(BLAME_DELAY_S)
