"""Rules for dropout on a large tensor, and for products with a large matrix that is mostly zero.

A program copies its inputs, so it leaves out the calls on very large ones, such as the features of a whole graph.
"""

import math
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from manyhands._internal.draws import get_generator
from manyhands._internal.tensor_trees import is_plain_type
from manyhands._internal.torch_compat.autograd import FUNCTION_APPLY
from manyhands._internal.torch_compat.kernels import builtin_linear
from manyhands._internal.torch_compat.tensors import is_zero_tensor
from manyhands.engine.kernels.bindings.kernels import can_compute, count_threads
from manyhands.engine.tape.compile.encoding import run_kernel
from manyhands.engine.tape.defer.costs import BYTE_S, FLOP_S
from manyhands.engine.tape.defer.inputs import is_plain_input
from manyhands.engine.tape.follow.single_calls.native_call import CallRule, NativeCall
from manyhands.engine.tape.ir.own_function import OwnFunction
from manyhands.engine.tape.lower.rules import random

SPARSE = "sparse"
#: The elements from which a first argument is looked at, and from which its zeros are counted.
MIN_ELEMENTS, MIN_SPARSE_ELEMENTS = 2**14, 2**18
#: Skipping zeros pays up to `MAX_DENSITY` of other values, which is estimated from `SAMPLED_ROWS`.
MAX_DENSITY, SAMPLED_ROWS = 0.05, 8
#: Finding the nonzero elements takes as long as a dense product with this many columns (2708 × 1433, Skylake).
SEARCH_COLUMNS = 16


def _is_dense(x: Any) -> bool:
    return is_plain_input(x) and x.dtype is torch.float32 and not is_zero_tensor(x) and x.data_ptr() != 0


def _is_large(x: Any, elements: int) -> bool:
    return is_plain_type(type(x)) and x.numel() >= elements and _is_dense(x) and x.is_contiguous()


def _choose_dropout(x: Tensor, /, *, p: float, training: bool, inplace: bool) -> NativeCall | None:
    if training is not True or inplace or type(p) is not float or not 0 < p < 1:
        return None
    if not _is_large(x, MIN_ELEMENTS) or not random.matches_torch():
        return None

    def run() -> Tensor:
        return x * random.draw_mask_now(x.shape, 1 - p, get_generator()).float().div_(1 - p)

    return NativeCall("dropout", run, BYTE_S * x.nbytes, draws=True)


def _choose_linear(x: Tensor, /, weight: Tensor, bias: Tensor | None = None) -> NativeCall | None:
    if not _is_large(x, MIN_SPARSE_ELEMENTS) or not _is_dense(weight) or weight.dim() != 2:
        return None
    if bias is not None and not (_is_dense(bias) and bias.shape == weight.shape[:1]):
        return None
    product = _choose_product(x, weight.t())
    return product if product is None or bias is None else product._replace(run=lambda: product.run() + bias)


def _choose_product(x: Tensor, other: Tensor, /) -> NativeCall | None:
    if not _is_large(x, MIN_SPARSE_ELEMENTS) or x.dim() != 2 or x.requires_grad:
        return None
    if not _is_dense(other) or other.shape[:-1] != x.shape[1:]:
        return None
    sample = x[:: max(len(x) // SAMPLED_ROWS, 1)]
    # With few rows, copying and checking the other factor would take longer than the product.
    if len(x) < other.shape[1] or int(sample.count_nonzero()) > MAX_DENSITY * sample.numel():
        return None
    passes = 1 + (other.requires_grad and torch.is_grad_enabled())
    saved_s = FLOP_S * 2 * x.numel() * max(other.shape[1] - SEARCH_COLUMNS, 0) * passes
    return NativeCall(SPARSE, lambda: _multiply_sparse(x, other), saved_s) if _is_finite(other.detach()) else None


def _is_finite(x: Tensor) -> bool:
    return math.isfinite(x.sum())


def _run_product(kernel: str, x: Tensor, other: Tensor, rows: int) -> Tensor:
    other, out = other.contiguous(), other.new_empty(rows, other.shape[1])
    run_kernel(kernel, [*x.shape, other.shape[1], x, other, out], count_threads())
    return out


class SparseProduct(OwnFunction):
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
        is_plain = not torch.is_grad_enabled() and can_compute() and _is_dense(dy) and _is_dense(x)
        if is_plain and x.is_contiguous() and x.shape[:-1] == dy.shape[:1] and _is_finite(dy):
            return None, _run_product("sparse_transposed_product", x, dy, x.shape[1])
        return None, x.t() @ dy


# Unlike ``apply``, this is not intercepted.
_multiply_sparse: Callable[..., Tensor] = FUNCTION_APPLY.__get__(None, SparseProduct)
RULES: dict[Any, CallRule] = {F.dropout: _choose_dropout, builtin_linear: _choose_linear}
RULES |= dict.fromkeys((torch.mm, torch.matmul, Tensor.mm, Tensor.matmul), _choose_product)
