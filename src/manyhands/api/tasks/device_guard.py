"""Give an API call its task's model and loss on the CPU: the user's own for training, and a probe otherwise."""

import functools
import itertools
from collections.abc import Callable
from typing import Any, cast

import torch
from torch import nn

from manyhands._internal.probe import probe


def run_with_modules_on_cpu[**ApiParams, ApiResult](
    function: Callable[ApiParams, ApiResult],
) -> Callable[ApiParams, ApiResult]:
    """Decorate an API function to move its task's model and loss to the CPU, and back afterwards, even on error."""

    @functools.wraps(function)
    def with_modules_on_cpu(*args: ApiParams.args, **kwargs: ApiParams.kwargs) -> ApiResult:
        task = args[0] if args else kwargs.get("task")
        parts = (getattr(task, name, None) for name in ("model", "loss"))
        devices = {part: _find_gpu(part) for part in parts if isinstance(part, nn.Module)}
        try:
            for module in devices:
                _move(module, None)
            return function(*args, **kwargs)
        finally:
            for module, device in devices.items():
                _move(module, device)

    return with_modules_on_cpu


def run_on_probe[**ApiParams, ApiResult](function: Callable[ApiParams, ApiResult]) -> Callable[ApiParams, ApiResult]:
    """Decorate an API function to get a probe of its task on the CPU, which shares only the data with the user's."""

    @functools.wraps(function)
    def with_probe(task: Any, *args: Any, **kwargs: Any) -> ApiResult:
        data = getattr(task, "data", None)
        with probe(task, {id(data): data}) as twin:
            for part in (getattr(twin, name, None) for name in ("model", "loss")):
                if isinstance(part, nn.Module):
                    _move(part, None)
            return cast(Callable[..., ApiResult], function)(twin, *args, **kwargs)

    return cast(Callable[ApiParams, ApiResult], with_probe)


def _find_gpu(module: nn.Module) -> torch.device | None:
    tensors = itertools.chain(module.parameters(), module.buffers())
    return next((x.device for x in tensors if x.is_cuda or x.is_mps), None)


def _move(module: nn.Module, gpu: torch.device | None) -> None:
    if _find_gpu(module) != gpu:
        module.to("cpu" if gpu is None else gpu)
