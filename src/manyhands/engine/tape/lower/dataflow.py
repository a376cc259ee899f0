"""Follows values through recorded instructions, in both directions.

A lowering rule that fuses several operators reads the earlier operators' operands. Their own instructions are dropped
later if nothing else needs them.
"""

import collections
from collections.abc import Collection, Iterable, Sequence
from typing import Any

from manyhands._internal.torch_compat.operators import operator_name
from manyhands.engine.tape.ir.deferrable import get_name
from manyhands.engine.tape.ir.instructions import Instruction, ProgramBuffer, TorchCall, View
from manyhands.engine.tape.ir.sizes import get_hint, is_multiple


class Dataflow:
    """The instructions that read or write each buffer. The ``kept`` buffers are also read afterwards."""

    def __init__(self, code: Sequence[Instruction] = (), kept: Collection[ProgramBuffer] = ()) -> None:
        self.code: list[Instruction] = []
        self.positions: dict[Instruction, int] = {}
        self._kept = kept
        self._users: dict[ProgramBuffer, list[Instruction]] = collections.defaultdict(list)
        self._writers: dict[ProgramBuffer, list[Instruction]] = collections.defaultdict(list)
        for x in code:
            self.append(x)

    def append(self, x: Instruction) -> None:
        """Add the next instruction."""
        self.positions[x] = len(self.code)
        self.code.append(x)
        for buffer in x.reads | x.writes:
            self._users[buffer].append(x)
        for buffer in x.writes:
            self._writers[buffer].append(x)

    def find_writer(self, x: Any, before: Instruction | None = None) -> Instruction | None:
        """Return the last instruction that writes to the buffer of an argument, optionally ``before`` another."""
        for writer in reversed(self._writers[x.buffer]) if isinstance(x, View) else ():
            if before is None or self.positions[writer] < self.positions[before]:
                return writer
        return None

    def find_call(self, x: View, *names: str, before: Instruction | None = None) -> TorchCall | None:
        """Return the call that last wrote this very view (optionally ``before`` an instruction) if its name is among
        ``names`` and it has no half precision; otherwise None.
        """
        call = self.find_writer(x, before)
        if not isinstance(call, TorchCall) or (name := operator_name(call.operator)) not in names or call.has_half:
            return None
        return call if x in (call.args[:1] if name.endswith("_") else call.results) else None

    def find_source(self, x: Any, reader: Instruction, *names: str) -> TorchCall | None:
        """Return the call that has last filled the buffer of a ``reader``'s argument, if it has one of these names."""
        user = self.find_writer(x, reader)
        if not isinstance(user, TorchCall) or get_name(user.operator) not in names:
            return None
        out = get_result(user)
        return user if out and out.buffer is x.buffer and out.dtype is x.dtype and out.fills_buffer else None

    def list_readers(self, call: TorchCall, *names: str) -> list[TorchCall]:
        """Return the calls with one of these names that use the result of another as it is."""
        out, name = get_result(call), get_name(call.operator)
        named = (x for x in self._users[out.buffer] if isinstance(x, TorchCall) and get_name(x.operator) in names)
        return [x for x in named if self.find_source(out, x, name) is call]

    def are_unchanged(self, views: Iterable[View | None], *, after: Instruction) -> bool:
        """Return whether nothing writes to the buffers of ``views`` after an instruction."""
        writers = filter(None, map(self.find_writer, views))
        return all(self.positions[writer] <= self.positions[after] for writer in writers)

    def is_final(self, x: View, user: Instruction) -> bool:
        """Return the same for one view and one of its users."""
        return self.are_unchanged([x], after=user)

    def is_private(self, buffer: ProgramBuffer, owners: Collection[Instruction]) -> bool:
        """Return whether nothing but these instructions can see a buffer."""
        return buffer.storage is None and buffer not in self._kept and all(x in owners for x in self._users[buffer])


def get_result(call: TorchCall) -> Any:
    """Return the first result of a call, which may be its first argument; None if that is no new tensor."""
    out = next(iter(call.args if operator_name(call.operator).endswith("_") else call.results), None)
    return out if isinstance(out, View) else None


def translate_view(x: View, whole: View, other: View) -> View | None:
    """Given a view that fills the buffer of ``x``, and an ``other`` of its shape, return the same elements of that one.
    Return None if strides cannot express them, or if ``x`` does not have each element, apart from being expanded.
    """
    if whole.shape != other.shape or not compact(x).fills_buffer:
        return None
    strides = []
    for size, stride in zip(x.shape, x.stride, strict=True):
        if size == 1 or not get_hint(stride):
            strides.append(0)
            continue
        for extent, step, theirs in zip(whole.shape, whole.stride, other.stride, strict=True):
            if extent != 1 and is_multiple(stride, step) and is_multiple(extent * step, size * stride):
                strides.append(stride // step * theirs)
                break
        else:
            return None
    return other.restride(x.shape, strides)


def compact(x: View) -> View:
    """Return a view whose expanded dims have the size 1."""
    return x.restride([size if get_hint(step) else 1 for size, step in zip(x.shape, x.stride, strict=True)], x.stride)


def expand(x: View, shape: Sequence[int]) -> View:
    """Return a view that is broadcast to a shape."""
    x = x.unsqueeze(*range(len(shape) - len(x.shape)))
    return x.restride(shape, [0 if size == 1 else step for size, step in zip(x.shape, x.stride, strict=True)])
