"""Computes, in wider dtypes, the operators for which only CUDA has kernels of a dtype."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.operator_hooks import OperatorHooks
from manyhands._internal.torch_compat.devices import ANTIALIASED_UPSAMPLINGS
from manyhands.engine.cuda_as_cpu.callers import count
from manyhands.engine.cuda_as_cpu.precision import widen
from manyhands.engine.operators.half_precision import HALF_DTYPES

_LABEL = "dtypes of CUDA's kernels"
_WITHOUT_HALF = (*ANTIALIASED_UPSAMPLINGS, "avg_pool3d", "multi_margin_loss")


def _run_widened(run: Callable[..., Tensor], x: Tensor, /, *args: Any, **kwargs: Any) -> Tensor:
    if x.dtype not in HALF_DTYPES:
        return run(x, *args, **kwargs)
    count(_LABEL)
    return run(*widen([x, *args]), **kwargs).to(x.dtype)


def count_values(original: Callable[..., Tensor], /, input: Tensor, *args: Any, out: Any = None, **kwargs: Any) -> Any:
    """Do what `torch.histc` does. The compiler rejects integers before a hook could see them."""
    if type(input) is not Tensor or input.is_floating_point():
        return original(input, *args, **kwargs) if out is None else original(input, *args, out=out, **kwargs)
    count(_LABEL)
    counts = original(input.double(), *args, **kwargs).to(input.dtype)
    return counts if out is None else out.resize_as_(counts).copy_(counts)


def _multiply(product: Callable[..., Tensor], _: Any, /, *args: Any, **kwargs: Any) -> Tensor:
    count(_LABEL)
    *factors, dtype = args
    with torch.autocast("cpu", enabled=False):
        return product(*widen(factors), **kwargs).to(dtype)


hooks = OperatorHooks(
    {name: _run_widened for forward in _WITHOUT_HALF for name in (forward, f"{forward}_backward")}
    | {
        f"{x.__name__}.dtype": functools.partial(_multiply, x)
        for x in (torch.mm, torch.bmm, torch.addmm, torch.baddbmm)
    }
)
