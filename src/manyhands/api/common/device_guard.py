"""Move the user's live model and loss to the CPU during an API call, and back to their devices afterwards."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable
from typing import ParamSpec, TypeVar

import torch
from torch import nn

Arguments = ParamSpec("Arguments")
Returned = TypeVar("Returned")


def borrowing(function: Callable[Arguments, Returned]) -> Callable[Arguments, Returned]:
    """Wrap an API function so that it sees its task's live modules on the CPU; restore their devices, also on error."""

    @functools.wraps(function)
    def with_modules_on_cpu(*args: Arguments.args, **kwargs: Arguments.kwargs) -> Returned:
        task = args[0] if args else kwargs.get("task")
        parts = (getattr(task, name, None) for name in ("model", "loss"))
        devices = {part: _gpu_of(part) for part in parts if isinstance(part, nn.Module)}
        try:
            for module in devices:
                _move(module, None)
            return function(*args, **kwargs)
        finally:
            for module, device in devices.items():
                _move(module, device)

    return with_modules_on_cpu


def _gpu_of(module: nn.Module) -> torch.device | None:
    return next((x.device for x in itertools.chain(module.parameters(), module.buffers()) if x.is_cuda), None)


def _move(module: nn.Module, gpu: torch.device | None) -> None:
    if _gpu_of(module) != gpu:
        module.to("cpu" if gpu is None else gpu)
