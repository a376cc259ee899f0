"""Finds the feature maps of a recorded step whose exact zeros or ties may decide something that the script sees.

Winograd's convolutions lose both, so those that write such a map look at their operands in each call
(``conv/guard.cpp``). A classifier shows no ties: whichever of two equal windows a pooling picks, the logits and the
gradients of the weights are the same.
"""

import math
from collections.abc import Collection, Sequence
from typing import NamedTuple

from manyhands.engine.tape.ir.deferrable import get_name
from manyhands.engine.tape.ir.instructions import Instruction, ProgramBuffer, TorchCall, View, get_buffers
from manyhands.engine.tape.ir.sizes import get_hint

#: Operators whose results jump where their arguments change a little; without underscores at either end.
DISCONTINUOUS = frozenset({
    "threshold_backward", "hardtanh_backward", "leaky_relu_backward", "hardswish_backward", "hardsigmoid_backward",
    "prelu_kernel_backward", "elu_backward", "max_pool2d_with_indices_backward", "max_pool3d_with_indices_backward",
    "adaptive_max_pool2d_backward", "lt", "le", "gt", "ge", "eq", "ne", "sign", "sgn", "floor", "ceil", "round",
    "trunc", "argmax", "argmin", "max", "min", "topk", "sort", "median", "multinomial", "bucketize", "searchsorted",
    "remainder",
})  # fmt: skip

#: Operators that turn a rounding error at zero into a large one, or whose gradients do.
SINGULAR = frozenset({
    "reciprocal", "log", "log2", "log10", "logit", "xlogy", "sqrt", "rsqrt", "pow", "atan2", "linalg_vector_norm",
    "norm", "std", "fmod", "frac", "floor_divide", "heaviside", "copysign", "nan_to_num", "nansum", "threshold",
})  # fmt: skip


class Exactness(NamedTuple):
    """What the results of a step's convolutions have to keep."""

    #: Single pixels of these reach the script or a decision, so they keep their zeros and ties.
    visible: Collection[ProgramBuffer] = ()
    #: Only batch statistics shift these, so their zeros mean nothing. Those of any other may decide a ReLU's gradient.
    normalized: Collection[ProgramBuffer] = ()


def find_exactness(code: Sequence[Instruction], kept: Collection[ProgramBuffer]) -> Exactness:
    """Analyze recorded operators, of whose buffers the script gets the ``kept`` ones."""
    calls = [x for x in code if isinstance(x, TorchCall)]
    batches = {get_hint(x.args[0].shape[0]) for x in calls if get_name(x.operator) == "convolution"}
    if not batches:
        return Exactness()
    visible = set(kept).union(*(x.reads for x in code if not isinstance(x, TorchCall)))
    for call in reversed(calls):
        if _decides(call) or any(b in visible or b.storage is not None for b in _list_pixel_writes(call, batches)):
            visible |= call.reads
    normalized = {x.args[0].buffer for x in calls if get_name(x.operator) == "native_batch_norm" and x.args[5]}
    others = (x.reads for x in calls if not get_name(x.operator).startswith("native_batch_norm"))
    return Exactness(visible, normalized.difference(*others))


def _decides(call: TorchCall) -> bool:
    name = get_name(call.operator)
    if name.endswith("backward") or "max_pool" in name:  # these only route values and gradients
        return False
    if name == "div" and (call.kwargs or (isinstance(call.args[1], View) and call.args[1].shape)):
        return True
    return name in DISCONTINUOUS or name in SINGULAR or any(x and not x.dtype.is_floating_point for x in call.results)


def _list_pixel_writes(call: TorchCall, batches: set[int]) -> Collection[ProgramBuffer]:
    """Return the buffers that a call writes, without those that sum over whole images."""
    name, first = get_name(call.operator), call.results[:1]
    if name == "convolution_backward":
        return get_buffers(first) if call.args[-1][0] else ()
    if name.startswith(("native_batch_norm", "native_group_norm", "native_layer_norm")):
        return get_buffers(first)
    if name in ("mm", "addmm"):
        is_sum = not batches.isdisjoint(map(get_hint, call.args[-2].shape))  # a row or a column for each image
    elif name in ("sum", "mean") and first[0] and len(shape := call.args[0].shape) > 2:
        is_sum = get_hint(first[0].size) <= get_hint(math.prod(shape[:2]))
    else:
        is_sum = bool(first and first[0] and not first[0].shape)
    return () if is_sum else call.writes
