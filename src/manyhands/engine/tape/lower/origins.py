"""Finds the recorded operator that produced a value, so that a lowering rule can fuse several operators.

Such a rule reads the earlier operators' operands. Their own instructions are dropped later if nothing else needs them.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from manyhands._internal.torch_compat.operators import operator_name
from manyhands.engine.tape.ir.instructions import Instruction, ProgramBuffer, TorchCall, View


def find_last_write(code: Sequence[Instruction], x: View) -> Instruction | None:
    """Return the last instruction that writes to the buffer of ``x``."""
    return next((instruction for instruction in reversed(code) if x.buffer in instruction.writes), None)


class ValueOrigins:
    """The recorded instructions before the one being lowered, searchable for the operator that produced a value."""

    def __init__(self) -> None:
        self._code: list[Instruction] = []
        self._times: dict[Instruction, int] = {}
        self._writers: dict[ProgramBuffer, list[Instruction]] = {}

    def append(self, instruction: Instruction) -> None:
        """Add the next recorded instruction."""
        self._times[instruction] = len(self._code)
        self._code.append(instruction)
        for buffer in instruction.writes:
            self._writers.setdefault(buffer, []).append(instruction)

    def list_after(self, instruction: Instruction) -> list[Instruction]:
        """Return the instructions that follow one."""
        return self._code[self._times[instruction] + 1 :]

    def find_writer(self, x: View, before: Instruction | None = None) -> Instruction | None:
        """Return the last instruction that writes to the buffer of ``x``, optionally ``before`` another."""
        for writer in reversed(self._writers.get(x.buffer, ())):
            if before is None or self._times[writer] < self._times[before]:
                return writer
        return None

    def find(self, x: View, *names: str, before: Instruction | None = None) -> TorchCall | None:
        """Return the operator call that last wrote the view ``x`` (optionally ``before`` an instruction) if its name is
        among ``names`` and it has no half precision; otherwise None.
        """
        call = self.find_writer(x, before)
        if not isinstance(call, TorchCall) or (name := operator_name(call.operator)) not in names or call.has_half:
            return None
        return call if x in (call.args[:1] if name.endswith("_") else call.results) else None

    def are_unchanged(self, views: Iterable[View | None], *, after: Instruction) -> bool:
        """Return whether nothing has written to ``views`` after an instruction."""
        writers = filter(None, [self.find_writer(x) for x in views if isinstance(x, View)])
        return all(self._times[writer] <= self._times[after] for writer in writers)
