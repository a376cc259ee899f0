"""Translates NCCL to gloo. NCCL looks only at the numbers of elements, and lets those of the ranks differ."""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

dist: Any = torch.distributed


def to_gloo(backend: Any) -> Any:
    """Return gloo for a backend that names NCCL, such as ``cpu:gloo,cuda:nccl``."""
    return "gloo" if "nccl" in str(backend).lower() else backend


class _FinishedWork:
    """The handle of a collective that has ended. Some of gloo's own have no future."""

    def __init__(self, outputs: list[Tensor]) -> None:
        self._outputs = outputs

    def wait(self, timeout: Any = None) -> bool:
        return True

    is_completed = is_success = wait

    def get_future(self) -> Any:
        future: Any = torch.futures.Future()
        future.set_result(self._outputs)
        return future


def gather_flat(
    original: Callable[..., Any], /, output_tensor: Tensor, input_tensor: Tensor, *args: Any, **kwargs: Any
) -> Any:
    """Do what ``all_gather_into_tensor`` does."""
    return original(output_tensor.view(-1), input_tensor.reshape(-1), *args, **kwargs)


def gather_list(
    original: Callable[..., Any],
    /,
    tensor_list: list[Tensor],
    tensor: Tensor,
    group: Any = None,
    async_op: bool = False,
) -> Any:
    """Do what ``all_gather`` does."""
    if all(x.shape == tensor.shape for x in tensor_list):
        return original(tensor_list, tensor, group, async_op)
    return _exchange_flat(tensor_list, [tensor] * len(tensor_list), group, async_op)


def exchange_lists(
    _: Any,
    /,
    output_tensor_list: list[Tensor],
    input_tensor_list: list[Tensor],
    group: Any = None,
    async_op: bool = False,
) -> Any:
    """Do what ``all_to_all`` does."""
    return _exchange_flat(output_tensor_list, input_tensor_list, group, async_op)


@torch.no_grad()
def _exchange_flat(outputs: list[Tensor], inputs: list[Tensor], group: Any, async_op: bool) -> Any:
    if dist.get_rank(group) < 0:
        return None
    sizes = [x.numel() for x in outputs]
    sent, received = torch.cat([x.reshape(-1) for x in inputs]), outputs[0].new_empty(sum(sizes))
    dist.all_to_all_single(received, sent, sizes, [x.numel() for x in inputs], group)
    for output, part in zip(outputs, received.split(sizes), strict=True):  # type: ignore[no-untyped-call]
        output.copy_(part.view_as(output))
    return _FinishedWork(outputs) if async_op else None


def scatter_sums(original: Callable[..., Any], /, output: Tensor, *args: Any, **kwargs: Any) -> Any:
    """Do what ``reduce_scatter`` or ``reduce_scatter_tensor`` does."""
    given, *options = args or [kwargs.pop("input" if "input" in kwargs else "input_list")]
    if isinstance(given, Tensor):
        work = original(output.view(-1), given.reshape(-1), *options, **kwargs)
    else:
        work = original(output, given, *options, **kwargs)
    if work is None:
        return None
    work.wait()
    return _FinishedWork([output])


@torch.no_grad()
def draw_shard(draw: Callable[..., Tensor], x: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Fill a ``DTensor`` with its part of a whole draw. Ranks with one seed would otherwise get equal shards."""
    whole = draw(torch.empty(x.shape, dtype=x.dtype, device=x.device), *args, **kwargs)
    return x.copy_(dist.tensor.distribute_tensor(whole, x.device_mesh, x.placements, src_data_rank=None))


def check_hook(original: Callable[..., None], parallel: Any, hook: Any, /) -> None:
    """Check a communication hook. Torch would demand NCCL for bfloat16, which gloo sums too."""
    if not hook.__name__.startswith("bf16_compress"):
        original(parallel, hook)
