"""PyTorch as a rival, at its best settings: a tuned process, gloo, and DistributedDataParallel."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from typing import Any

import torch
from torch import nn

from manyhands._internal.host.process_memory import tune_allocator

#: By how much a loss may differ: two orders of summation are 1e-7 apart after five steps, other weights 1e-3 and more.
ROUNDING = 1e-5
TIMEOUT = timedelta(minutes=10)

Step = Callable[[], Any]


def pin_process(cores: Sequence[int]) -> None:
    """Pin this process to the cores, with a thread for each, and apply our settings of glibc's allocator."""
    tune_allocator()
    os.sched_setaffinity(0, cores)
    torch.set_num_threads(len(cores))


def join_gloo(rank: int, size: int, store: str) -> None:
    """Join a process group on the loopback interface through the file ``store``, with one thread and our allocator."""
    tune_allocator()
    torch.set_num_threads(1)
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    torch.distributed.init_process_group(
        "gloo", init_method=f"file://{store}", rank=rank, world_size=size, timeout=TIMEOUT
    )


def wrap_ddp(model: nn.Module, **options: Any) -> nn.parallel.DistributedDataParallel:
    """Wrap a model for DDP, without copies of gradients or broadcasts of buffers.

    Unless this process is in a group, it joins the one that a launcher's variables name.
    """
    if not torch.distributed.is_initialized():
        torch.distributed.init_process_group("gloo", timeout=TIMEOUT)
    options = {"gradient_as_bucket_view": True, "forward_sync_buffers": False} | options
    return nn.parallel.DistributedDataParallel(model, **options)


def check_same_losses(losses: Mapping[str, Sequence[float]]) -> None:
    """Check that all candidates have the same first losses, up to rounding."""
    (first, expected), *others = losses.items()
    for name, values in others:
        if any(abs(a - b) > ROUNDING * abs(a) for a, b in zip(expected, values, strict=True)):
            raise ValueError(f"{name} computes something else than {first}: losses {values} instead of {expected}")
