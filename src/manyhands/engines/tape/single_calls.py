"""Computes large calls between regions with native kernels, at once and on the caller's own tensors.

A program copies its inputs, so it leaves out the calls on very large ones, such as the features of a whole graph.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from manyhands._internal.torch_compat import FUNCTION_APPLY, function_mode_count, is_zero_tensor
from manyhands.engines.tape import surroundings
from manyhands.engines.tape.budget import BYTE_S, FLOP_S
from manyhands.engines.tape.builder import takes_arguments
from manyhands.engines.tape.executable import run_kernel
from manyhands.engines.tape.inputs import is_plain_input
from manyhands.engines.tape.rules import random
from manyhands.operators.bindings.kernels import count_threads

#: The elements from which a first argument is looked at, and from which its zeros are counted.
MIN_ELEMENTS, MIN_SPARSE_ELEMENTS = 2**14, 2**18
#: Skipping zeros pays up to this share of other values, which is estimated from so many rows.
MAX_DENSITY, SAMPLED_ROWS = 0.05, 8
#: Finding the nonzero elements takes as long as a dense product with this many columns (2708 × 1433, Skylake).
SEARCH_COLUMNS = 16


def compute(func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Tensor | None:
    """Return the result of a torch call, or None if torch should compute it."""
    form = FORMS.get(func)
    if form is None or not args or not _is_dense(args[0]) or args[0].numel() < MIN_ELEMENTS:
        return None
    if not takes_arguments(form, len(args), *kwargs) or not args[0].is_contiguous() or _is_watched():
        return None
    return form(*args, **kwargs)


def estimate_saving_s(func: Any, x: Tensor, result: Tensor) -> float:
    """Estimate the time that `compute` has saved, with the backward pass, for a call on ``x``."""
    if func is F.dropout:
        return BYTE_S * x.nbytes
    return FLOP_S * 2 * x.numel() * max(result.shape[1] - SEARCH_COLUMNS, 0) * (1 + result.requires_grad)


def _is_dense(x: Any) -> bool:
    return is_plain_input(x) and x.dtype is torch.float32 and not is_zero_tensor(x) and x.data_ptr() != 0


def _is_watched() -> bool:
    context = surroundings.Surroundings(torch.is_inference_mode_enabled())
    return bool(function_mode_count() or surroundings.find_obstacle(context))


def _dropout(x: Tensor, /, *, p: float, training: bool, inplace: bool) -> Tensor | None:
    if training is not True or inplace or type(p) is not float or not 0 < p < 1 or not random.matches_torch():
        return None
    return x * random.draw_mask_now(x.shape, 1 - p, torch.default_generator).float().div_(1 - p)


def _linear(x: Tensor, /, weight: Tensor, bias: Tensor | None = None) -> Tensor | None:
    if not _is_dense(weight) or weight.dim() != 2:
        return None
    if bias is not None and not (_is_dense(bias) and bias.shape == weight.shape[:1]):
        return None
    product = _multiply(x, weight.t())
    return product if product is None or bias is None else product + bias


def _multiply(x: Tensor, other: Tensor, /) -> Tensor | None:
    if x.dim() != 2 or x.numel() < MIN_SPARSE_ELEMENTS or x.requires_grad:
        return None
    if not _is_dense(other) or other.shape[:-1] != x.shape[1:]:
        return None
    sample = x[:: max(len(x) // SAMPLED_ROWS, 1)]
    # With few rows, copying and checking the other factor would take longer than the product.
    if len(x) < other.shape[1] or int(sample.count_nonzero()) > MAX_DENSITY * sample.numel():
        return None
    return _multiply_sparse(x, other) if _is_finite(other.detach()) else None


def _is_finite(x: Tensor) -> bool:
    return math.isfinite(x.sum())


def _run_product(kernel: str, x: Tensor, other: Tensor, rows: int) -> Tensor:
    other, out = other.contiguous(), other.new_empty(rows, other.shape[1])
    addresses = map(Tensor.data_ptr, (x, other, out))
    run_kernel(kernel, [*x.shape, other.shape[1], *addresses], count_threads())
    return out


class SparseProduct(torch.autograd.Function):
    """The product of a matrix that is mostly zero and needs no gradient with a finite one."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, other: Tensor) -> Tensor:
        """Return the product."""
        ctx.save_for_backward(x)
        return _run_product("sparse_product", x, other, len(x))

    @staticmethod
    def backward(ctx: Any, dy: Tensor) -> tuple[None, Tensor]:
        """Return the gradient of the second factor."""
        (x,) = ctx.saved_tensors
        is_plain = not torch.is_grad_enabled() and not _is_watched() and _is_dense(dy) and _is_dense(x)
        if is_plain and x.is_contiguous() and x.shape[:-1] == dy.shape[:1] and _is_finite(dy):
            return None, _run_product("sparse_transposed_product", x, dy, x.shape[1])
        return None, x.t() @ dy


# Unlike ``apply``, this is not intercepted.
_multiply_sparse: Callable[..., Tensor] = FUNCTION_APPLY.__get__(None, SparseProduct)
FORMS: dict[Any, Callable[..., Tensor | None]] = {F.dropout: _dropout, F.linear: _linear}
FORMS |= dict.fromkeys((torch.mm, torch.matmul, Tensor.mm, Tensor.matmul), _multiply)
