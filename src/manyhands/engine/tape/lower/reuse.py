"""Rewrites the products and gradient sums of a weight that a step uses several times.

The forward pass has the same product many times. The backward pass adds up products with a common factor, which is one
product of a sum. What is no longer read is dropped with the dead code.
"""

from collections.abc import Collection, Hashable, Sequence
from dataclasses import replace
from typing import Any

import torch

from manyhands.engine.tape.ir.deferrable import REUSED_PRODUCTS, get_name
from manyhands.engine.tape.ir.instructions import (
    Instruction,
    ProgramBuffer,
    TorchCall,
    View,
    get_buffers,
)
from manyhands.engine.tape.ir.sizes import get_hint
from manyhands.engine.tape.lower.rewriting import Rewriter, describe_argument, is_alike, is_same, make_call
from manyhands.engine.tape.lower.rules.indexing import has_few_rows
from manyhands.engine.tape.lower.rules.products import MAX_PARTIAL_ELEMENTS

_aten = torch.ops.aten
#: A product of up to this depth is summed in registers. Beside a deeper one, the addition costs little.
MAX_DEPTH = 128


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


# -- accumulation ------------------------------------------------------------------------------------------------------
# Adds up the gradients of a large weight in one buffer, if a step uses the weight several times.
#
# Autograd gives each use a whole gradient, even if it has looked up a few rows, and then adds those. Here a later use
# adds to the earlier sum in place. Each term is still complete before it is added, so terms that cancel give zero.


def accumulate_in_place(code: Sequence[Instruction], kept: Collection[ProgramBuffer]) -> list[Instruction]:
    """Return recorded instructions that compute the same gradients with fewer passes over memory."""
    rewriter = _SumRewriter(code, kept)
    for x in code:
        if rewriter.pass_start and isinstance(x, TorchCall) and x.operator is _aten.add.Tensor:
            x = rewriter.rewrite(x)
        rewriter.append(x)
    return rewriter.finish()


class _SumRewriter(Rewriter):
    def __init__(self, code: Sequence[Instruction], kept: Collection[ProgramBuffer]) -> None:
        super().__init__(code, kept)
        #: For the buffer of a partial sum, that of the next.
        self._successors: dict[ProgramBuffer, ProgramBuffer] = {}

    def rewrite(self, addition: TorchCall) -> TorchCall:
        out, terms = addition.results[0], addition.args
        if addition.kwargs or len(addition.reads) != 2:
            return addition
        earlier, later = sorted(terms, key=lambda x: self.last_writes.get(x.buffer, -1))
        if (call := self.find_intact(self.last_writes.get(later.buffer, -1))) is None:
            return addition
        if call.operator is _aten.embedding_dense_backward.default and has_few_rows(*call.args):
            operator, operands = _aten.add_.Tensor, call.results  # its rule touches only those rows
        elif call.operator is _aten.mm.default and _is_shallow(call):
            operator, operands = _aten.addmm_.default, call.args
        else:
            return addition
        if not all(self._is_term(x, out) for x in terms):
            return addition
        self._successors[earlier.buffer] = out.buffer
        args = [replace(call.results[0], buffer=out.buffer), *operands]
        return TorchCall(get_buffers(args), {out.buffer}, operator, args, {}, [None])

    def _is_term(self, x: View, out: View) -> bool:
        """Return whether this backward pass has computed a value for nothing but the sum ``out``, in its layout."""
        if self.readers[x.buffer] != 1 or self.last_writes.get(x.buffer, -1) < self.pass_start:
            return False
        return (
            x.buffer.storage is None
            and x.dtype is torch.float32
            and x.is_constant
            and is_alike(x, out)
            and x.fills_buffer
        )

    def finish(self) -> list[Instruction]:
        """Return the code, with each partial sum in the buffer of the last."""
        replacements = self._successors
        for buffer, successor in reversed(list(replacements.items())):
            replacements[buffer] = replacements.get(successor, successor)

        def move(views: Sequence[Any]) -> list[Any]:
            return [
                replace(x, buffer=replacements.get(x.buffer, x.buffer)) if isinstance(x, View) else x for x in views
            ]

        for position in {self.last_writes[buffer] for buffer in replacements}:
            call: Any = self.code[position]
            reads, writes = ({replacements.get(x, x) for x in buffers} for buffers in (call.reads, call.writes))
            self.code[position] = replace(
                call, reads=reads, writes=writes, args=move(call.args), results=move(call.results)
            )
        return self.code


def _is_shallow(product: TorchCall) -> bool:
    return bool(
        get_hint(product.args[0].shape[1]) <= MAX_DEPTH and get_hint(product.results[0].size) > MAX_PARTIAL_ELEMENTS
    )
