"""Says which Python numbers among a call's arguments are inputs of the program, which gets them as tensors."""

from __future__ import annotations

import functools
from collections.abc import Container, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from manyhands._internal.call_watch import get_function_name
from manyhands._internal.torch_compat.modes import without_modes
from manyhands.engine.operators.half_precision import HALF_DTYPES

NUMBERS = (int, float, np.float64)
#: The second argument of these always is one.
_ARITHMETIC = frozenset({"add", "sub", "mul", "div", "add_", "sub_", "mul_", "div_", "__rsub__", "__rdiv__"})
#: All numbers of these are, once one has changed. Constants make their kernels faster.
_CLAMPS = frozenset({"clamp", "clip", "clamp_min", "clamp_max"})
_TAKE_TENSORS = _CLAMPS | {"lt", "le", "gt", "ge", "masked_fill", "lerp"}


def takes_tensors(func: Any) -> bool:
    """Return whether a function gives the same results and gradients for tensors as for numbers."""
    name = get_function_name(func)
    return name in _TAKE_TENSORS and (name not in _CLAMPS or _clamps_alike())


def list_number_places(
    func: Any, args: Sequence[Any], kwargs: Mapping[str, Any], changing: Container[Any]
) -> Sequence[int]:
    """Return the places of those numbers among all arguments. ``changing`` has functions that `takes_tensors`."""
    if not args or not isinstance(args[0], Tensor):
        return ()
    if args[0].dtype is not torch.float32:
        if not (args[0].dtype in HALF_DTYPES and args[0].dim()):  # or a tensor would change the result's dtype
            return ()
    elif func in changing:
        return [place for place, x in enumerate((*args, *kwargs.values())) if type(x) in NUMBERS]
    is_number = not kwargs and len(args) == 2 and type(args[1]) in NUMBERS
    return [1] if is_number and get_function_name(func) in _ARITHMETIC else ()


@functools.cache
def _clamps_alike() -> bool:
    """Return whether a value that equals a bound has the same gradient either way, which is a choice of torch's."""
    with without_modes(), torch.enable_grad():
        x = torch.tensor([0.0, 1.0], dtype=torch.float32, device="cpu", requires_grad=True)
        low, high = x.detach()
        pairs: Any = ((0.0, 1.0), (low, high)), ((0.0, None), (low, None)), ((None, 1.0), (None, high))
        pairs += (((1.0, 1.0), (high, high)), ((1.0, 0.0), (high, low)))
        slopes = [[torch.autograd.grad(x.clamp(*bounds).sum(), x)[0] for bounds in pair] for pair in pairs]
        return all(torch.equal(*pair) for pair in slopes)
