"""Spares the products that a time loop repeats when it gives one layer the same input in each round.

The forward pass has the same product many times. The backward pass adds up products with a common factor, which is one
product of a sum. What is no longer read is dropped with the dead code.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Sequence
from dataclasses import replace

import torch

from manyhands.engine.tape.ir.deferrable import REUSED_PRODUCTS, get_name
from manyhands.engine.tape.ir.instructions import (
    Instruction,
    ProgramBuffer,
    TorchCall,
    View,
)
from manyhands.engine.tape.lower.rewriting import Rewriter, describe_argument, is_alike, is_same, make_call

_aten = torch.ops.aten


def reuse_products(code: Sequence[Instruction], kept: Collection[ProgramBuffer]) -> list[Instruction]:
    """Return recorded instructions that compute the same values with fewer products."""
    reuse = _ProductRewriter(code, kept)
    for instruction in code:
        reuse.add(instruction)
    return reuse.code


class _ProductRewriter(Rewriter):
    def __init__(self, code: Sequence[Instruction], kept: Collection[ProgramBuffer]) -> None:
        super().__init__(code, kept)
        #: The position of each product, by its description.
        self._products: dict[Hashable, int] = {}

    def add(self, x: Instruction) -> None:
        if isinstance(x, TorchCall) and not x.kwargs and x.results[:1] != [None]:
            if x.operator is _aten.add.Tensor:
                x = self._factor(x) or x
            elif get_name(x.operator) in REUSED_PRODUCTS and x.results[0].dtype is torch.float32:
                x = self._repeat(x) or x
        self.append(x)

    def _repeat(self, call: TorchCall) -> TorchCall | None:
        key = call.operator, describe_argument(call.args)
        if earlier := self.find_intact(self._products.get(key, -1)):
            return make_call(_aten.clone.default, earlier.results, call.results[0])
        self._products[key] = len(self.code)
        return None

    def _factor(self, addition: TorchCall) -> TorchCall | None:
        out, terms = addition.results[0], addition.args
        if len(addition.reads) != 2:
            return None
        a, b = (self.find_intact(self.last_writes.get(x.buffer, -1)) for x in terms)
        if a is None or b is None or a is b or not (a.operator is b.operator is _aten.mm.default):
            return None
        if a.reads.isdisjoint(b.reads):
            return None
        is_only_reader = all(self.readers[x.buffer] == 1 for x in terms)
        if not (is_only_reader and is_alike(a.results[0], b.results[0]) and out.dtype is torch.float32):
            return None
        if not all(is_alike(x, out) and x.fills_buffer for x in terms):
            return None
        for side in range(2):
            x, y = a.args[side], b.args[side]
            if is_same(a.args[1 - side], b.args[1 - side]) and is_same(x.shape, y.shape):
                self.append(make_call(_aten.add.Tensor, [x, y], total := View.new(x.shape, x.order)))
                factors = [*a.args[:side], total, *a.args[side + 1 :]]
                return make_call(_aten.mm.default, factors, replace(a.results[0], buffer=out.buffer))
        return None
