"""Checks the few numbers of a single action in Python, where `torch.distributions` takes half a dozen operators.

Only what is clearly valid passes here. Anything else goes to torch, so its verdicts and errors stay the same.
"""

import contextlib
import functools
import math
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.distributions import constraints

from manyhands._internal.torch_patches import patch_torch
from manyhands.engine.kernels.bindings.tensor_list import is_intercepted

MAX_VALUES = 12
#: Torch lets a sum be 1e-6 off. Each of its additions in float32 may take up to 6e-8 of that.
MAX_SUM_ERROR = 1e-6 - MAX_VALUES * 6e-8


def use_quick_constraints() -> contextlib.ExitStack:
    """Patch the checks of categorical distributions until the result is closed."""
    undo = patch_torch(type(constraints.simplex), "check", _wrap_simplex)
    undo.enter_context(patch_torch(constraints.integer_interval, "check", _wrap_interval))
    return undo


def _list_values(x: Any, dtype: torch.dtype) -> list[Any] | None:
    """Return the numbers of a small tensor with a single row, if nothing watches the calls on it."""
    if type(x) is not Tensor or is_intercepted() or x.dtype is not dtype or not x.is_cpu or x.is_nested:
        return None
    if x.layout is not torch.strided or not 0 < x.numel() <= MAX_VALUES or math.prod(x.shape[:-1]) != 1:
        return None
    values: Any = [x.tolist()]
    while type(values[0]) is list:
        values = values[0]
    return list(values)


def _wrap_simplex(original: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def check(self: Any, value: Any) -> Any:
        values = _list_values(value, torch.float32)
        if values and value.dim() and abs(sum(values) - 1) < MAX_SUM_ERROR and min(values) >= 0:
            return torch.ones(value.shape[:-1], dtype=torch.bool, device="cpu")
        return original(self, value)

    return check


def _wrap_interval(original: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def check(self: Any, value: Any) -> Any:
        lower, upper = self.lower_bound, self.upper_bound
        values = _list_values(value, torch.int64) if type(lower) is type(upper) is int else None
        if values and lower <= min(values) and max(values) <= upper:
            return torch.ones_like(value, dtype=torch.bool)
        return original(self, value)

    return check
