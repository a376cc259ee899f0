"""Lowering rules that fuse a backward operator with the producers of its operands, to save passes over memory."""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch

from manyhands._internal.shortcuts import is_enabled
from manyhands._internal.torch_compat.operators import operator_name
from manyhands.engine.tape.ir.instructions import Formula, Instruction, TorchCall, UnsupportedOperator, View
from manyhands.engine.tape.ir.sizes import get_hint, is_symbolic
from manyhands.engine.tape.lower.builder import Builder, require
from manyhands.engine.tape.lower.dataflow import Dataflow
from manyhands.engine.tape.lower.rules.copies import SliceGradient, find_select_patch, find_slice_patch

#: Smaller gradients are added as they are.
MIN_PATCHED_ELEMENTS = 1024
MAX_PATCHES = 4


def _find_patches(
    flow: Dataflow, x: object, before: Instruction | None = None, limit: int = MAX_PATCHES
) -> list[SliceGradient]:
    """Return the slice gradients whose sum is ``x``; raise `UnsupportedOperator` if it is no such sum."""
    call = flow.find_call(x, "add", "select_backward", "slice_backward", before=before) if isinstance(x, View) else None
    if call is None or call.kwargs or limit < 1:
        raise UnsupportedOperator
    name = operator_name(call.operator)
    if name == "add":
        a, b = call.args[:2]
        require(len(call.args) == 2 and isinstance(a, View) and isinstance(b, View) and a.shape == b.shape)
        last = _find_patches(flow, b, call, limit - 1)
        return _find_patches(flow, a, call, limit - len(last)) + last
    patch = (find_select_patch if name == "select_backward" else find_slice_patch)(*call.args)
    require(not is_symbolic(patch.start, patch.length, patch.step))
    require(patch.length and patch.values.dtype == torch.float32)
    require(flow.are_unchanged([patch.values], after=call))
    return [patch]


def _add_patches(builder: Builder, results: Sequence[View], a: Any, b: Any) -> None:
    """Write the gradients of disjoint slices side by side, without padding each with zeros first."""
    require(is_enabled("slice_gradients"))
    out = results[0]
    require(isinstance(b, View) and out is not a and get_hint(out.size) >= MIN_PATCHED_ELEMENTS)
    patches = _find_patches(builder.flow, b, limit=MAX_PATCHES - 1)
    patches += _find_patches(builder.flow, a, limit=MAX_PATCHES - len(patches))
    require(a.shape == b.shape and all(patch.dim == patches[0].dim for patch in patches))
    indices = [patch.start + i * patch.step for patch in patches for i in range(patch.length)]
    require(len(set(indices)) == len(indices))
    if len(indices) != out.shape[patches[0].dim]:
        builder.assign(out, 0)
    for patch in patches:
        builder.assign(patch.narrow(out), patch.values)


class _Dropout(NamedTuple):
    result: View
    factor: float


def _find_dropout(flow: Dataflow, x: View, noise: View) -> _Dropout:
    """Find the recorded dropout that multiplied ``x`` by ``noise``; return its output and scale factor."""
    scaling = flow.find_call(noise, "div_")
    if scaling is None or scaling.kwargs or not flow.find_call(noise, "bernoulli_", before=scaling):
        raise UnsupportedOperator
    kept_fraction = scaling.args[1]
    require(isinstance(kept_fraction, float) and 0 < kept_fraction <= 1)
    for call in flow.code[flow.positions[scaling] + 1 :]:
        if isinstance(call, TorchCall) and call.args == [x, noise] and operator_name(call.operator) == "mul":
            require(call.results[0].shape == x.shape and flow.are_unchanged([x, call.results[0]], after=call))
            return _Dropout(call.results[0], 1 / kept_fraction)
    raise UnsupportedOperator


def _differentiate_relu_and_dropout(
    builder: Builder, results: Sequence[View], gradient: View, x: View, threshold: float
) -> None:
    """Lower the backward of a ReLU followed by dropout using only dropout's output, which is positive where both let
    the gradient pass. Neither the ReLU's output nor the mask is kept.
    """
    require(is_enabled("relu_dropout"))
    product = builder.flow.find_call(gradient, "mul")
    if product is None or threshold != 0 or not all(isinstance(factor, View) for factor in product.args):
        raise UnsupportedOperator
    incoming, noise = product.args
    require(incoming.dtype == x.dtype == noise.dtype == torch.float32)
    require(builder.flow.are_unchanged([incoming, noise], after=product))
    dropout = _find_dropout(builder.flow, x, noise)
    builder.assign(results[0], Formula("relu_backward", incoming * dropout.factor, dropout.result, 0))


RULES: dict[str, Callable[..., object]] = {"add": _add_patches, "threshold_backward": _differentiate_relu_and_dropout}
