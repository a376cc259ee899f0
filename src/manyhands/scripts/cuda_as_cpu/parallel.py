"""Computes `torch.nn.DataParallel` on one device, and `torch.nn.SyncBatchNorm`, whose kernels are only for GPUs."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.patching import disable_compile_tracing
from manyhands._internal.torch_compat.modules import BatchNormBase
from manyhands.engine.tape import interception
from manyhands.scripts.cuda_as_cpu.callers import count

dist: Any = torch.distributed


def call_whole(_: Any, module: nn.Module, inputs: Any, *args: Any, **kwargs: Any) -> Any:
    """Do what `torch.nn.parallel.data_parallel` does with one device."""
    count("DataParallel")
    keywords = args[3] if args[3:] else kwargs.get("module_kwargs")
    inputs = inputs if isinstance(inputs, tuple) else () if inputs is None else (inputs,)
    return module(*_move_inputs(inputs), **_move_inputs(keywords or {}))


def create_wrapper(original: Callable[..., None], self: Any, /, *args: Any, **kwargs: Any) -> None:
    """Initialize a `torch.nn.DataParallel` for one device. With a forward of its own it has none, and so no scatter."""
    count("DataParallel")
    original(self, *args, **kwargs)
    if type(self).forward is nn.DataParallel.forward:
        self.device_ids, self.output_device, self.src_device_obj, self.dim = [0], 0, torch.device("cuda", 0), 0
    self.module.cuda()


def call_wrapped(_: Any, self: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Do what its forward does."""
    return self.module(*_move_inputs(args), **_move_inputs(kwargs))


def _move_inputs(x: Any) -> Any:
    if type(x) is dict:
        return {key: _move_inputs(item) for key, item in x.items()}
    return type(x)(map(_move_inputs, x)) if type(x) in (tuple, list) else x.cuda() if isinstance(x, Tensor) else x


class _ScriptGroup:
    """A process group of the script as a `BatchNormGroup`."""

    weight = 1.0

    def __init__(self, group: Any) -> None:
        self._group = group
        self.group: Any = SimpleNamespace(rank=dist.get_rank(group), size=dist.get_world_size(group))

    def sum_(self, x: Tensor, key: int) -> Tensor:
        dist.all_reduce(x, group=self._group)
        return x


def normalize(original: Callable[..., Any], layer: nn.SyncBatchNorm, /, input: Tensor) -> Any:
    """Do what `torch.nn.SyncBatchNorm.forward` does."""
    if not (layer.training and dist.is_available() and dist.is_initialized()):
        return original(layer, input)
    count("SyncBatchNorm")
    if dist.get_world_size(layer.process_group) <= 1:
        return BatchNormBase.forward(layer, input)
    return _normalize_together(layer, input)


@disable_compile_tracing
def _normalize_together(layer: nn.SyncBatchNorm, x: Tensor) -> Any:
    from manyhands.parallel.replica.sync_batch_norm import EXCHANGE_REASON, GlobalStatistics

    with interception.suspend(EXCHANGE_REASON), GlobalStatistics(_ScriptGroup(layer.process_group), 1, type(layer)):
        return BatchNormBase.forward(layer, x)
