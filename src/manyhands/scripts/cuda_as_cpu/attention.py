"""Translates the choice of attention kernels, and computes FlexAttention as attention with a dense mask.

That takes the time and memory of all pairs of a query and a key. As in the GPU's kernel, a block that the mask does not
list is left out, and ``mask_mod`` is not applied to a block that it lists as full.
"""

import math
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.nn.attention import SDPBackend
from torch.nn.functional import scaled_dot_product_attention
from torch.overrides import TorchFunctionMode

from manyhands.scripts.cuda_as_cpu.callers import count


def add_cpu_kernels(backends: Any) -> Any:
    """Return the backends for `sdpa_kernel`, with those of the CPU if none is sure to work."""
    backends = list(backends) if isinstance(backends, (list, tuple)) else [backends]
    if SDPBackend.MATH in backends:
        return backends
    return [*backends, *(x for x in (SDPBackend.FLASH_ATTENTION, SDPBackend.MATH) if x not in backends)]


def attend_flexibly(
    _: Any,
    /,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    score_mod: Callable[..., Tensor] | None = None,
    block_mask: Any = None,
    scale: float | None = None,
    enable_gqa: bool = False,
    return_lse: bool = False,
    kernel_options: Any = None,
    *,
    return_aux: Any = None,
) -> Any:
    """Do what `flex_attention` does. A query that sees no key gets zeros."""
    count("FlexAttention")
    if query.dim() != 4 or (query.size(1) % key.size(1) if enable_gqa else query.size(1) != key.size(1)):
        raise ValueError(f"FlexAttention got the shapes {query.shape} and {key.shape}, with enable_gqa={enable_gqa}.")
    if return_lse and return_aux is not None:
        raise ValueError("Cannot specify both return_lse and return_aux.")
    if torch.is_autocast_enabled("cpu") and query.dtype is not torch.float64:
        query, key, value = [x.to(torch.get_autocast_dtype("cpu")) for x in (query, key, value)]
    if (group := query.size(1) // key.size(1)) > 1:
        key, value = [x.repeat_interleave(group, 1) for x in (key, value)]
    key, value = [x.expand(query.size(0), -1, -1, -1) for x in (key, value)]
    mask = None if block_mask is None else _make_dense(block_mask, (*query.shape[:3], key.size(2)))
    if score_mod is None and not return_lse and return_aux is None:
        return scaled_dot_product_attention(query, key, value, mask, scale=scale)

    dtype = torch.promote_types(query.dtype, torch.float32)
    with torch.autocast("cpu", enabled=False):
        scores = query.to(dtype) @ key.to(dtype).mT * (query.size(3) ** -0.5 if scale is None else scale)
        if score_mod is not None:
            # What the mask hides must not reach the gradients, even if it overflows in there.
            scores = _apply_to_scores(score_mod, scores if mask is None else _detach_hidden(scores, mask)).to(dtype)
        if mask is not None:
            scores = scores.masked_fill(~mask, -math.inf)
        highest = scores.detach().amax(3)
        is_empty = highest == -math.inf
        scores = scores.masked_fill(is_empty[..., None], 0)
        result = (scores.softmax(3) @ value.to(dtype)).masked_fill(is_empty[..., None], 0).to(query.dtype)
        if not return_lse and return_aux is None:
            return result
        lse = scores.logsumexp(3).masked_fill(is_empty, -math.inf)
    if return_lse:
        return result, lse
    return result, torch.nn.attention.flex_attention.AuxOutput(
        lse=lse if return_aux.lse else None, max_scores=highest if return_aux.max_scores else None
    )


class _Gathering(TorchFunctionMode):
    """Indexes by a scalar tensor without reading its value, which `torch.vmap` does not allow."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is Tensor.__getitem__:
            indices = args[1] if isinstance(args[1], tuple) else (args[1],)
            if all(isinstance(x, (Tensor, int)) for x in indices):
                tensors = [x if isinstance(x, Tensor) else torch.tensor(x) for x in indices]
                return torch.ops.aten.index.Tensor(args[0], tensors)
        return func(*args, **(kwargs or {}))


def _apply_to_scores(score_mod: Callable[..., Tensor], scores: Tensor) -> Tensor:
    for dims in (None, None, None, 0), (None, None, 0, None), (None, 0, None, None), (0, None, None, None):
        score_mod = torch.vmap(score_mod, (0, *dims))
    indices = [torch.arange(size, device="cpu") for size in scores.shape]
    with _Gathering():
        return score_mod(scores, *indices)


def _detach_hidden(scores: Tensor, mask: Tensor) -> Tensor:
    return torch.where(mask, scores, scores.detach())


def _make_dense(blocks: Any, shape: tuple[int, ...]) -> Tensor:
    """Return which keys each query sees, for a ``BlockMask``."""
    batch, heads, queries, keys = shape
    height, width = blocks.BLOCK_SIZE
    if blocks.seq_lengths != (queries, keys) and min(height, width) < 2**30:  # that size stands for no blocks
        raise ValueError(f"block_mask was created for the lengths {blocks.seq_lengths}, but got {(queries, keys)}.")
    rows, columns = torch.arange(queries, device="cpu") // height, torch.arange(keys, device="cpu") // width

    def spread(counts: Tensor, indices: Tensor) -> Tensor:
        unused = max(indices.size(-1), -(-keys // width))
        is_used = torch.arange(indices.size(-1), device="cpu") < counts[..., None]
        table = is_used.new_zeros((*indices.shape[:-1], unused + 1))
        return table.scatter(-1, torch.where(is_used, indices, unused).long(), True)[..., rows, :][..., columns]

    mask = torch.nn.attention.flex_attention.create_mask(blocks.mask_mod, batch, heads, queries, keys, "cpu")
    for dim in 0, 1:
        mask = mask.narrow(dim, 0, 1) if mask.stride(dim) == 0 else mask
    mask = mask & spread(blocks.kv_num_blocks, blocks.kv_indices)
    if blocks.full_kv_num_blocks is None:
        return mask
    return mask | spread(blocks.full_kv_num_blocks, blocks.full_kv_indices)
