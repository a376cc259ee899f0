"""Lowering rules for `nn.EmbeddingBag` with sums and means. Torch computes its maxima."""

from collections.abc import Callable, Sequence
from typing import Any

import torch

from manyhands.engine.tape.ir.instructions import View
from manyhands.engine.tape.lower.builder import Builder, require, require_float32

#: Torch's numbers for two modes.
MODE_SUM, MODE_MEAN = 0, 1


def _describe_bags(
    builder: Builder, table: View, sums: View, lists: Sequence[View], *, mode: int, factors: View | None, padding: int
) -> list[Any]:
    """Return the words of ``Bags`` in ``kernels/bags.cpp``. ``lists`` has the indices and the offsets."""
    require_float32(table, sums, factors)
    require(mode in (MODE_SUM, MODE_MEAN) and all(len(x.shape) == 1 for x in lists))
    require(lists[0].dtype is lists[1].dtype and lists[0].dtype in (torch.int32, torch.int64))
    integers = [word for x in lists for word in (builder.dense(x), x.size, int(x.dtype is torch.int32))]
    return [sums.shape[0], *table.shape, int(mode == MODE_MEAN), padding, *integers, factors and builder.dense(factors)]


def _lower_bags(
    builder: Builder,
    results: Sequence[Any],
    table: View,
    indices: View,
    offsets: View,
    scale_grad_by_freq: bool = False,
    mode: int = MODE_SUM,
    sparse: bool = False,
    per_sample_weights: View | None = None,
    include_last_offset: bool = False,
    padding_idx: int = -1,
) -> None:
    sums, owners, sizes, maxima = results
    require(sums.is_dense() and all(x is None or x.dtype is indices.dtype for x in (owners, sizes)))
    options: dict[str, Any] = {"mode": mode, "factors": per_sample_weights, "padding": padding_idx}
    bags = _describe_bags(builder, table, sums, (indices, offsets), **options)
    outputs = sums, owners, sizes
    moved = indices.size * sums.shape[1]
    builder.kernel("embedding_bag", *bags, builder.dense(table), *outputs, writes=outputs, moved=moved)
    builder.code[-1].writes |= {maxima.buffer} if maxima else set()  # which no mode but the maximum reads


def _lower_bags_backward(
    builder: Builder,
    results: Sequence[View],
    gradient: View,
    indices: View,
    offsets: View,
    offset2bag: View,
    bag_size: View,
    maximum_indices: View,
    num_weights: int,
    scale_grad_by_freq: bool,
    mode: int,
    sparse: bool,
    per_sample_weights: View | None,
    padding_idx: int = -1,
) -> None:
    require(not scale_grad_by_freq and not sparse)
    options: dict[str, Any] = {"mode": mode, "factors": per_sample_weights, "padding": padding_idx}
    bags = _describe_bags(builder, results[0], gradient, (indices, offsets), **options)
    with builder.dense_output(results[0]) as out:
        builder.kernel("embedding_bag_backward", *bags, builder.dense(gradient), out, writes=[out])


RULES: dict[str, Callable[..., object]] = {
    "embedding_bag": _lower_bags,
    "embedding_bag_backward": _lower_bags_backward,
    "embedding_bag_forward_only": _lower_bags,
}
