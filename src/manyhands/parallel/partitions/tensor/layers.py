"""Tensor-parallel layers, in which each rank holds a shard of the weights (network parallelism).

    column   some outputs:  y_p = x W_pᵀ + b_p       x is the same on all ranks; ∂x = Σ_p ∂y_p W_p
    row      some inputs:   y = Σ_p x_p W_pᵀ + b     x_p is the output of a column layer; y is the same on all ranks

A column layer followed by a row layer exchanges one sum forward and one backward. A column layer alone is ``gathered``:
its outputs are all-gathered for the next layer. Convolutions are split by channels, embeddings by width (column) or by
vocabulary (row).

M. Shoeybi, M. Patwary, R. Puri, P. LeGresley, J. Casper & B. Catanzaro (2019), "Megatron-LM", arXiv:1909.08053, §3.
The sum of ∂x overlaps with computing the weights' gradient, if the transport can do so. Column layers with
the same input, such as an attention's three projections, instead add their ∂x first and exchange one sum.

Payload per rank and pass: 2(P−1)/P · n for a sum of n elements, (P−1)/P · n for a gather.
Guarantee: equal to the whole layer, up to the order of summation.
"""

from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from manyhands._internal.call_watch import call_unwatched
from manyhands._internal.torch_compat.modes import without_function_modes
from manyhands._internal.torch_compat.modules import call_override, has_packed_projections
from manyhands._internal.torch_compat.tensors import tensor_version
from manyhands.communication.autograd_collectives import (
    apply_conjugate,
    copy_to_ranks,
    join_parts,
    start_sum_,
)
from manyhands.communication.communicator import Communicator
from manyhands.communication.topology import split_evenly
from manyhands.engine.operators.common.class_swap import get_torch_class
from manyhands.engine.tape import Reason, interception
from manyhands.errors import BadInput
from manyhands.parallel.interfaces import Block

#: The tensors of a layer that are partitioned, by name.
Blocks = dict[str, Block]

CONVOLUTIONS = {nn.Conv1d: F.conv1d, nn.Conv2d: F.conv2d, nn.Conv3d: F.conv3d}
BATCH_NORMS = (nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d)


def shard_weights(
    weight: Tensor, bias: Tensor | None, dim: int, ranges: Sequence[tuple[int, int]], output_dim: int = 0
) -> tuple[Tensor, Tensor | None, Blocks]:
    """Return a layer's weight and bias shards, and the `Block` that locates each in its full tensor. The ranges select
    outputs (``dim=output_dim``) or inputs, where the bias stays whole.
    """
    blocks = {"weight": Block.from_ranges(weight, dim, ranges)}
    part = blocks["weight"].take(weight.detach())
    if bias is None or dim != output_dim:
        return part, None if bias is None else bias.detach().clone(), blocks
    blocks["bias"] = Block.from_ranges(bias, 0, ranges)
    return part, blocks["bias"].take(bias.detach()), blocks


def _sum_in_place(x: Tensor, group: Communicator) -> Tensor:
    """Sum a new tensor, which no backward pass has saved, over the group without a copy; its gradient is unchanged."""
    x = x.contiguous()
    with interception.suspend(Reason("the ranks add their results")), group.count_as("cut"):
        start_sum_(x.data, group).wait()
    return x


def _sum_gradient(x: Tensor, group: Communicator) -> Tensor:
    """Return ``x`` for products, whose new gradient of it is summed over the group without a copy."""
    return apply_conjugate(x, lambda x: x.view_as(x), lambda grad: _sum_in_place(grad, group))


def _read_version(x: Tensor) -> int:
    """Return the version of a computed tensor, without ending the native region that reads it."""
    with without_function_modes():
        return tensor_version(x)


class SharedInput:
    """Gives the column layers that read the same tensor one node, which sums their gradients of it over the group."""

    def __init__(self, group: Communicator) -> None:
        self.readers = 0
        self._group = group
        self._calls_left = 0
        self._current: tuple[Tensor, int, Tensor] | None = None  # the input, its version, and the node's output

    def __call__(self, x: Tensor) -> Tensor:
        if not (x.requires_grad and torch.is_grad_enabled()):
            return x
        current = self._current
        if current is None or current[0] is not x or current[1] != _read_version(x):
            current = x, _read_version(x), _sum_gradient(x, self._group)
            self._calls_left = self.readers
        self._calls_left -= 1
        self._current = current if self._calls_left else None
        return current[2]


class _ColumnLinearFunction(torch.autograd.Function):
    """A column-parallel linear op whose backward all-reduces the input gradient while computing the weight's."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor, bias: Tensor | None, group: Communicator) -> Tensor:
        ctx.save_for_backward(x, weight)
        ctx.group = group
        return F.linear(x, weight, bias)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> Any:
        x, weight = ctx.saved_tensors
        wants_x, wants_weight, wants_bias, _ = ctx.needs_input_grad
        rows = grad.reshape(-1, grad.shape[-1])
        grad_x = grad_weight = grad_bias = work = None
        if wants_x:
            grad_x = (rows @ weight).view(x.shape)
            work = start_sum_(grad_x, ctx.group)
        if wants_weight:
            grad_weight = rows.t() @ x.reshape(-1, x.shape[-1])
        if wants_bias:
            grad_bias = rows.sum(0)
        if work is not None:
            with ctx.group.count_as("cut"):
                work.wait()
        return grad_x, grad_weight, grad_bias, None


def cast_for_autocast(*tensors: Tensor | None) -> list[Tensor | None]:
    """Cast floating-point tensors to the active autocast dtype, which custom autograd functions do not get."""
    kind = next(t.device.type for t in tensors if t is not None)
    if not torch.is_autocast_enabled(kind):
        return list(tensors)
    dtype = torch.get_autocast_dtype(kind)
    return [t if t is None or not t.is_floating_point() else t.to(dtype) for t in tensors]


class ParallelLayer(nn.Module):
    """A layer that holds this rank's shard of a weight and a bias.

    ``lengths``: every rank's number of outputs, if the layer returns those of all ranks; None: it returns its own.
    """

    def __init__(
        self, weight: Tensor, bias: Tensor | None, group: Communicator, lengths: Sequence[int] | None = None
    ) -> None:
        super().__init__()
        self.weight = nn.Parameter(weight)
        self.bias = None if bias is None else nn.Parameter(bias)
        self._group = group
        self._lengths = lengths

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return call_unwatched(self, super().__call__, *args, **kwargs)

    def _gather_outputs(self, y: Tensor, dim: int = -1) -> Tensor:
        return y if self._lengths is None else join_parts(y, self._group, dim, self._lengths)


class ParallelLinear(ParallelLayer):
    """A sharded linear layer that exposes its local ``in_features`` and ``out_features``, as `nn.Linear` does.

    ``transposed``: the weight has a row for each input, not for each output.
    """

    def __init__(
        self,
        weight: Tensor,
        bias: Tensor | None,
        group: Communicator,
        lengths: Sequence[int] | None = None,
        transposed: bool = False,
    ) -> None:
        super().__init__(weight, bias, group, lengths)
        self.out_features, self.in_features = weight.shape[::-1] if transposed else weight.shape
        self._transposed = transposed

    def _multiply(self, x: Tensor, bias: Tensor | None) -> Tensor:
        """Apply the weight shard by the calls that `LargeProducts` can route to the native kernel."""
        if not self._transposed:
            return F.linear(x, self.weight, bias)
        addend = self.weight.new_zeros(self.out_features) if bias is None else bias
        return torch.addmm(addend, x.reshape(-1, x.shape[-1]), self.weight).view(*x.shape[:-1], self.out_features)

    def extra_repr(self) -> str:
        return f"in_features={self.in_features}, out_features={self.out_features}, gathered={bool(self._lengths)}"


class ColumnLinear(ParallelLinear):
    """A column-parallel linear layer: each rank computes a shard of the output features."""

    shared_input: SharedInput | None = None
    #: Whether one autograd function computes the product and overlaps the sum with it; no region could contain that.
    overlaps = True

    def forward(self, x: Tensor) -> Tensor:
        """Compute this rank's output features from the full input; return all features if the layer gathers them."""
        if self.shared_input is not None:
            return self._gather_outputs(self._multiply(self.shared_input(x), self.bias))
        # The native kernel has its own backward pass.
        if self._transposed or not self.overlaps or call_override(self) is not None:
            return self._gather_outputs(self._multiply(_sum_gradient(x, self._group), self.bias))
        # With more dims the function would return a view, which autograd does not let the model change in place.
        cast = cast_for_autocast(x.reshape(-1, x.shape[-1]), self.weight, self.bias)
        y = _ColumnLinearFunction.apply(*cast, self._group)
        return self._gather_outputs(y.view(*x.shape[:-1], self.out_features))


class RowLinear(ParallelLinear):
    """A row-parallel linear layer: each rank takes a shard of the input features, and the results are summed."""

    def forward(self, x: Tensor) -> Tensor:
        """Multiply this rank's input features by its weight shard, and all-reduce the result into the full output."""
        y = _sum_in_place(self._multiply(x, None), self._group)
        return y if self.bias is None else y + self.bias.to(y.dtype)


class ParallelConv(ParallelLayer):
    """A convolution sharded across ranks by output channels (``column=True``) or by input channels."""

    def __init__(self, *arguments: Any, conv: nn.Module, column: bool) -> None:
        super().__init__(*arguments)
        self._conv_fn: Callable[..., Tensor] = CONVOLUTIONS[get_torch_class(conv)]  # type: ignore[index]
        self._options = {"stride": conv.stride, "padding": conv.padding, "dilation": conv.dilation}
        self._column = column
        self.out_channels, self.in_channels = self.weight.shape[:2]

    def forward(self, x: Tensor) -> Tensor:
        """Convolve with this rank's shard of the channels; sum over ranks if the input channels are sharded."""
        if not self._column:
            y = _sum_in_place(self._conv_fn(x, self.weight, None, **self._options), self._group)
            return y if self.bias is None else y + self.bias.to(y.dtype).view(-1, *[1] * (y.dim() - 2))
        y = self._conv_fn(copy_to_ranks(x, self._group), self.weight, self.bias, **self._options)
        return self._gather_outputs(y, 1)


class ParallelEmbedding(ParallelLayer):
    """An embedding sharded across ranks by vocabulary, from word ``first`` on (lookups are summed), or by width.

    ``words``: the size of the whole vocabulary; by default the shard's.
    """

    def __init__(
        self,
        weight: Tensor,
        padding: int | None,
        group: Communicator,
        *,
        first: int,
        lengths: Sequence[int] | None,
        words: int | None = None,
    ) -> None:
        super().__init__(weight, None, group, lengths)
        self.num_embeddings = len(weight) if words is None else words
        self.embedding_dim = weight.shape[1] if lengths is None else sum(lengths)
        self.padding_idx = padding
        self._first = first

    def forward(self, indices: Tensor) -> Tensor:
        """Look up the indices in this rank's shard; vectors are whole unless split by width and not gathered."""
        if len(self.weight) == self.num_embeddings:
            return self._gather_outputs(F.embedding(indices, self.weight, self.padding_idx))
        local_indices = indices - self._first
        elsewhere = (local_indices < 0) | (local_indices >= len(self.weight))
        elsewhere &= (indices >= 0) & (indices < self.num_embeddings)  # an index that no rank has must still raise
        padding = None if self.padding_idx is None else self.padding_idx - self._first
        if padding is not None and not 0 <= padding < len(self.weight):
            padding = None
        part = F.embedding(local_indices.masked_fill(elsewhere, 0), self.weight, padding)
        return _sum_in_place(part.masked_fill_(elsewhere.unsqueeze(-1), 0.0), self._group)


# -- attention ---------------------------------------------------------------------------------------------------------
# torch's multi-head attention with some of the heads on each rank.
#
#     y = Σ_p concat_{h on p}(head_h) W_out[:, h]ᵀ + b_out
#
# Heads are independent up to the output projection, which is split by its inputs: one all-reduce of n·T·width elements
# forward and one backward (Shoeybi et al. 2019, arXiv:1909.08053, §3). Attention maps are not gathered: None is
# returned in their place.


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
