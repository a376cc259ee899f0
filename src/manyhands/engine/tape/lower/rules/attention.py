"""Lowers an `AttentionCall`, and torch's operators for attention without dropout."""

import contextlib
from collections.abc import Callable, Sequence
from dataclasses import replace

from manyhands._internal.shortcuts import is_enabled
from manyhands.engine.tape.ir.instructions import AttentionCall, View
from manyhands.engine.tape.ir.sizes import can_broadcast, get_hint, minimum
from manyhands.engine.tape.lower.builder import Builder, require, require_float32

#: The tensors of ``Attention`` in ``kernels/attention.cpp``, in its order.
TENSORS = (
    "q",
    "k",
    "value",
    "mask",
    "y",
    "log_sum",
    "inverse_sum",
    "live",
    "spans",
    "dy",
    "dq",
    "dk",
    "dvalue",
    "dmask",
)
MIN_HEADS_PER_THREAD = 4


def _has_contiguous_rows(x: View) -> bool:
    return len(x.shape) == 3 or x.shape[3] == 1 or x.stride[3] == 1


def _broadcast_mask(builder: Builder, mask: View, shape: tuple[int, ...]) -> View:
    """Return ``mask`` with four dims, contiguous along the keys. Its other dims may keep the size 1."""
    require(len(mask.shape) in (2, 4))
    mask = mask.unsqueeze(*range(4 - len(mask.shape)))
    require(can_broadcast(mask.shape, shape))
    mask = replace(mask, shape=tuple(n if step else 1 for n, step in zip(mask.shape, mask.stride, strict=True)))
    if mask.shape[3] == shape[3] and _has_contiguous_rows(mask):
        return mask
    return builder.assign(View.new((*mask.shape[:3], shape[3])), mask)


def _emit_spans(builder: Builder, mask: View) -> View:
    """Return the range of visible keys in each row of a broadcast mask, as two int64 in the room of four floats."""
    spans = View.new((*mask.shape[:3], 4))
    builder.kernel("visible_spans", *mask.shape, *_describe_heads(mask), spans, writes=[spans])
    return spans


def emit_seen_keys(
    builder: Builder, shape: tuple[int, ...], mask: View | None, live: View | None, *, is_causal: bool
) -> View:
    """Return flags [batch, key] for the keys that any of the ``live`` queries sees. ``shape`` is that of the scores."""
    require_float32(mask)
    spans = None if mask is None or is_causal else _emit_spans(builder, _broadcast_mask(builder, mask, shape))
    seen = View.new((shape[0], shape[3]))
    builder.kernel("seen_keys", *shape, int(is_causal), live, *_describe_heads(spans), seen, writes=[seen])
    return seen


def emit_attention(builder: Builder, call: AttentionCall) -> None:
    """Emit the forward or the backward pass."""
    inputs, outputs, is_causal = dict(call.inputs), call.outputs, call.is_causal
    factor, kept = inputs.pop("factor", None), inputs.pop("kept", None)
    require_float32(*inputs.values(), *outputs.values())
    batch, heads, queries, features = inputs["q"].shape
    _, key_heads, keys, _ = inputs["k"].shape
    require(inputs["k"].shape == inputs["value"].shape == (batch, key_heads, keys, features))
    require(inputs["q"].size and inputs["k"].size and heads % key_heads == 0)
    skips = is_enabled("dead_rows")
    if "mask" in inputs:
        inputs["mask"] = _broadcast_mask(builder, inputs["mask"], (batch, heads, queries, keys))
        if skips and not is_causal:
            inputs["spans"] = _emit_spans(builder, inputs["mask"])
    if call.live_rows is not None:
        inputs["live"] = call.live_rows.unsqueeze(1)
    views = {name: x if _has_contiguous_rows(x) else builder.dense(x) for name, x in inputs.items()}
    is_backward = "dy" in inputs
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
            *(batch, heads, key_heads, queries, keys, features),
            *map(int, (is_causal, call.is_safe, call.fills, skips)),
            *(heads if shared else key_heads, *call.scales, call.kept_scale, factor, kept),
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


def _emit_operator(
    builder: Builder,
    inputs: dict[str, View],
    outputs: dict[str, View],
    *,
    mask: View | None,
    is_causal: bool,
    scale: float | None,
) -> None:
    require(inputs["q"].size and (scale is None or float(scale) > 0))  # torch scales the −∞ of a causal mask, too
    scale = inputs["q"].shape[3] ** -0.5 if scale is None else float(scale)
    inputs = inputs if mask is None else inputs | {"mask": mask}
    call = AttentionCall(inputs, outputs, (scale, scale, scale), is_causal=is_causal, live_rows=builder.live_rows)
    emit_attention(builder, call)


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
    _emit_operator(builder, inputs, outputs, mask=attn_mask, is_causal=is_causal, scale=scale)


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
    _emit_operator(builder, inputs, outputs, mask=attn_mask, is_causal=is_causal, scale=scale)


RULES: dict[str, Callable[..., object]] = {
    "scaled_dot_product_flash_attention_for_cpu": _lower_attention,
    "scaled_dot_product_flash_attention_for_cpu_backward": _lower_attention_backward,
}
