"""Helpers to send tensors of any dtype, and to check that they are finite.

Floating point is sent as it is, complex numbers as pairs, and the rest as int64.
"""

import math

import torch
from torch import Tensor

from manyhands.errors import BadInput

#: What every transport sends unchanged.
_FLOAT_DTYPES = (torch.float16, torch.bfloat16, torch.float32, torch.float64)
_INTEGER_DTYPES = (
    *(torch.bool, torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64),
    *(torch.uint16, torch.uint32, torch.uint64),
)


def to_wire(x: Tensor, name: str = "a buffer") -> Tensor:
    """Return a contiguous copy of ``x`` in a dtype that every transport can send; `from_wire` reverses it.

    The result is floating point only if averaging makes sense: a complex number becomes its two parts, and 8-bit floats
    become float32.
    """
    kind = str(x.dtype).removeprefix("torch.")
    if x.layout is not torch.strided or x.is_quantized:
        raise BadInput(f"{name} is {kind} in {x.layout} layout: workers can share dense tensors only. Use to_dense().")
    if x.is_complex():
        return torch.view_as_real(x.detach().resolve_conj()).clone(memory_format=torch.contiguous_format)
    if x.dtype in _FLOAT_DTYPES:
        return x.detach().clone(memory_format=torch.contiguous_format)
    if kind.startswith("float8"):
        return x.detach().to(torch.float32).contiguous()
    if x.dtype in _INTEGER_DTYPES:
        return x.detach().to(torch.int64, copy=True).contiguous()
    raise BadInput(f"{name} is {kind}: workers can share floating-point, complex, integer and boolean tensors only.")


def from_wire(x: Tensor, like: Tensor) -> Tensor:
    """Convert a result of `to_wire` back to the dtype and shape of ``like``."""
    return torch.view_as_complex(x) if like.is_complex() else x.to(like.dtype).view(like.shape)


def is_finite(x: Tensor) -> bool:
    """Return whether all elements of ``x`` are finite; true for a meta tensor, which has no data."""
    if x.is_meta:
        return True
    # A finite sum has finite summands and is quicker to check; a sum that is not finite may have overflowed.
    return math.isfinite(x.sum().item()) or bool(x.isfinite().all())
