"""Process groups and `DistributedDataParallel`, for transports and for scripts written for torchrun."""

import contextlib
import dataclasses
from collections.abc import Callable, Collection
from datetime import timedelta
from typing import Any

import torch

from manyhands._internal.torch_lookup import (
    find_name,
    require,
)

#: The methods of `DistributedDataParallel` before and after the call of its module.
DDP_ENTRY = find_name("nn.parallel.DistributedDataParallel._pre_forward")
DDP_EXIT = find_name("nn.parallel.DistributedDataParallel._post_forward")
#: The attribute of that class with the instance that is calling its module, or None.
ACTIVE_DDP = find_name("nn.parallel.DistributedDataParallel._active_ddp_module")


def has_ordered_hooks(parallel: Any) -> bool:
    """Return whether a `DistributedDataParallel` relies on the order of gradients, or on the reducer in Python."""
    is_delayed = require(parallel, "_delay_all_reduce_params")
    return bool(parallel.mixed_precision or is_delayed or require(parallel, "_use_python_reducer"))


def has_own_exchange(parallel: Any) -> bool:
    """Return whether a `DistributedDataParallel` has a communication hook, will get one, or may skip buckets."""
    has_hook = require(parallel, "_comm_hooks") or require(parallel, "_get_ddp_logging_data")().get("comm_hook")
    updates_early = any(hasattr(p, "_in_backward_optimizers") for p in parallel.parameters())
    may_skip = getattr(parallel, "skip_all_reduce_unused_params", False)
    return bool(has_hook or updates_early or may_skip or has_ordered_hooks(parallel))


def ignores_joined_ranks(parallel: Any) -> bool:
    """Return whether a `DistributedDataParallel` averages only over the ranks that still have inputs."""
    return bool(require(parallel, "_join_config").enable and not require(parallel, "_divide_by_initial_world_size"))


def register_exchange(parallel: Any, hook: Callable[[Any, Any], Any]) -> None:
    """Do what ``register_comm_hook`` does, but leave no trace in the module, whose copies would contain the hook."""
    require(torch.distributed, "_register_comm_hook")(parallel.reducer, None, hook)


def resize_buckets(parallel: Any, bucket_B: int) -> None:
    """Give a `DistributedDataParallel` that has not run yet another reducer, with buckets of this size.

    Nothing happens if its script has chosen a size or a process group. The module's attributes stay as they are.
    """
    sizes = {"bucket_bytes_cap": bucket_B, "bucket_bytes_cap_default": False}
    if (config := getattr(parallel, "_bucket_config", None)) is not None:  # since torch 2.11
        sizes["_bucket_config"] = dataclasses.replace(
            config, bucket_bytes_cap=bucket_B, first_bucket_bytes_cap=bucket_B
        )
    if require(parallel, "bucket_bytes_cap_default") and parallel.process_group is torch.distributed.group.WORLD:
        chosen = {name: vars(parallel)[name] for name in sizes}
        torch.nn.parallel.DistributedDataParallel.__setstate__(parallel, sizes)  # type: ignore[no-untyped-call]
        vars(parallel).update(chosen)


def default_store() -> Any:
    """Return the store of the process group from `torch.distributed.init_process_group`."""
    return require(torch.distributed.distributed_c10d, "_get_default_store")()


def gloo_options(devices: list[Any]) -> Any:
    """Return the options of a ``ProcessGroupGloo`` that connects through the network ``devices``."""
    options = require(torch.distributed.ProcessGroupGloo, "_Options")()
    require(options, "_devices")
    options._devices = devices
    return options


def set_options_timeout(options: Any, timeout: timedelta) -> None:
    """Set the timeout with which a gloo or NCCL backend is created from ``options``."""
    require(options, "_timeout")
    options._timeout = timeout


def set_backend_timeout(backend: Any, timeout: timedelta) -> None:
    """Set the timeout of the later operations of a gloo backend."""
    require(backend, "_set_default_timeout")(timeout)


def source_rank(work: Any) -> int:
    """Return the sender's rank for a completed receive that accepted a message from any rank."""
    return int(require(work, "_source_rank")())


def start_coalescing(backend: Any) -> None:
    """Make an NCCL backend batch the following sends and receives into one group, until `end_coalescing`."""
    require(backend, "_start_coalescing")()


def end_coalescing(backend: Any) -> Any:
    """Launch the operations batched since `start_coalescing`, and return their work handle."""
    return require(backend, "_end_coalescing")()


def get_group_timeout_s(group: Any) -> float:
    """Return the timeout that a process group has now for tensors on the CPU."""
    backend = require(group, "_get_backend")(torch.device("cpu"))
    return float(require(getattr(backend, "wrapped_pg", backend).options, "_timeout").total_seconds())


def count_collectives(ranks: Collection[int]) -> int:
    """Return how many operations this process has begun on the CPU, in the groups that contain all of ``ranks``."""
    count = 0
    for group, members in list(require(torch.distributed.distributed_c10d, "_world").pg_group_ranks.items()):
        if all(rank in members for rank in ranks):
            with contextlib.suppress(RuntimeError):  # it has no backend for the CPU, or one that does not count
                backend = require(group, "_get_backend")(torch.device("cpu"))
                count += require(backend, "_get_sequence_number_for_group")()
    return count
