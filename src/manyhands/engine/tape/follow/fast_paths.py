"""Recognizes the calls of torch's attention modules that may take their fused path, which any function mode turns off.

That path is another function. It zeroes padded positions, reads an additive mask as a boolean one, gives NaN for a row
that is wholly masked, and skips submodules that were replaced. So the engine hides from these calls, and torch decides.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import nn

from manyhands._internal.tensor_trees import is_plain_type, list_tensors
from manyhands._internal.torch_compat.modes import without_function_modes

MODULES = nn.TransformerEncoder, nn.TransformerEncoderLayer, nn.MultiheadAttention


def may_take_fast_path(module: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    """Return False if a call of one of the `MODULES` surely computes the same under a function mode."""
    layer = next(iter(getattr(module, "layers", ())), module)
    attention = getattr(layer, "self_attn", layer)
    if layer.training or not getattr(attention, "batch_first", False) or not torch.backends.mha.get_fastpath_enabled():
        return False
    tensors = list_tensors((args, kwargs))
    if not all(is_plain_type(type(x)) for x in tensors):
        return False
    with without_function_modes():
        if attention is module and not any(x.dtype is torch.bool for x in tensors):  # without a mask both paths agree
            return False
        # An adapter may add parameters that torch does not look at.
        weights = attention.parameters(recurse=False)
        return not (torch.is_grad_enabled() and any(x.requires_grad for x in (*tensors[:1], *weights)))
