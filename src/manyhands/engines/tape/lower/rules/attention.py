"""Lowering rules for scaled dot-product attention without dropout; with dropout, torch uses matmuls and a softmax."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from dataclasses import replace

from manyhands.engines.tape.ir.instructions import View
from manyhands.engines.tape.ir.shapes import can_broadcast
from manyhands.engines.tape.ir.sizes import get_hint, minimum
from manyhands.engines.tape.lower.builder import Builder, require
from manyhands.engines.tape.lower.rules.rows import require_float32

#: The tensors of ``Attention`` in ``kernels/attention.cpp``, in its order.
TENSORS = ("q", "k", "value", "mask", "y", "log_sum", "dy", "dq", "dk", "dvalue")
MIN_HEADS_PER_THREAD = 4


def _has_contiguous_rows(x: View) -> bool:
    return len(x.shape) == 3 or x.shape[3] == 1 or x.stride[3] == 1


def _broadcast_mask(builder: Builder, mask: View, shape: tuple[int, ...]) -> View:
    """Return ``mask`` with four dims, contiguous along the keys. Its other dims may keep the size 1."""
    require(len(mask.shape) in (2, 4))
    mask = mask.unsqueeze(*range(4 - len(mask.shape)))
    require(can_broadcast(mask.shape, shape))
    mask = replace(mask, shape=tuple(n if step else 1 for n, step in zip(mask.shape, mask.stride, strict=True)))
    if mask.shape[3] == shape[3]:
        return mask
    return builder.assign(View.new((*mask.shape[:3], shape[3])), mask)


def _emit_attention(
    builder: Builder,
    inputs: dict[str, View],
    outputs: dict[str, View],
    *,
    mask: View | None,
    is_causal: bool,
    scale: float | None,
) -> None:
    require_float32(*inputs.values(), *outputs.values(), mask)
    batch, heads, queries, features = inputs["q"].shape
    _, key_heads, keys, _ = inputs["k"].shape
    require(inputs["k"].shape == inputs["value"].shape == (batch, key_heads, keys, features))
    require(inputs["q"].size and inputs["k"].size and heads % key_heads == 0)
    # Torch scales the −∞ of a causal mask, too.
    require(scale is None or float(scale) > 0)
    if mask is not None:
        inputs = {**inputs, "mask": _broadcast_mask(builder, mask, (batch, heads, queries, keys))}
    views = {name: x if _has_contiguous_rows(x) else builder.dense(x) for name, x in inputs.items()}
    is_backward = "dy" in inputs
    scale = features**-0.5 if scale is None else float(scale)
    diagonal = minimum(queries, keys) if is_causal else 0
    pairs = diagonal * (diagonal + 1) // 2 + (queries - diagonal) * keys
    # Threads take whole heads of the gradients. If there are few, each head of the queries gets its own at first.
    shared = {}
    if (
        is_backward
        and key_heads != heads
        and get_hint(batch * key_heads) < MIN_HEADS_PER_THREAD * (builder.threads - 1)
    ):
        shared = {name: outputs[name] for name in ("dk", "dvalue")}
        outputs = outputs | {name: View.new((batch, heads, keys, features)) for name in shared}
    with contextlib.ExitStack() as stack:
        for name, x in outputs.items():
            views[name] = x if _has_contiguous_rows(x) else stack.enter_context(builder.dense_output(x))
        builder.kernel(
            "attention_backward" if is_backward else "attention",
            *(batch, heads, key_heads, queries, keys, features, int(is_causal), heads if shared else key_heads, scale),
            *(word for name in TENSORS for word in _describe_heads(views.get(name))),
            writes=[views[name] for name in outputs],
            flops=(8 if is_backward else 4) * batch * heads * pairs * features,
        )
    for name, out in shared.items():
        x = outputs[name]
        groups = x.restride(
            (batch, key_heads, heads // key_heads, keys, features),
            (x.stride[0], x.stride[0] // key_heads, *x.stride[1:]),
        )
        builder.assign_sum(out.unsqueeze(2), groups, over=groups)


def _describe_heads(x: View | None) -> list[View | int | None]:
    if x is None:
        return [None, 0, 0, 0]
    return [x, *(step if size > 1 else 0 for size, step in zip(x.shape[:3], x.stride[:3], strict=True))]


def _lower_attention(
    builder: Builder,
    results: Sequence[View],
    q: View,
    k: View,
    value: View,
    dropout_p: float = 0,
    is_causal: bool = False,
    *,
    attn_mask: View | None = None,
    scale: float | None = None,
) -> None:
    require(dropout_p == 0)
    outputs = dict(zip(("y", "log_sum"), results, strict=True))
    inputs = {"q": q, "k": k, "value": value}
    _emit_attention(builder, inputs, outputs, mask=attn_mask, is_causal=is_causal, scale=scale)


def _lower_attention_backward(
    builder: Builder,
    results: Sequence[View],
    dy: View,
    q: View,
    k: View,
    value: View,
    y: View,
    log_sum: View,
    dropout_p: float,
    is_causal: bool,
    *,
    attn_mask: View | None = None,
    scale: float | None = None,
) -> None:
    require(dropout_p == 0 and dy.shape == y.shape == q.shape and log_sum.shape == q.shape[:3])
    outputs = dict(zip(("dq", "dk", "dvalue"), results, strict=True))
    inputs = {"q": q, "k": k, "value": value, "y": y, "log_sum": log_sum, "dy": dy}
    _emit_attention(builder, inputs, outputs, mask=attn_mask, is_causal=is_causal, scale=scale)


RULES: dict[str, Callable[..., object]] = {
    "scaled_dot_product_flash_attention_for_cpu": _lower_attention,
    "scaled_dot_product_flash_attention_for_cpu_backward": _lower_attention_backward,
}
