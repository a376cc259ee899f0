"""Derives the shapes that the operators of layers and losses return, like `shapes`.

Autograd calls a backward operator with the shapes of its forward operator, which has guarded them.
"""

import functools
from typing import Any

from manyhands.engine.tape.ir.instructions import View
from manyhands.engine.tape.trace.symbolic.shapes import Each, broadcast, broadcast_operands
from manyhands.engine.tape.trace.symbolic.views import Shape, expect, index_rules, match, splice


def _match_optional(shape: Shape, *tensors: View | None) -> Shape:
    return match(shape, *(x.shape for x in tensors if x is not None))


def _layer_norm(x: View, shape: Shape, weight: View | None, bias: View | None, *_: Any) -> Each:
    match(x.shape[-len(shape) :], _match_optional(shape, weight, bias))
    statistics = x.shape[: -len(shape)] + (1,) * len(shape)
    return Each(x.shape, statistics, statistics)


def _batch_norm(x: View, *args: Any) -> Each:
    channels = _match_optional(x.shape[1:2], *args[:4])
    return Each(x.shape, channels, channels)


def _group_norm(x: View, weight: View | None, bias: View | None, *args: Any) -> Each:
    batch, channels, pixels, groups, _ = args
    _match_optional([channels], weight, bias)
    match([*x.shape[:2], x.size, channels % groups], [batch, channels, batch * channels * pixels, 0])
    return Each(x.shape, (batch, groups), (batch, groups))


def _attention(q: View, k: View, value: View, *args: Any) -> Each:
    _, _, mask, _ = args
    match(k.shape, value.shape)
    match([q.shape[0], q.shape[3], q.shape[1] % k.shape[1]], [k.shape[0], k.shape[3], 0])
    if mask is not None:
        broadcast((*q.shape[:3], k.shape[2]), mask.shape)
    return Each(q.shape, q.shape[:3])


def _lstm_layer(x: View, input_weight: View, state_weight: View, *args: Any) -> Each:
    """Leave oneDNN's workspace at its recorded size, since the native kernels do not use it."""
    _, _, h, c, *_ = args
    steps, batch, features = x.shape
    hidden = int(state_weight.shape[1])
    match([4 * hidden, int(features)], input_weight.shape)
    match([batch, hidden], h.shape, c.shape)
    return Each((steps, batch, hidden), h.shape, c.shape, None)


def _zip_dims(sizes: Shape, *options: Any) -> Any:
    """Zip sizes with options, each of which has a value for every dim or one for all."""
    lists = ([x] if isinstance(x, int) else x for x in options)
    return zip(sizes, *(x * len(sizes) if len(x) == 1 else x for x in lists), strict=True)


def _count_windows(size: Any, kernel: Any, step: int, padding: int, dilation: int, *, ceil_mode: bool = False) -> Any:
    room = size + 2 * padding - dilation * (kernel - 1) - 1
    if ceil_mode:  # the last window has to start before the right padding
        room = min(room + step - 1, size + padding - 1)
    expect(room >= 0)
    return room // step + 1


def _convolution(x: View, weight: View, bias: View | None, *args: Any) -> Shape:
    stride, padding, dilation, is_transposed, extra, groups = args
    channels = weight.shape[0], weight.shape[1] * groups
    inputs, outputs = channels if is_transposed else channels[::-1]
    match([x.shape[1], weight.shape[0] % groups], [inputs, 0])
    _match_optional([outputs], bias)
    stride = [int(step) for step in stride]
    sizes = [
        (n - 1) * s - 2 * p + d * (k - 1) + e + 1 if is_transposed else _count_windows(n, k, s, p, d)
        for n, k, s, p, d, e in _zip_dims(x.shape[2:], weight.shape[2:], stride, padding, dilation, extra)
    ]
    return (x.shape[0], outputs, *sizes)


def _max_pool(ndim: int, x: View, *args: Any) -> Shape:
    kernel, stride, padding, dilation, ceil_mode = args
    dims = _zip_dims(x.shape[-ndim:], kernel, stride or kernel, padding, dilation)
    return (*x.shape[:-ndim], *(_count_windows(*dim, ceil_mode=ceil_mode) for dim in dims))


def _average_pool(ndim: int, x: View, *args: Any) -> Shape:
    kernel, stride, padding, ceil_mode, *_ = args
    expect(ndim < 3 or all(size >= k for size, k in _zip_dims(x.shape[-ndim:], kernel)))
    return _max_pool(ndim, x, kernel, stride, padding, 1, ceil_mode)


def _pad(x: View, widths: Shape, *_: Any) -> Shape:
    shape = list(x.shape)
    for dim, (left, right) in enumerate(zip(widths[::2], widths[1::2], strict=True), 1):
        expect(shape[-dim] + min(0, left) + min(0, right) > 0)
        shape[-dim] += left + right
    return shape


def _reflect(x: View, widths: Shape) -> Shape:
    expect(all(width < x.shape[-1 - index // 2] for index, width in enumerate(widths)))
    return _pad(x, widths)


def _shuffle_pixels(x: View, up: int, down: int = 1) -> Shape:
    *batch, channels, height, width = x.shape
    match([channels % up**2, height % down, width % down], [0, 0, 0])
    return (*batch, channels * down**2 // up**2, height * up // down, width * up // down)


def _glu(x: View, dim: int) -> Shape:
    match([x.shape[dim]], [x.shape[dim] // 2 * 2])
    return splice(x.shape, dim, x.shape[dim] // 2)


def _embedding_bag(weight: View, indices: View, offsets: View, *args: Any) -> Each:
    _, mode, _, factors, has_last_offset, padding = args
    _match_optional(indices.shape, factors)
    expect(padding < weight.shape[0])
    bags = offsets.shape[0] - has_last_offset
    shape = bags, weight.shape[1]
    return Each(shape, indices.shape, [bags], shape if mode == 2 else [bags])


def _nll_loss(x: View, target: View, weight: View | None, reduction: int, *_: Any) -> Each:
    expect(len(x.shape) > 1)
    match(splice(x.shape, 1), target.shape)
    _match_optional(x.shape[1:2], weight)
    return Each(() if reduction else target.shape, ())


def _elementwise_loss(*args: Any) -> Shape:
    shape = broadcast_operands(*args)
    reduction = next(x for x in args if type(x) is int)
    return () if reduction else shape


_UPSAMPLING = (
    "upsample_nearest1d upsample_nearest2d upsample_nearest3d upsample_nearest_exact1d upsample_nearest_exact2d "
    "upsample_nearest_exact3d upsample_linear1d upsample_bilinear2d upsample_bicubic2d upsample_trilinear3d "
)
_ADAPTIVE = "adaptive_avg_pool2d adaptive_avg_pool3d adaptive_max_pool2d adaptive_max_pool3d "
_LOSSES = "mse_loss smooth_l1_loss huber_loss binary_cross_entropy "
_REFLECTIONS = "reflection_pad1d reflection_pad2d reflection_pad3d "
_REPLICATIONS = "replication_pad1d replication_pad2d replication_pad3d "
_OTHERS = "max_pool2d_with_indices max_pool3d_with_indices avg_pool2d avg_pool3d nll_loss nll_loss2d glu "

RULES = index_rules({
    "native_layer_norm": _layer_norm,
    "native_layer_norm_backward": lambda dy, x, shape, *_: Each(x.shape, shape, shape),
    "native_batch_norm": _batch_norm,
    "native_group_norm": _group_norm,
    "native_batch_norm_backward native_group_norm_backward": lambda dy, x, *_: Each(x.shape, *[x.shape[1:2]] * 2),
    "scaled_dot_product_flash_attention_for_cpu": _attention,
    "scaled_dot_product_flash_attention_for_cpu_backward": lambda dy, q, k, v, *_: Each(q.shape, k.shape, v.shape),
    "mkldnn_rnn_layer": _lstm_layer,
    "mkldnn_rnn_layer_backward": lambda x, *args: Each(x.shape, *[None] * 4, *(state.shape for state in args[4:6])),
    "convolution": _convolution,
    "convolution_backward": lambda dy, x, weight, *_: Each(x.shape, weight.shape, dy.shape[1:2]),
    **{f"max_pool{n}d_with_indices": functools.partial(_max_pool, n) for n in (2, 3)},
    **{f"avg_pool{n}d": functools.partial(_average_pool, n) for n in (2, 3)},
    _UPSAMPLING + _ADAPTIVE: lambda x, sizes, *_: (*x.shape[: -len(sizes)], *sizes),
    _UPSAMPLING.replace(" ", "_backward "): lambda dy, sizes, shape, *_: shape,
    _REPLICATIONS + "constant_pad_nd": _pad,
    _REFLECTIONS: _reflect,
    "pixel_shuffle": _shuffle_pixels,
    "pixel_unshuffle": lambda x, factor: _shuffle_pixels(x, 1, factor),
    "glu": _glu,
    "embedding": lambda weight, indices, *_: (*indices.shape, weight.shape[1]),
    "embedding_dense_backward": lambda dy, indices, rows, *_: (rows, dy.shape[-1]),
    "embedding_bag embedding_bag_forward_only": _embedding_bag,
    "embedding_bag_backward": lambda dy, indices, offsets, bags, sizes, maxima, rows, *_: (rows, dy.shape[1]),
    "embedding_bag_per_sample_weights_backward": lambda dy, weight, indices, *_: indices.shape,
    "nll_loss_forward nll_loss2d_forward": _nll_loss,
    _LOSSES + "binary_cross_entropy_with_logits": _elementwise_loss,
    _LOSSES.replace(" ", "_backward "): broadcast_operands,
    (_ADAPTIVE + _REFLECTIONS + _REPLICATIONS + _OTHERS).replace(" ", "_backward "): lambda dy, x, *_: x.shape,
})  # fmt: skip
