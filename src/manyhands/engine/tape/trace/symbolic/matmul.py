"""Keeps the sizes of batched matrix products symbolic before torch 2.13, whose ``matmul`` reads them as integers.

Torch's C++ calls that operator too, in ``linear`` and in attention, so it is replaced in the dispatcher. This
calls the same operators as ``_matmul_impl`` in torch's ``LinearAlgebra.cpp``.
"""

from __future__ import annotations

import contextlib
import math
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.torch_compat.autograd import alias_with_history
from manyhands._internal.torch_compat.operators import call_composite, override_operator


def _multiply(a: Tensor, b: Tensor) -> Any:
    if max(a.ndim, b.ndim) < 3 or min(a.ndim, b.ndim) < 2:
        return call_composite(torch.ops.aten.matmul.default, (a, b), {})
    if b.ndim == 2 and (b.requires_grad or _has_even_rows(a)):
        return _multiply_rows(a, b)
    if a.ndim == 2 and a.requires_grad:
        return _multiply_rows(b.mT, a.t()).mT.contiguous()
    if a.ndim == b.ndim == 3 and bool(a.shape[0] == 1) != bool(b.shape[0] == 1):
        return _multiply(a.squeeze(0), b) if a.shape[0] == 1 else _multiply(a, b.squeeze(0))
    left, right = ([1] * (max(a.ndim, b.ndim) - x.ndim) + [*x.shape[:-2]] for x in (a, b))
    batch = [m if n == 1 else n for n, m in zip(left, right, strict=True)]
    a, b = (x.expand([*batch, *x.shape[-2:]]).reshape([math.prod(batch), *x.shape[-2:]]) for x in (a, b))
    return alias_with_history(a.bmm(b), [*batch, a.shape[1], b.shape[2]])


def _has_even_rows(x: Tensor) -> bool:
    return all(x.stride(dim - 1) == x.stride(dim) * x.shape[dim] for dim in range(1, x.ndim - 1))


def _multiply_rows(x: Tensor, matrix: Tensor) -> Tensor:
    *rows, width = x.shape
    return alias_with_history(x.reshape([math.prod(rows), width]).mm(matrix), [*rows, matrix.shape[1]])


#: A context in which this thread's products keep their sizes.
use_symbolic_matmul = override_operator("matmul", _multiply) if torch.__version__ < "2.13" else contextlib.nullcontext
