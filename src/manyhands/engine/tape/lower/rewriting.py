"""What the passes share that rewrite recorded operators before these are lowered."""

import collections
from collections.abc import Collection, Hashable, Sequence
from dataclasses import replace
from typing import Any

from manyhands.engine.tape.ir.instructions import (
    Instruction,
    PauseInstruction,
    ProgramBuffer,
    TorchCall,
    View,
    get_buffers,
)
from manyhands.engine.tape.ir.sizes import get_hint


class Rewriter:
    """Collects new `code`, and knows which of its calls could still be repeated."""

    def __init__(self, code: Sequence[Instruction], kept: Collection[ProgramBuffer]) -> None:
        self.code: list[Instruction] = []
        #: How many of the old instructions read each buffer. Whoever keeps it counts as one.
        self.readers = collections.Counter([*kept, *(buffer for x in code for buffer in x.reads)])
        self.last_writes: dict[ProgramBuffer, int] = {}
        #: Where the present backward pass begins, or zero. Each pass of a region is a program of its own, which must
        #: not use what another has computed.
        self.pass_start = 0

    def append(self, x: Instruction) -> None:
        """Add an instruction."""
        if isinstance(x, PauseInstruction) and x.ends_forward:
            self.pass_start = len(self.code)
        self.last_writes.update(dict.fromkeys(x.writes, len(self.code)))
        self.code.append(x)

    def find_intact(self, position: int) -> TorchCall | None:
        """Return the call at a position, unless its operands or its result have been written since."""
        if position < self.pass_start or not isinstance(call := self.code[position], TorchCall):
            return None
        return call if all(self.last_writes.get(x, -1) <= position for x in call.reads | call.writes) else None


def make_call(operator: Any, args: list[Any], result: View) -> TorchCall:
    """Return a call of an operator with one new result."""
    return TorchCall(get_buffers(args), {result.buffer}, operator, args, {}, [result])


def describe_argument(x: Any) -> Hashable:
    """Return a key for an argument. Symbolic sizes count by their identity, since comparing them leaves a guard."""
    if isinstance(x, View):
        return x.buffer, x.dtype, describe_argument([x.offset, x.shape, x.stride])
    if isinstance(x, list | tuple):
        return tuple(map(describe_argument, x))
    return x if x is None or get_hint(x) is x else (id(x),)


def is_same(a: Any, b: Any) -> bool:
    """Return whether two arguments are equal at all sizes."""
    return describe_argument(a) == describe_argument(b)


def is_alike(a: View, b: View) -> bool:
    """Return whether two views differ only in their buffers."""
    return is_same(a, replace(b, buffer=a.buffer))
