"""Notices a script's `DistributedDataParallel`, and only then loads the code that exchanges its gradients."""

from __future__ import annotations

import os
import pkgutil
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

import torch
from torch.nn.parallel import DistributedDataParallel

from manyhands._internal.torch_patches import intercept_torch

if TYPE_CHECKING:
    from manyhands.launch.script.hook.imports import StandardLibrary
    from manyhands.launch.script.hook.report import ProcessReport

dist: Any = torch.distributed

#: By name, since it lies in a higher layer.
_HOOKS = "manyhands.scripts.ddp.hooks:DataParallelHooks"


def watch_data_parallel(report: ProcessReport, library: StandardLibrary) -> None:
    """Patch the class for the rest of this process."""
    hooks: list[Any] = []

    def create(initialize: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        if not hooks:
            library.call(lambda: hooks.append(pkgutil.resolve_name(_HOOKS)(report)))
        hooks[0].announce()
        initialize(*args, **kwargs)
        hooks[0].note_module(args[0])

    intercept_torch(DistributedDataParallel, "__init__", create)
    is_restart = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0"
    if is_restart and os.environ.get("GROUP_WORLD_SIZE") == "1":  # each machine has its own count
        intercept_torch(dist.distributed_c10d, "rendezvous", _meet_anew)


def _meet_anew(connect: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Iterator[Any]:
    """Hide the addresses of earlier attempts in torchrun's store. Gloo would try those, and may hang."""
    for store, *place in connect(*args, **kwargs):
        yield dist.PrefixStore(f"attempt {os.environ['TORCHELASTIC_RESTART_COUNT']}", store), *place
