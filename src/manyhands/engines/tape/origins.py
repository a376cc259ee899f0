"""Finds the recorded operator that produced a value, so that a lowering rule can fuse several operators.

Such a rule reads the earlier operators' operands. Their own instructions are dropped later if nothing else needs them.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from manyhands._internal.torch_compat import operator_name
from manyhands.engines.tape.ir import Instruction, TorchCall, View, get_buffers


def find_last_write(code: Sequence[Instruction], x: View) -> Instruction | None:
    """Return the last instruction that writes to the buffer of ``x``."""
    return next((instruction for instruction in reversed(code) if x.buffer in instruction.writes), None)


class ValueOrigins:
    """The recorded instructions before the one being lowered, searchable for the operator that produced a value."""

    def __init__(self) -> None:
        self.code: list[Instruction] = []

    def find(self, x: View, *names: str, before: Instruction | None = None) -> TorchCall | None:
        """Return the operator call that last wrote the view ``x`` (optionally ``before`` an instruction) if its name is
        among ``names``; otherwise None.
        """
        call = find_last_write(self.code if before is None else self.code[: self.code.index(before)], x)
        if not isinstance(call, TorchCall) or (name := operator_name(call.operator)) not in names:
            return None
        return call if x in (call.args[:1] if name.endswith("_") else call.results) else None

    def are_unchanged(self, views: Iterable[View | None], *, after: Instruction) -> bool:
        """Return whether nothing has written to ``views`` after an instruction."""
        buffers = get_buffers(views)
        return all(buffers.isdisjoint(later.writes) for later in self.code[self.code.index(after) + 1 :])
