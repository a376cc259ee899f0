"""Replaces attention that is written out in operators by one `AttentionCall` for each pass, which stores no scores.

Torch computes attention with dropout that way, and so do many scripts. The operators are a product, an optional scale,
an optional mask, a softmax, an optional dropout and a second product. The backward pass has to mirror them exactly, and
nothing else may read what lies between the products, except for the gradient of an additive mask.
"""

import contextlib
from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Any

import torch

from manyhands.engine.tape.ir.deferrable import get_name
from manyhands.engine.tape.ir.instructions import (
    AttentionCall,
    Instruction,
    ProgramBuffer,
    TorchCall,
    UnsupportedOperator,
    View,
)
from manyhands.engine.tape.ir.sizes import get_hint
from manyhands.engine.tape.lower.builder import Builder, require
from manyhands.engine.tape.lower.dataflow import Dataflow, compact, get_result, translate_view
from manyhands.engine.tape.lower.rewriting import is_same
from manyhands.engine.tape.lower.rules.elementwise import equal, where

#: The kernel's vectors lie along the queries, so it is slower than the operators for fewer. With a mask that matters
#: less, since only fused attention shows which tokens are padding.
MIN_QUERIES, MIN_MASKED_QUERIES = 48, 8
#: Without a mask, wider heads are faster as whole products.
MAX_FEATURES = 128
#: Stands for a score that is filled with zero, and has the same exponential.
NEARLY_ZERO = 1e-30


def fuse_attention(
    code: Sequence[Instruction], kept: Collection[ProgramBuffer], threads: int = 1
) -> Sequence[Instruction]:
    """Return recorded instructions in which attention is fused, where that pays on this number of threads."""
    softmaxes = [x for x in code if isinstance(x, TorchCall) and get_name(x.operator) in ("softmax", "safe_softmax")]
    if not softmaxes:
        return code
    flow, edits, lost = Dataflow(code, kept), dict[Instruction, list[Instruction]](), set[ProgramBuffer]()
    read: set[ProgramBuffer] = set()
    for softmax in softmaxes:
        with contextlib.suppress(UnsupportedOperator):
            own = _Match(flow, softmax).rewrite(threads)
            new = [x for group in own.values() for x in group]
            reads = {buffer for x in new for buffer in x.reads}
            dropped = {buffer for x in own for buffer in x.writes}.difference(*(x.writes for x in new))
            # One attention may feed another through a copy that both would skip.
            require(edits.keys().isdisjoint(own) and lost.isdisjoint(reads) and read.isdisjoint(dropped))
            edits |= own
            read |= reads
            lost |= dropped
    return [y for x in code for y in edits.get(x, [x])]


class _Match:
    """The operators around one softmax. Each method raises `UnsupportedOperator` if they are no attention."""

    def __init__(self, flow: Dataflow, softmax: TorchCall) -> None:
        self._flow, self._softmax, self._builder = flow, softmax, Builder(1)
        self._shape = shape = softmax.args[0].shape
        require(len(shape) in (3, 4) and softmax.args[1] in (-1, len(shape) - 1) and softmax.args[0].size)
        require(self._is_pairs(softmax.args[0]))
        self._edits: dict[Instruction, list[Instruction]] = {}
        #: The buffers with a number for each pair of a query and a key, which vanish.
        self._inner: set[ProgramBuffer] = set()
        self._take(softmax)
        self._masking = self._take_source(softmax, "add", "masked_fill")
        self._scaling = self._take_source(self._masking or softmax, "mul", "div")
        scores = self._take_source(self._scaling or self._masking or softmax, "bmm", "baddbmm")
        self._dropout = next(iter(flow.list_readers(softmax, "mul")), None)
        mixing = self._find_product(self._take(self._dropout or softmax), 0)
        if scores is None or mixing is None:
            raise UnsupportedOperator
        is_masked = self._masking or len(scores.args) == 3
        require(get_hint(shape[-2]) >= (MIN_MASKED_QUERIES if is_masked else MIN_QUERIES))
        require(is_masked or get_hint(scores.args[0].shape[2]) <= MAX_FEATURES)
        self._scores, self._mixing = scores, mixing
        self._fills = self._masking is not None and get_name(self._masking.operator) == "masked_fill"
        shape = get_result(self._masking or softmax).shape
        self._shape = shape if len(shape) == 4 else (shape[0], 1, *shape[1:])

    def _is_pairs(self, x: Any) -> bool:
        if not isinstance(x, View) or x.dtype is not torch.float32 or len(x.shape) not in (3, 4):
            return False
        has_shape = x.shape[-2:] == self._shape[-2:] and x.size == self._softmax.args[0].size
        return bool(has_shape and x.is_dense() and x.fills_buffer)

    def _take(self, call: TorchCall | None) -> TorchCall:
        """Make a call one of those that vanish with their results."""
        if call is None or call.kwargs or not self._is_pairs(get_result(call)):
            raise UnsupportedOperator
        require(get_name(call.operator).endswith("bmm") or self._is_pairs(call.args[0]))
        self._edits[call] = []
        self._inner |= call.writes
        return call

    def _take_source(self, reader: TorchCall, *names: str, index: int = 0) -> TorchCall | None:
        call = self._flow.find_source(reader.args[index], reader, *names)
        return call and self._take(call)

    def _take_reader(self, call: TorchCall, name: str, *args: Any) -> TorchCall:
        """Take the call that gets the result of another, followed by these arguments."""
        return self._take(next((x for x in self._flow.list_readers(call, name) if is_same(x.args[1:], args)), None))

    def _find_product(self, call: TorchCall, index: int, *, is_transposed: bool = False) -> TorchCall | None:
        """Find the product that has the result of a call as one of its factors."""
        for product in self._flow.list_readers(call, "bmm"):
            x = product.args[index]
            if x.buffer in call.writes and self._is_pairs(_transpose(x) if is_transposed else x) and not product.kwargs:
                self._edits[product] = []
                return product
        return None

    def _split_heads(self, x: View) -> View:
        batch, heads = self._shape[:2]
        return x.restride((batch, heads, *x.shape[1:]), (heads * x.stride[0], *x.stride))

    def _read(self, x: View, reader: TorchCall, *, may_scale: bool = False) -> tuple[View, float]:
        """Return an operand as it was before any copies and constant factors, and the product of those."""
        require(self._flow.is_final(x, reader))
        best = x, factor = self._split_heads(x), 1.0
        while (call := self._flow.find_source(x, reader, "clone", "mul")) and _is_copy(call, may_scale=may_scale):
            source = translate_view(x, call.results[0], call.args[0])
            if source is None or not self._flow.is_final(source, call):
                break
            x, factor, reader = source, factor * (*call.args, 1)[1], call
            best = (x, factor) if x.stride[3] == 1 else best
        return best

    def _write(self, x: View, writer: TorchCall, *, may_scale: bool = False) -> tuple[View, float]:
        """Return where a result ends up after any copies and constant factors, and the product of those."""
        require(self._flow.is_final(x, writer))
        best = x, factor = self._split_heads(x), 1.0
        skipped: dict[Instruction, list[Instruction]] = {}
        while (calls := self._flow.list_readers(writer, "clone", "mul")) and _is_copy(calls[0], may_scale=may_scale):
            call = calls[0]
            is_only_use = call.args[0].fills_buffer and self._flow.is_private(x.buffer, [writer, call])
            target = translate_view(x, call.args[0], call.results[0]) if is_only_use else None
            if target is None or not self._flow.is_final(target, call):
                break
            x, factor, writer, skipped[call] = target, factor * (*call.args, 1)[1], call, []
            if x.stride[3] == 1:
                best = x, factor
                self._edits |= skipped
        return best

    def rewrite(self, threads: int) -> dict[Instruction, list[Instruction]]:
        """Return what replaces each of the operators."""
        scores, mixing, inputs = self._scores, self._mixing, self._find_mask()
        inputs["q"], of_q = self._read(scores.args[-2], scores, may_scale=True)
        inputs["k"], of_k = self._read(_transpose(scores.args[-1]), scores, may_scale=True)
        inputs["value"], _ = self._read(mixing.args[1], mixing)
        features = inputs["q"].shape[3]
        require(features and inputs["q"].shape[:3] == self._shape[:3])
        require(inputs["k"].shape == inputs["value"].shape == (*self._shape[:2], self._shape[3], features))
        scale, kept_scale = self._find_scale(inputs), self._find_dropout(inputs)
        outputs = {name: View.new(self._shape[:3]) for name in ("log_sum", "inverse_sum")}
        outputs["y"], _ = self._write(mixing.results[0], mixing)
        scales = scale * of_q * of_k, scale * of_k, scale * of_q
        is_safe = get_name(self._softmax.operator) == "safe_softmax"
        forward = AttentionCall(inputs, outputs, scales, kept_scale, is_safe=is_safe, fills=self._fills)
        for derivative in self._flow.list_readers(self._softmax, "softmax_backward_data")[:1]:
            require(get_hint(scores.results[0].shape[0]) >= threads)  # each takes whole heads
            self._rewrite_backward(forward, derivative)
        require(not self._edits[mixing] and all(self._flow.is_private(x, self._edits) for x in self._inner))
        self._edits[mixing] = [*self._builder.code, forward]
        require(all(self._inner.isdisjoint(x.reads) for group in self._edits.values() for x in group))
        return self._edits

    def _find_mask(self) -> dict[str, View]:
        call, mask = self._masking, self._masking and self._masking.args[1]
        if len(self._scores.args) == 3:
            require(call is None and self._scaling is None)
            call, mask = self._scores, self._scores.args[0]
        if call is None:
            return {}
        if not isinstance(mask, View) or mask.dtype is not (torch.bool if self._fills else torch.float32):
            raise UnsupportedOperator
        require(self._flow.is_final(mask, call))
        if self._fills:
            value, mask = call.args[2], compact(mask)
            require(not isinstance(value, View) or self._flow.is_final(value, call))
            filler = self._builder.assign(View.new(()), where(equal(value, 0), NEARLY_ZERO, value))
            mask = self._builder.assign(View.new(mask.shape), where(mask, filler, 0))
        if len(mask.shape) == len(get_result(call).shape) == 3 and mask.shape[0] != 1:
            return {"mask": self._split_heads(mask)}
        return {"mask": mask.unsqueeze(*range(4 - len(mask.shape)))}

    def _find_scale(self, inputs: dict[str, View]) -> float:
        if (call := self._scaling) is None:
            return 1.0
        x, divides = call.args[1], get_name(call.operator) == "div"
        if isinstance(x, View):
            require(x.size == 1 and self._flow.is_final(x, call))
            inputs["factor"] = self._builder.assign(View.new(x.shape), 1 / x if divides else x)
            return 1.0
        require(isinstance(x, int | float) and x)
        return float(1 / x if divides else x)

    def _find_dropout(self, inputs: dict[str, View]) -> float:
        if self._dropout is None:
            return 1.0
        require(self._is_pairs(self._dropout.args[1]))
        scaling = self._take(self._take_source(self._dropout, "div", index=1))
        draw = self._take(self._take_source(scaling, "bernoulli"))
        require(draw.operator is torch.ops.aten.bernoulli_.float and isinstance(scaling.args[1], float))
        require(scaling.args[1])
        inputs["kept"] = kept = View.new(self._shape, dtype=torch.bool)
        self._edits[draw] = [replace(draw, reads={kept.buffer}, writes={kept.buffer}, args=[kept, *draw.args[1:]])]
        return float(1 / scaling.args[1])

    def _rewrite_backward(self, forward: AttentionCall, derivative: TorchCall) -> None:
        _, weights, dim, _ = self._take(derivative).args
        require(is_same([weights, dim], [self._softmax.results[0], self._softmax.args[1]]))
        first = last = derivative
        if self._dropout:
            first = self._take(self._take_source(first, "mul"))
            require(is_same(first.args[1], self._dropout.args[1]))
        first = self._take(self._take_source(first, "bmm"))
        require(is_same(first.args[1], _transpose(self._mixing.args[1])))
        if self._masking and self._fills:
            last = self._take_reader(last, "masked_fill", self._masking.args[1], 0)
            require(get_result(last).shape == get_result(self._masking).shape)
        if self._scaling:
            last = self._take_reader(last, get_name(self._scaling.operator), self._scaling.args[1])

        outputs = {}
        of_q = of_k = 1.0
        dy, _ = self._read(first.args[0], first)
        if product := self._find_product(last, 0):
            require(is_same(product.args[1], _transpose(self._scores.args[-1])))
            outputs["dq"], of_q = self._write(product.results[0], product, may_scale=True)
        if product := self._find_product(last, 1):
            require(is_same(product.args[0], _transpose(self._scores.args[-2])))
            outputs["dk"], of_k = self._write(_transpose(product.results[0]), product, may_scale=True)
        if product := self._find_product(self._dropout or self._softmax, 0, is_transposed=True):
            require(is_same(product.args[1], first.args[0]) and self._flow.is_final(first.args[0], product))
            outputs["dvalue"], _ = self._write(product.results[0], product)
            first = min(first, product, key=self._flow.positions.__getitem__)
        if not self._flow.is_private((slopes := derivative.results[0]).buffer, self._edits):
            require(not self._fills and self._flow.is_final(slopes, derivative))
            outputs["dmask"] = replace(View.new(self._shape), buffer=slopes.buffer)
            self._inner.remove(slopes.buffer)
        require(self._flow.positions[first] > self._flow.positions[self._mixing])
        inputs, (scale, dq_scale, dk_scale) = forward.inputs | forward.outputs | {"dy": dy}, forward.scales
        scales = scale, dq_scale * of_q, dk_scale * of_k
        self._edits[first] = [replace(forward, inputs=inputs, outputs=outputs, scales=scales)]


def _transpose(x: View) -> View:
    return x.permute(0, 2, 1)


def _is_copy(call: TorchCall, *, may_scale: bool) -> bool:
    """Return whether a clone or a product writes its operand to a new tensor, at most with a constant factor."""
    if not all(isinstance(x, View) and x.dtype is torch.float32 for x in (call.args[0], call.results[0])):
        return False
    return len(call.args) == 1 or (may_scale and isinstance(call.args[1], int | float))
