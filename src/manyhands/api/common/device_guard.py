"""Borrow the user's live model and loss: a verb tries them on the CPU, a worker may move them, and they go back."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable
from typing import ParamSpec, TypeVar

import torch
from torch import nn

Arguments = ParamSpec("Arguments")
Returned = TypeVar("Returned")


def borrowing(verb: Callable[Arguments, Returned]) -> Callable[Arguments, Returned]:
    """The verb finds its task's live modules on the CPU; afterwards they are on their own device, also if it fails."""

    @functools.wraps(verb)
    def with_modules_on_cpu(*args: Arguments.args, **kwargs: Arguments.kwargs) -> Returned:
        task = args[0] if args else kwargs.get("task")
        parts = (getattr(task, name, None) for name in ("model", "loss"))
        homes = {part: _gpu_of(part) for part in parts if isinstance(part, nn.Module)}
        try:
            for module in homes:
                _move(module, None)
            return verb(*args, **kwargs)
        finally:
            for module, home in homes.items():
                _move(module, home)

    return with_modules_on_cpu


def _gpu_of(module: nn.Module) -> torch.device | None:
    return next((x.device for x in itertools.chain(module.parameters(), module.buffers()) if x.is_cuda), None)


def _move(module: nn.Module, gpu: torch.device | None) -> None:
    if _gpu_of(module) != gpu:
        module.to("cpu" if gpu is None else gpu)
