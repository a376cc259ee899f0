"""Notices a script's `DistributedDataParallel`, and only then loads the code that exchanges its gradients."""

from __future__ import annotations

import pkgutil
from collections.abc import Callable
from typing import Any

from torch.nn.parallel import DistributedDataParallel

from manyhands._internal.torch_patches import intercept_torch

#: By name, since it lies in a higher layer.
_HOOKS = "manyhands.user_loop.ddp.hooks:DataParallelHooks"


def watch_data_parallel(process: Any) -> None:
    """Patch the class for the rest of a `ScriptProcess`."""
    hooks: list[Any] = []

    def create(initialize: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        if not hooks:
            process.call_with_standard_library(lambda: hooks.append(pkgutil.resolve_name(_HOOKS)(process)))
        hooks[0].announce()
        initialize(*args, **kwargs)

    intercept_torch(DistributedDataParallel, "__init__", create)
