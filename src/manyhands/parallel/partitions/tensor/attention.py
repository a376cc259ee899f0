"""torch's multi-head attention with some of the heads on each rank.

    y = Σ_p concat_{h on p}(head_h) W_out[:, h]ᵀ + b_out

Heads are independent up to the output projection, which is split by its inputs: one all-reduce of n·T·width elements
forward and one backward (Shoeybi et al. 2019, arXiv:1909.08053, §3). Attention maps are not gathered: None is returned
in their place.
"""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from manyhands._internal.torch_compat.layers import has_packed_projections
from manyhands.communication.autograd_collectives import copy_to_ranks
from manyhands.communication.communicator import Communicator
from manyhands.communication.topology import split_evenly
from manyhands.errors import BadInput
from manyhands.parallel.partitions.tensor.layers import RowLinear, shard_weights


def find_attention_problem(attention: nn.MultiheadAttention, size: int) -> str:
    """Return why the heads of ``attention`` cannot be split among ``size`` ranks; empty if they can."""
    if attention.num_heads < size:
        return f"it has {attention.num_heads} heads, fewer than the {size} ranks"
    if not has_packed_projections(attention):
        return "its keys or values have another width than its queries (kdim, vdim)"
    if attention.bias_k is not None or attention.add_zero_attn:
        return "it adds a key and a value of its own (add_bias_kv, add_zero_attn)"
    return ""


class ParallelAttention(nn.Module):
    """An `nn.MultiheadAttention` with only this rank's heads. Raises `ValueError` if they cannot be split."""

    #: Keeps torch's encoder layer from its fused path, which reads the whole weights.
    batch_first = False

    def __init__(self, whole: nn.MultiheadAttention, group: Communicator) -> None:
        super().__init__()
        heads, width = whole.num_heads, whole.head_dim
        if problem := find_attention_problem(whole, group.size):
            raise ValueError(problem)
        lo, hi = split_evenly(heads, group.size)[group.rank]
        ranges = [(k * heads * width + lo * width, k * heads * width + hi * width) for k in range(3)]
        self._group = group
        self._first_is_batch = whole.batch_first
        self._dropout = whole.dropout
        self.num_heads = hi - lo
        self.head_dim = width
        weight, bias, blocks = shard_weights(whole.in_proj_weight, whole.in_proj_bias, 0, ranges)
        self.in_proj_weight = nn.Parameter(weight)
        self.in_proj_bias = None if bias is None else nn.Parameter(bias)
        self.blocks = {f"in_proj_{name}": block for name, block in blocks.items()}
        weight, bias, blocks = shard_weights(whole.out_proj.weight, whole.out_proj.bias, 1, [(lo * width, hi * width)])
        self.out_proj = RowLinear(weight, bias, group)
        self.blocks["out_proj.weight"] = blocks["weight"]

    def forward(
        self,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        key_padding_mask: Tensor | None = None,
        need_weights: bool = True,
        attn_mask: Tensor | None = None,
        average_attn_weights: bool = True,
        is_causal: bool = False,
    ) -> tuple[Tensor, None]:
        """Compute attention like `nn.MultiheadAttention`, but only for batched inputs and without attention maps."""
        if query.dim() != 3:
            raise BadInput("A split nn.MultiheadAttention takes batches of sequences (three dims), not one sequence.")
        key_is_query, value_is_key = key is query, value is key
        query = copy_to_ranks(query, self._group)
        key = query if key_is_query else copy_to_ranks(key, self._group)
        value = key if value_is_key else copy_to_ranks(value, self._group)
        weights = self.in_proj_weight.chunk(3)
        biases: Any = (None, None, None) if self.in_proj_bias is None else self.in_proj_bias.chunk(3)
        q, k, v = (
            self._split_heads(F.linear(x, w, b)) for x, w, b in zip((query, key, value), weights, biases, strict=True)
        )
        mask = self._merge_masks(attn_mask, key_padding_mask, q)
        y = F.scaled_dot_product_attention(
            q, k, v, mask, self._dropout if self.training else 0.0, is_causal=is_causal and mask is None
        )
        y = y.transpose(1, 2) if self._first_is_batch else y.permute(2, 0, 1, 3)
        return self.out_proj(y.flatten(-2)), None

    def _split_heads(self, x: Tensor) -> Tensor:
        """Reshape a projection to ``(batch, local heads, length, head_dim)``."""
        x = x.reshape(*x.shape[:-1], self.num_heads, self.head_dim)
        return x.transpose(1, 2) if self._first_is_batch else x.permute(1, 2, 0, 3)

    def _merge_masks(self, attn_mask: Tensor | None, padding: Tensor | None, q: Tensor) -> Tensor | None:
        """Merge attention and padding masks into one additive mask; of a per-head mask, keep this rank's heads."""
        mask: Tensor | None = None
        if attn_mask is not None:
            mask = _to_additive_mask(attn_mask, q.dtype)
            if mask.dim() == 3:
                lo = split_evenly(len(mask) // len(q), self._group.size)[self._group.rank][0]
                mask = mask.reshape(len(q), -1, *mask.shape[1:])[:, lo : lo + self.num_heads]
        if padding is not None:
            padding_mask = _to_additive_mask(padding, q.dtype)[:, None, None, :]
            mask = padding_mask if mask is None else mask + padding_mask
        return mask


def _to_additive_mask(mask: Tensor, dtype: torch.dtype) -> Tensor:
    """Convert a boolean mask (True: hidden) to one that is added to the scores."""
    if mask.dtype != torch.bool:
        return mask.to(dtype)
    return torch.zeros(mask.shape, dtype=dtype, device=mask.device).masked_fill(mask, float("-inf"))
