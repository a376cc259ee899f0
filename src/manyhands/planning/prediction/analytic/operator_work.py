"""Counts the FLOPs and memory traffic of one torch operator call, from its name and tensors."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.utils.flop_counter import flop_registry, sdpa_backward_flop_count, sdpa_flop_count

from manyhands._internal.torch_compat.operators import CPU_FLASH_ATTENTION, TO_COPY, UNSAFE_VIEW, returns_views
from manyhands._internal.torch_compat.storages import storage_id

#: Operators that only allocate, or view memory differently.
_NO_WORK_OPERATORS = {
    "empty",
    "empty_like",
    "empty_strided",
    "new_empty",
    "new_empty_strided",
    UNSAFE_VIEW,
    "detach",
    "lift_fresh",
}
#: Operators that write their result without reading anything.
FILL_OPERATORS = {"zeros", "ones", "full", "zeros_like", "ones_like", "full_like", "new_zeros", "new_ones",
                  "new_full", "fill_", "zero_", "arange", "scalar_tensor"}  # fmt: skip
#: Operators that move data but compute nothing.
_COPY_OPERATORS = {"copy_", "clone", TO_COPY, "cat", "stack", "embedding", "index", "index_select", "gather",
                   "contiguous", "constant_pad_nd", "repeat", "roll", "flip", "tril", "triu", "slice_backward",
                   "select_backward"}  # fmt: skip

#: Attention operators that are missing in torch's own table.
_ATTENTION, _ATTENTION_BACKWARD = CPU_FLASH_ATTENTION, f"{CPU_FLASH_ATTENTION}_backward"


def is_view_or_allocation(func: Any, name: str) -> bool:
    """Return whether an operator only allocates memory or returns a view, so that it moves no data."""
    return name in _NO_WORK_OPERATORS or returns_views(func)


def count_flops(
    packet: Any, name: str, args: Any, kwargs: Any, out: Any, operands: list[Tensor], results: list[Tensor]
) -> int:
    """Count an operator's FLOPs; a multiply-add counts as two."""
    if packet in flop_registry:
        return int(flop_registry[packet](*args, **kwargs, out_val=out))
    if name == _ATTENTION:
        return int(sdpa_flop_count(*(x.shape for x in operands[:3])))  # type: ignore[no-untyped-call]
    if name == _ATTENTION_BACKWARD:
        return int(sdpa_backward_flop_count(*(x.shape for x in operands[:4])))  # type: ignore[no-untyped-call]
    if name in ("mkldnn_rnn_layer", "mkldnn_rnn_layer_backward"):
        steps, batch_size = operands[0].shape[:2]
        products = 2 * steps * batch_size * (operands[1].numel() + operands[2].numel())
        return products if name == "mkldnn_rnn_layer" else 2 * products
    if name in FILL_OPERATORS or name in _COPY_OPERATORS:
        return 0
    return max(x.numel() for x in (*operands, *results))


def count_stored_bytes(x: Tensor) -> int:
    """Return the bytes that ``x`` occupies; an expanded tensor counts as the one it was expanded from."""
    return min(x.numel() * x.element_size(), x.untyped_storage().nbytes()) if x.layout == torch.strided else 0


def format_layout(operands: list[Tensor], results: list[Tensor]) -> str:
    """Encode the memory order of each tensor's dims as text, see `TracedOperator.layout`."""
    layout = ">".join(",".join(map(_format_dim_order, tensors)) for tensors in (operands, results))
    return layout if layout.strip(",>") else ""


def _format_dim_order(x: Tensor) -> str:
    if x.layout != torch.strided or x.is_contiguous():
        return ""
    return "".join(map(str, sorted(range(x.dim()), key=lambda d: -x.stride()[d])))


def get_storage_key(x: Tensor) -> int:
    """Return a key that is equal for tensors that share a storage."""
    return storage_id(x) if x.layout == torch.strided else 0
