"""Spares the products that a time loop repeats when it gives one layer the same input in each round.

The forward pass has the same product many times. The backward pass adds up products with a common factor, which is one
product of a sum. What is no longer read is dropped with the dead code.
"""

from __future__ import annotations

import collections
from collections.abc import Collection, Hashable, Sequence
from dataclasses import replace
from typing import Any

import torch

from manyhands.engines.tape.ir.deferrable import REUSED_PRODUCTS, get_name
from manyhands.engines.tape.ir.instructions import (
    Instruction,
    PauseInstruction,
    ProgramBuffer,
    TorchCall,
    View,
    get_buffers,
)
from manyhands.engines.tape.ir.sizes import get_hint

_aten = torch.ops.aten


def reuse_products(code: Sequence[Instruction], kept: Collection[ProgramBuffer]) -> list[Instruction]:
    """Return recorded instructions that compute the same values with fewer products."""
    reuse = _ProductRewriter(code, kept)
    for instruction in code:
        reuse.add(instruction)
    return reuse.code


class _ProductRewriter:
    def __init__(self, code: Sequence[Instruction], kept: Collection[ProgramBuffer]) -> None:
        self.code: list[Instruction] = []
        self._readers = collections.Counter([*kept, *(buffer for x in code for buffer in x.reads)])
        #: The position of each buffer's last write, and that of each product by its description.
        self._writes: dict[ProgramBuffer, int] = {}
        self._products: dict[Hashable, int] = {}
        #: Each backward pass of a region is a program of its own, which must not use what another has computed.
        self._first = 0

    def add(self, x: Instruction) -> None:
        if isinstance(x, PauseInstruction) and x.ends_forward:
            self._first = len(self.code)
        elif isinstance(x, TorchCall) and not x.kwargs and x.results[:1] != [None]:
            if x.operator is _aten.add.Tensor:
                x = self._factor(x) or x
            elif get_name(x.operator) in REUSED_PRODUCTS and x.results[0].dtype is torch.float32:
                x = self._repeat(x) or x
        self._append(x)

    def _append(self, x: Instruction) -> None:
        self._writes.update(dict.fromkeys(x.writes, len(self.code)))
        self.code.append(x)

    def _find_intact(self, position: int) -> TorchCall | None:
        """Return the call at a position, unless its operands or its result have been written since."""
        if position < self._first or not isinstance(call := self.code[position], TorchCall):
            return None
        return call if all(self._writes.get(buffer, -1) <= position for buffer in call.reads | call.writes) else None

    def _repeat(self, call: TorchCall) -> TorchCall | None:
        key = call.operator, _describe(call.args)
        if earlier := self._find_intact(self._products.get(key, -1)):
            return _make_call(_aten.clone.default, earlier.results, call.results[0])
        self._products[key] = len(self.code)
        return None

    def _factor(self, addition: TorchCall) -> TorchCall | None:
        out, terms = addition.results[0], addition.args
        if len(terms) != 2 or not all(isinstance(x, View) and _is_alike(x, out) and x.fills_buffer for x in terms):
            return None
        a, b = (self._find_intact(self._writes.get(x.buffer, -1)) for x in terms)
        if a is None or b is None or a is b or not (a.operator is b.operator is _aten.mm.default):
            return None
        is_only_reader = all(self._readers[x.buffer] == 1 for x in terms)
        if not (is_only_reader and _is_alike(a.results[0], b.results[0]) and out.dtype is torch.float32):
            return None
        for side in range(2):
            x, y = a.args[side], b.args[side]
            if _is_same(a.args[1 - side], b.args[1 - side]) and _is_same(x.shape, y.shape):
                self._append(_make_call(_aten.add.Tensor, [x, y], total := View.new(x.shape, x.order)))
                factors = [*a.args[:side], total, *a.args[side + 1 :]]
                return _make_call(_aten.mm.default, factors, replace(a.results[0], buffer=out.buffer))
        return None


def _make_call(operator: Any, args: list[Any], result: View) -> TorchCall:
    return TorchCall(get_buffers(args), {result.buffer}, operator, args, {}, [result])


def _describe(x: Any) -> Hashable:
    """Return a key for an argument. Symbolic sizes count by their identity, since comparing them leaves a guard."""
    if isinstance(x, View):
        return x.buffer, x.dtype, _describe([x.offset, x.shape, x.stride])
    if isinstance(x, list | tuple):
        return tuple(map(_describe, x))
    return x if x is None or get_hint(x) is x else (id(x),)


def _is_same(a: Any, b: Any) -> bool:
    return _describe(a) == _describe(b)


def _is_alike(a: View, b: View) -> bool:
    """Return whether two views differ only in their buffers."""
    return _is_same(a, replace(b, buffer=a.buffer))
